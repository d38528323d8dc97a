package fuseconn

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// inspectTimeout bounds a look at a process's descriptors. A process that closes a file during exec
// holds a lock that some kernels need for that, so waiting would deadlock.
const inspectTimeout = time.Second

// A thread is the ID of the sender of a request. It is zero if the sender is the kernel or is outside
// the mount's PID namespace.
type Thread uint32

// A process is the ID of a thread group.
type Process uint32

const UnknownProcess Process = 0

// procField returns the value of a "name: value" line of a file in /proc, or "" if there is none.
func procField(path, name string) string {
	text, _ := os.ReadFile(path) // the process may be gone or hidden
	for line := range strings.Lines(string(text)) {
		if value, ok := strings.CutPrefix(line, name+":"); ok {
			return strings.TrimSpace(value)
		}
	}
	return ""
}

func (t Thread) status(name string) string { return procField(fmt.Sprintf("/proc/%d/status", t), name) }

func (t Thread) Process() Process {
	id, _ := strconv.ParseUint(t.status("Tgid"), 10, 32) // zero is UnknownProcess
	return Process(id)
}

// killed reports whether the thread is exiting because of a signal.
func (t Thread) Killed() bool {
	// An exiting thread gives up its memory before it closes its files. Checking that first avoids
	// reading stat, which blocks during exec.
	if t.status("VmSize") != "" {
		return false
	}
	stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", t))
	// The name in field 2 may contain spaces. See proc_pid_stat(5).
	const exitCodeField = 52
	fields := strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))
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
	return pending != 0 && pending&^(mask("SigBlk")|mask("SigIgn")|mask("SigCgt")|harmlessSignals) != 0
}

// harmlessSignals is the mask of the signals that do not end a process by default. See signal(7).
const harmlessSignals = (1<<syscall.SIGCHLD | 1<<syscall.SIGCONT | 1<<syscall.SIGURG | 1<<syscall.SIGWINCH |
	1<<syscall.SIGSTOP | 1<<syscall.SIGTSTP | 1<<syscall.SIGTTIN | 1<<syscall.SIGTTOU) >> 1

// HasWritable reports whether the process is known to have a descriptor for writing to the file with
// the given name and inode number.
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
		// Only the name is comparable, because the process may see the mount at another path. A call
		// to stat could block on an unrelated file system.
		target, _ := os.Readlink(dir + "fd/" + fd.Name())
		// The kernel calls a file deleted once its name has been invalidated, even if it still exists.
		if !strings.HasSuffix(target, "/"+name) && !strings.HasSuffix(target, "/"+name+" (deleted)") {
			continue
		}
		info := dir + "fdinfo/" + fd.Name()
		flags, _ := strconv.ParseUint(procField(info, "flags"), 8, 32)
		ino := procField(info, "ino") // absent before Linux 5.14
		if flags&syscall.O_ACCMODE != syscall.O_RDONLY && (ino == "" || ino == strconv.FormatUint(number, 10)) {
			return true
		}
	}
	return false
}
