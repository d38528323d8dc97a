package fuseconn

import (
	"bytes"
	"fmt"
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// inspectTimeout bounds the wait for reading a process's descriptors from /proc. A process that
// closes a file during exec holds a lock that some kernels need for that read. The process in turn
// waits for the mount to answer its close, so an unbounded wait would deadlock.
const inspectTimeout = time.Second

// A Thread is the ID of the thread that sent a FUSE request. It is zero if the sender is the kernel
// or is outside the mount's PID namespace.
type Thread uint32

// A Process is a process ID, which Linux calls a thread group ID.
type Process uint32

const UnknownProcess Process = 0

// procField returns the value of a "name: value" line of a file in /proc, or "" if there is none.
func procField(path, name string) string {
	// A read error yields no fields. The process may have exited, or may be hidden from the mount.
	text, _ := os.ReadFile(path)
	for line := range strings.Lines(string(text)) {
		if value, ok := strings.CutPrefix(line, name+":"); ok {
			return strings.TrimSpace(value)
		}
	}
	return ""
}

func (t Thread) status(name string) string { return procField(fmt.Sprintf("/proc/%d/status", t), name) }

func (t Thread) Process() Process {
	// A parse error yields zero, which is UnknownProcess.
	id, _ := strconv.ParseUint(t.status("Tgid"), 10, 32)
	return Process(id)
}

// Killed reports whether the thread is exiting because of a signal.
func (t Thread) Killed() bool {
	// The thread may be waiting for the mount to answer the close of a file. An exiting thread
	// releases its memory before it closes its files, so a thread that still has memory (VmSize) is
	// not exiting. Return without reading /proc/PID/stat in that case. The thread may be closing
	// the file as part of an exec, and the read would block until the exec ends, causing a
	// deadlock.
	if t.status("VmSize") != "" {
		return false
	}
	stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", t))
	// Field 2 of /proc/PID/stat is the command name in parentheses, which may contain spaces. The
	// text after it starts with field 3. See proc_pid_stat(5).
	const exitCodeField = 52
	afterName := stat[bytes.LastIndexByte(stat, ')')+1:]
	fields := strings.Fields(string(afterName))
	if len(fields) <= exitCodeField-3 {
		return false
	}
	code, _ := strconv.ParseUint(fields[exitCodeField-3], 10, 32)
	return syscall.WaitStatus(code).Signaled()
}

// dying reports whether a signal has ended the thread, or will as soon as its system call returns.
func (t Thread) dying() bool {
	if t.status("VmSize") == "" {
		return t.Killed()
	}
	mask := func(name string) uint64 {
		bits, _ := strconv.ParseUint(t.status(name), 16, 64)
		return bits
	}
	pending := mask("SigPnd") | mask("ShdPnd")
	if pending == 0 {
		return false
	}
	survivable := mask("SigBlk") | mask("SigIgn") | mask("SigCgt") | harmlessSignals
	return pending&^survivable != 0
}

// harmlessSignals is the mask of the signals that do not end a process by default. See signal(7).
const harmlessSignals = (1<<syscall.SIGCHLD | 1<<syscall.SIGCONT | 1<<syscall.SIGURG | 1<<syscall.SIGWINCH |
	1<<syscall.SIGSTOP | 1<<syscall.SIGTSTP | 1<<syscall.SIGTTIN | 1<<syscall.SIGTTOU) >> 1

// HasWritable reports whether the process has a descriptor that is open for writing to the file
// with the given base name and inode number. It returns false if /proc does not tell in time.
func (p Process) HasWritable(name string, number uint64) bool {
	found := make(chan bool, 1)
	go func() { found <- p.findWritable(name, number) }()
	select {
	case ok := <-found:
		return ok
	case <-time.After(inspectTimeout):
		return false
	}
}

func (p Process) findWritable(name string, number uint64) bool {
	dir := fmt.Sprintf("/proc/%d/", p)
	descriptors, _ := os.ReadDir(dir + "fd")
	for _, fd := range descriptors {
		// Compare only the base name of the file that the descriptor refers to, because the process
		// may see the mount at another path. Identifying the file with stat is not an option,
		// because the descriptor may belong to an unrelated file system that hangs.
		target, _ := os.Readlink(dir + "fd/" + fd.Name())
		// The kernel appends "(deleted)" to the path once the mount has invalidated the file's
		// name, even if the file still exists.
		if !strings.HasSuffix(target, "/"+name) && !strings.HasSuffix(target, "/"+name+" (deleted)") {
			continue
		}
		info := dir + "fdinfo/" + fd.Name()
		flags, _ := strconv.ParseUint(procField(info, "flags"), 8, 32)
		ino := procField(info, "ino") // Linux reports the inode number only since 5.14.
		if flags&syscall.O_ACCMODE != syscall.O_RDONLY && (ino == "" || ino == strconv.FormatUint(number, 10)) {
			return true
		}
	}
	return false
}
