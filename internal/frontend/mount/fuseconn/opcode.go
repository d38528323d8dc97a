package fuseconn

import (
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"
)

// These are the opcodes of linux/fuse.h that a Conn needs to tell apart.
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

// onlyReads reports whether a request changes nothing. A serving process may exit in the middle of
// such a request, because the next process can simply repeat it.
func onlyReads(opcode uint32) bool {
	switch opcode {
	case opLookup, opGetAttr, opReadLink, opRead, opStatFS, opGetXAttr, opListXAttr, opOpenDir, opFsyncDir,
		opGetLock, opAccess, opPoll, opReadDirPlus, opSeek, opStatx:
		return true
	}
	return false
}

// changesFiles reports whether a request would create, modify, rename or remove a file or a
// directory.
func changesFiles(request []byte) bool {
	switch View[fuse.InHeader](request).Opcode {
	case opSetAttr, opSymlink, opMkdir, opUnlink, opRmdir, opRename, opRename2, opWrite, opCreate, opFallocate:
		return true
	case opOpen:
		return View[fuse.OpenIn](request).Flags&syscall.O_TRUNC != 0
	}
	return false
}

// repeatable reports whether it is safe to run a request again after a serving process was killed
// in the middle of it.
func repeatable(request []byte) bool {
	opcode := View[fuse.InHeader](request).Opcode
	switch opcode {
	case opInit, opOpen, opFlush, opFsync, opRelease, opReleaseDir, opSetLock, opSetLockWait:
		return true
	case opWrite:
		// A write at a fixed offset is idempotent, but repeating an append could add the bytes
		// twice.
		return View[fuse.WriteIn](request).Flags&syscall.O_APPEND == 0
	}
	return onlyReads(opcode)
}

// interruptErrnoOf returns the error that a caller gets if a signal ends its wait while the request
// keeps running. Programs repeat a call after EINTR, so only a repeatable request gets that error.
// A close gets EIO, because programs treat EINTR from close as success.
func interruptErrnoOf(request []byte) syscall.Errno {
	if repeatable(request) && View[fuse.InHeader](request).Opcode != opFlush {
		return syscall.EINTR
	}
	return syscall.EIO
}

// A readKind says how a request serves the reading of an open file.
type readKind uint8

const (
	notARead readKind = iota
	// A cachedRead fills the page cache, for read(2), a page fault or read-ahead. The request does not
	// say which.
	cachedRead
	// An uncachedRead is a read with direct I/O, or the check of a file's size that precedes a read.
	uncachedRead
)

func readKindOf(request []byte) readKind {
	switch View[fuse.InHeader](request).Opcode {
	case opRead:
		if View[fuse.ReadIn](request).ReadFlags&fuse.READ_LOCKOWNER == 0 {
			return cachedRead
		}
		return uncachedRead
	case opGetAttr:
		// The requests for stat(2) name no handle.
		if View[fuse.GetAttrIn](request).Flags()&fuse.FUSE_GETATTR_FH != 0 {
			return uncachedRead
		}
	}
	return notARead
}

func isRename(opcode uint32) bool { return opcode == opRename || opcode == opRename2 }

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
