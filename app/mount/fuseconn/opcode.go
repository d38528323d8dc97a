package fuseconn

import (
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"
)

// The opcodes of linux/fuse.h that a conn tells apart.
const (
	opLookup      = 1
	opForget      = 2
	opGetAttr     = 3
	opSetAttr     = 4
	opReadLink    = 5
	opSymlink     = 6
	opMkdir       = 9
	opUnlink      = 10
	opRmdir       = 11
	opRename      = 12
	opOpen        = 14
	opRead        = 15
	opWrite       = 16
	opStatFS      = 17
	opRelease     = 18
	opFsync       = 20
	opGetXAttr    = 22
	opListXAttr   = 23
	opFlush       = 25
	opInit        = 26
	opOpenDir     = 27
	opReleaseDir  = 29
	opFsyncDir    = 30
	opGetLock     = 31
	opSetLock     = 32
	opSetLockWait = 33
	opAccess      = 34
	opCreate      = 35
	opInterrupt   = 36
	opPoll        = 40
	opBatchForget = 42
	opFallocate   = 43
	opReadDirPlus = 44
	opRename2     = 45
	opSeek        = 46
	opStatx       = 52
)

// onlyReads reports whether a request changes nothing, so that a process may exit in the middle of
// it.
func onlyReads(opcode uint32) bool {
	switch opcode {
	case opLookup, opGetAttr, opReadLink, opRead, opStatFS, opGetXAttr, opListXAttr, opOpenDir, opFsyncDir,
		opGetLock, opAccess, opPoll, opReadDirPlus, opSeek, opStatx:
		return true
	}
	return false
}

// changesFiles reports whether a request would change what the namespace holds.
func changesFiles(request []byte) bool {
	switch View[fuse.InHeader](request).Opcode {
	case opSetAttr, opSymlink, opMkdir, opUnlink, opRmdir, opRename, opRename2, opWrite, opCreate, opFallocate:
		return true
	case opOpen:
		return View[fuse.OpenIn](request).Flags&syscall.O_TRUNC != 0
	}
	return false
}

// repeatable reports whether a request that a killed process had started can be started again.
func repeatable(request []byte) bool {
	opcode := View[fuse.InHeader](request).Opcode
	switch opcode {
	case opInit, opOpen, opFlush, opFsync, opRelease, opReleaseDir, opSetLock, opSetLockWait:
		return true
	case opWrite:
		return View[fuse.WriteIn](request).Flags&syscall.O_APPEND == 0 // a log may have the bytes already
	}
	return onlyReads(opcode)
}

// interruptionOf returns the error with which a signal ends the wait for a request that runs on.
// After EINTR, programs repeat a call, and take a close to have succeeded.
func interruptErrnoOf(request []byte) syscall.Errno {
	if repeatable(request) && View[fuse.InHeader](request).Opcode != opFlush {
		return syscall.EINTR
	}
	return syscall.EIO
}

// hasCaller reports whether a program waits for the answer to a request.
func hasCaller(opcode uint32) bool {
	switch opcode {
	case opInit, opForget, opBatchForget, opInterrupt, opRelease, opReleaseDir:
		return false
	}
	return true
}

// hasReply reports whether the kernel accepts a reply to a request.
func hasReply(opcode uint32) bool { return opcode != opForget && opcode != opBatchForget }
