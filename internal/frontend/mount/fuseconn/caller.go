package fuseconn

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// inspectTimeout bounds the wait for reading one descriptor from /proc. A process that
// closes a file during exec holds a lock that some kernels need for that read. The process in turn
// waits for the mount to answer its close, so an unbounded wait would deadlock.
const inspectTimeout = time.Second

// ErrInspectTimeout means that /proc did not show a process's descriptors in time.
var ErrInspectTimeout = errors.New("inspect the process's descriptors: /proc did not respond, as happens during exec")

// A Thread is the ID of the thread that sent a FUSE request.
type Thread uint32

// UnknownThread stands for the kernel, or for a thread outside the mount's PID namespace.
const UnknownThread Thread = 0

// A Process is a process ID, which Linux calls a thread group ID.
type Process uint32

const UnknownProcess Process = 0

// MainThread returns the thread with which the process started.
func (p Process) MainThread() Thread { return Thread(p) }

// procFields holds the "name: value" lines of a file in /proc.
type procFields string

// readFields returns no fields after an error. The process may have exited, or may be hidden from
// the mount.
func readFields(path string) procFields {
	text, _ := os.ReadFile(path)
	return procFields(text)
}

// get returns the value of a field, or "" if there is none.
func (f procFields) get(name string) string {
	for line := range strings.Lines(string(f)) {
		if value, ok := strings.CutPrefix(line, name+":"); ok {
			return strings.TrimSpace(value)
		}
	}
	return ""
}

// A Status describes a thread at one moment. The kernel formats all of /proc/PID/status for each
// read, so a request reads it only once.
type Status struct {
	thread Thread
	fields procFields
}

// Status returns the thread's current status.
func (t Thread) Status() Status { return Status{t, readFields(fmt.Sprintf("/proc/%d/status", t))} }

// Process returns the thread's process, or UnknownProcess if /proc does not show it.
func (s Status) Process() Process {
	// A parse error yields zero, which is UnknownProcess.
	id, _ := strconv.ParseUint(s.fields.get("Tgid"), 10, 32)
	return Process(id)
}

// Inspectable reports whether /proc shows the descriptors of a live thread, and will show its exit
// code. For another user's thread, that takes CAP_SYS_PTRACE and CAP_DAC_READ_SEARCH.
func (t Thread) Inspectable() bool {
	// A hidden exit code reads as zero. This link has the same access check, but returns an error.
	if _, err := os.Readlink(fmt.Sprintf("/proc/%d/root", t)); err != nil {
		return false
	}
	descriptors, err := os.Open(fmt.Sprintf("/proc/%d/fd", t))
	if err != nil {
		return false
	}
	_ = descriptors.Close()
	return true
}

// Killed reports whether the thread is exiting because of a signal. It returns false for a thread
// that was not [Thread.Inspectable].
func (s Status) Killed() bool {
	// The thread may be waiting for the mount to answer the close of a file. An exiting thread
	// releases its memory before it closes its files, so a thread that still has memory (VmSize) is
	// not exiting. Return without reading /proc/PID/stat in that case. The thread may be closing
	// the file as part of an exec, and the read would block until the exec ends, causing a
	// deadlock.
	if s.fields.get("VmSize") != "" {
		return false
	}
	stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", s.thread))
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
func (s Status) dying() bool {
	if s.fields.get("VmSize") == "" {
		return s.Killed()
	}
	mask := func(name string) uint64 {
		bits, _ := strconv.ParseUint(s.fields.get(name), 16, 64)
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

// A File identifies a file of the mount among the descriptors of processes.
type File struct {
	Name   string // the base name
	Number uint64 // the inode number
}

// A Use says how a process has a file open.
type Use uint8

const (
	Unused Use = iota // not for writing
	Writes            // for writing, but not as standard output or error
	Output            // for writing, as standard output or error
)

// outputDescriptors are the names in /proc/PID/fd of standard output and standard error.
var outputDescriptors = []string{"1", "2"}

// UseOf reports how the thread's process has f open. Its only error is [ErrInspectTimeout].
func (t Thread) UseOf(f File) (Use, error) {
	if isOutput, err := t.HasOutput(f); isOutput || err != nil {
		return Output, err
	}
	descriptors, _ := os.ReadDir(fmt.Sprintf("/proc/%d/fd", t)) // an exiting process has none
	for _, fd := range descriptors {
		if flags, err := t.inspect(f, fd.Name()); isWritable(flags) || err != nil {
			return Writes, err
		}
	}
	return Unused, nil
}

// HasOutput reports whether f is the thread's standard output or error. Its only error is
// [ErrInspectTimeout].
func (t Thread) HasOutput(f File) (bool, error) {
	for _, fd := range outputDescriptors {
		flags, err := t.inspect(f, fd)
		if err != nil {
			return false, err
		}
		// A process that has closed its output gets that number for the next file that it opens. Python
		// and Go mark such a descriptor as close-on-exec, which a redirection never is.
		if isWritable(flags) && flags&syscall.O_CLOEXEC == 0 {
			return true, nil
		}
	}
	return false, nil
}

// inspect is like flagsOf, but gives up after inspectTimeout.
func (t Thread) inspect(f File, fd string) (uint64, error) {
	done := make(chan uint64, 1)
	go func() { done <- t.flagsOf(f, fd) }()
	// The wait has several steps, so that a pause of this process uses up only one of them.
	const steps = 10
	for range steps {
		select {
		case flags := <-done:
			return flags, nil
		case <-time.After(inspectTimeout / steps):
		}
	}
	return 0, ErrInspectTimeout
}

func isWritable(flags uint64) bool { return flags&syscall.O_ACCMODE != syscall.O_RDONLY }

// flagsOf returns the flags of the thread's descriptor with the number fd, or zero if that
// descriptor does not refer to f.
func (t Thread) flagsOf(f File, fd string) uint64 {
	// Compare only the base name of the file that the descriptor refers to, because the process may
	// see the mount at another path. Identifying the file with stat is not an option, because the
	// descriptor may belong to an unrelated file system that hangs.
	target, _ := os.Readlink(fmt.Sprintf("/proc/%d/fd/%s", t, fd))
	// The kernel appends "(deleted)" to the path once the mount has invalidated the file's name,
	// even if the file still exists.
	if !strings.HasSuffix(target, "/"+f.Name) && !strings.HasSuffix(target, "/"+f.Name+" (deleted)") {
		return 0
	}
	info := readFields(fmt.Sprintf("/proc/%d/fdinfo/%s", t, fd))
	ino := info.get("ino") // Linux reports the inode number only since 5.14.
	if ino != "" && ino != strconv.FormatUint(f.Number, 10) {
		return 0
	}
	flags, _ := strconv.ParseUint(info.get("flags"), 8, 32)
	return flags
}
