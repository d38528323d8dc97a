package fuseconn

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/base/machine"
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

// readFields returns no fields if the file cannot be read. Its errors are those of ownFailure.
func readFields(path string) (procFields, error) {
	text, err := os.ReadFile(path)
	return procFields(text), ownFailure(err)
}

// ownFailure returns an error if err means that the mount lacks the descriptors or memory to read /proc.
// Any other failure is an answer: the process has exited, or is hidden from the mount.
func ownFailure(err error) error {
	if machine.IsShortage(err) {
		return fmt.Errorf("inspect the process: %w", err)
	}
	return nil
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
	err    error
}

// Status returns the thread's current status.
func (t Thread) Status() Status {
	fields, err := readFields(fmt.Sprintf("/proc/%d/status", t))
	return Status{thread: t, fields: fields, err: err}
}

// Err returns an error if the status is empty because the mount has run out of descriptors or memory.
func (s Status) Err() error { return s.err }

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
	pending := s.signals("SigPnd") | s.signals("ShdPnd")
	if pending == 0 {
		return false
	}
	survivable := s.signals("SigBlk") | s.signals("SigIgn") | s.signals("SigCgt") | harmlessSignals
	return pending&^survivable != 0
}

// signals returns the mask in a field of the status, in which the lowest bit stands for signal 1.
func (s Status) signals(name string) uint64 {
	bits, _ := strconv.ParseUint(s.fields.get(name), 16, 64)
	return bits
}

// hasSIGINT reports whether the thread will handle SIGINT as soon as its system call returns. signaled
// means that the kernel has reported some signal for the thread.
//
// The kernel gives a signal for the whole process to the main thread if it can. The other threads then
// see it as pending too, but would get an error without running the handler.
func (s Status) hasSIGINT(signaled bool) bool {
	const sigint = 1 << (syscall.SIGINT - 1)
	pending := s.signals("SigPnd")
	if signaled || s.thread == s.Process().MainThread() {
		pending |= s.signals("ShdPnd")
	}
	return pending&^s.signals("SigBlk")&sigint != 0
}

// hasExited reports whether the thread is known not to exist. Unlike a missing entry in /proc, that
// cannot be due to a lack of permission.
func (t Thread) hasExited() bool {
	return t != UnknownThread && errors.Is(unix.Kill(int(t), 0), unix.ESRCH)
}

// mayMap reports whether the thread's process has mapped a file with the given inode number, or /proc
// does not tell. It can block for as long as the process waits for a page.
//
// /proc/PID/syscall would show directly whether the thread is in a page fault, but distributions such
// as Ubuntu let only root read that file.
func (t Thread) mayMap(number uint64) bool {
	mappings, err := os.ReadFile(fmt.Sprintf("/proc/%d/maps", t))
	if err != nil || len(mappings) == 0 {
		return true
	}
	const inodeField = 4 // See proc_pid_maps(5).
	inode := strconv.FormatUint(number, 10)
	for line := range strings.Lines(string(mappings)) {
		if fields := strings.Fields(line); len(fields) > inodeField && fields[inodeField] == inode {
			return true
		}
	}
	return false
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

// UseOf reports how the thread's process has f open. It fails with [ErrInspectTimeout], or if the mount
// has run out of descriptors or memory.
//
// Linux does not tell how many descriptors share an open file, and a duplicate can have any number. UseOf
// therefore costs one system call for each descriptor of the process.
func (t Thread) UseOf(f File) (Use, error) {
	return inspect(t, func(table *descriptorTable) Use {
		switch {
		case table.hasOutput(f):
			return Output
		case table.hasWritable(f):
			return Writes
		}
		return Unused
	})
}

// HasOutput reports whether f is the thread's standard output or error. It fails like [Thread.UseOf].
func (t Thread) HasOutput(f File) (bool, error) {
	return inspect(t, func(table *descriptorTable) bool { return table.hasOutput(f) })
}

// A descriptorTable reads the descriptors of a thread from /proc. Its methods can block; see inspectTimeout.
type descriptorTable struct {
	thread     Thread
	dir        *os.File           // /proc/PID/fd
	target     [unix.PathMax]byte // a buffer for reading a link
	progressed atomic.Bool        // set after each descriptor
	err        error              // the first ownFailure, which invalidates the result of a query
}

// inspect returns the result of a query, or the zero value if /proc does not show the thread's
// descriptors, as during its exit. It gives up once the query has made no progress for inspectTimeout.
func inspect[T any](t Thread, query func(*descriptorTable) T) (T, error) {
	var zero T
	table := &descriptorTable{thread: t}
	done := make(chan T, 1)
	go func() {
		path := fmt.Sprintf("/proc/%d/fd", t)
		// os.Open would spend several system calls on trying to poll the directory.
		fd, err := unix.Open(path, unix.O_RDONLY|unix.O_CLOEXEC, 0)
		if err != nil {
			table.err = ownFailure(err)
			done <- zero
			return
		}
		table.dir = os.NewFile(uintptr(fd), path)
		defer func() { _ = table.dir.Close() }()
		done <- query(table)
	}()
	// The wait has several steps, so that a pause of this process uses up only one of them.
	const steps = 10
	for idle := 0; idle < steps; {
		select {
		case result := <-done:
			return result, table.err
		case <-time.After(inspectTimeout / steps):
			idle++
		}
		if table.progressed.Swap(false) {
			idle = 0
		}
	}
	return zero, ErrInspectTimeout
}

func (t *descriptorTable) hasOutput(f File) bool {
	return slices.ContainsFunc(outputDescriptors, func(fd string) bool {
		// A process that has closed its output gets that number for the next file that it opens. Python
		// and Go mark such a descriptor as close-on-exec, which a redirection never is.
		flags := t.flagsOf(f, fd)
		return isWritable(flags) && flags&syscall.O_CLOEXEC == 0
	})
}

func (t *descriptorTable) hasWritable(f File) bool {
	// Listing a million descriptors at once would look like a lack of progress.
	const batchSize = 1024
	for {
		batch, err := t.dir.Readdirnames(batchSize)
		if slices.ContainsFunc(batch, func(fd string) bool { return isWritable(t.flagsOf(f, fd)) }) {
			return true
		}
		if err != nil {
			return false
		}
	}
}

func isWritable(flags uint64) bool { return flags&syscall.O_ACCMODE != syscall.O_RDONLY }

// flagsOf returns the flags of the descriptor with the number fd, or zero if it does not refer to f.
func (t *descriptorTable) flagsOf(f File, fd string) uint64 {
	defer t.progressed.Store(true)
	// Compare only the base name of the file that the descriptor refers to, because the process may
	// see the mount at another path. Identifying the file with stat is not an option, because the
	// descriptor may belong to an unrelated file system that hangs.
	n, err := unix.Readlinkat(int(t.dir.Fd()), fd, t.target[:])
	if err != nil {
		return 0
	}
	target := t.target[:n]
	name := target[bytes.LastIndexByte(target, '/')+1:]
	// The kernel appends "(deleted)" to the path once the mount has invalidated the file's name,
	// even if the file still exists.
	if string(name) != f.Name && string(bytes.TrimSuffix(name, []byte(" (deleted)"))) != f.Name {
		return 0
	}
	info, err := readFields(fmt.Sprintf("/proc/%d/fdinfo/%s", t.thread, fd))
	t.err = cmp.Or(t.err, err)
	ino := info.get("ino") // Linux reports the inode number only since 5.14.
	if ino != "" && ino != strconv.FormatUint(f.Number, 10) {
		return 0
	}
	flags, _ := strconv.ParseUint(info.get("flags"), 8, 32)
	return flags
}
