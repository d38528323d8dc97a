package netns

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"os/exec"
	"runtime"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

// A Thread is a dedicated OS thread. Processes and sockets created on it inherit its namespaces.
// Closing it kills those processes, because PDEATHSIG fires when the parent thread exits.
type Thread struct {
	id   int
	jobs chan func()
	done chan struct{}
}

// NewThread starts a thread in the namespaces of this process.
func NewThread() *Thread {
	t := &Thread{jobs: make(chan func()), done: make(chan struct{})}
	locked := make(chan struct{})
	go t.serve(locked)
	<-locked
	return t
}

func (t *Thread) serve(locked chan struct{}) {
	runtime.LockOSThread()
	if unix.Gettid() == unix.Getpid() {
		// The main thread never exits, and /proc/self shows its namespaces. Occupy it until another
		// thread has taken the job.
		go t.serve(locked)
		<-locked
		runtime.UnlockOSThread()
		return
	}
	// The thread stays locked, so it ends with this goroutine.
	defer close(t.done)
	t.id = unix.Gettid()
	close(locked)
	for f := range t.jobs {
		f()
	}
}

// newThreadIn starts a thread and calls enter on it, which changes its namespaces.
func newThreadIn(enter func() error) (*Thread, error) {
	t := NewThread()
	if err := t.Do(enter); err != nil {
		t.Close()
		return nil, err
	}
	return t, nil
}

// Do runs f on the thread and waits for it.
func (t *Thread) Do(f func() error) error {
	result := make(chan error, 1)
	t.jobs <- func() { result <- f() }
	return <-result
}

// Start starts a child process that is killed when the thread or this process exits.
func (t *Thread) Start(cmd *exec.Cmd) error {
	if cmd.SysProcAttr == nil {
		cmd.SysProcAttr = &syscall.SysProcAttr{}
	}
	// Use a separate process group so that Ctrl-C reaches only the parent, which then cleans up.
	cmd.SysProcAttr.Setpgid = true
	cmd.SysProcAttr.Pdeathsig = syscall.SIGKILL
	return t.Do(cmd.Start)
}

// Run runs a program, such as ip or nft, with the given input and returns its output.
func (t *Thread) Run(stdin, name string, args ...string) (string, error) {
	var out, errOut bytes.Buffer
	cmd := exec.Command(name, args...)
	cmd.Stdin = strings.NewReader(stdin)
	cmd.Stdout = &out
	cmd.Stderr = &errOut
	if err := t.Do(cmd.Start); err != nil {
		return "", fmt.Errorf("start %s: %w", name, err)
	}
	if err := cmd.Wait(); err != nil {
		return "", fmt.Errorf("%s %s: %w: %s", name, strings.Join(args, " "), err, strings.TrimSpace(errOut.String()))
	}
	return out.String(), nil
}

// Listen listens for TCP connections in the thread's network namespace.
func (t *Thread) Listen(address string) (l net.Listener, err error) {
	err = t.Do(func() error {
		l, err = net.Listen("tcp", address)
		return err
	})
	return l, err
}

// Dial connects to an IP address and TCP port from the thread's network namespace. It waits on a
// thread of its own, so an unreachable address delays no other call.
func (t *Thread) Dial(ctx context.Context, address string) (conn net.Conn, err error) {
	dialing, err := newThreadIn(func() error {
		fd, err := unix.Open(t.procPath("ns/net"), unix.O_RDONLY|unix.O_CLOEXEC, 0)
		if err != nil {
			return err
		}
		defer func() { _ = unix.Close(fd) }()
		return unix.Setns(fd, unix.CLONE_NEWNET)
	})
	if err != nil {
		return nil, fmt.Errorf("enter a network namespace: %w", err)
	}
	defer dialing.Close()
	err = dialing.Do(func() error {
		conn, err = new(net.Dialer).DialContext(ctx, "tcp", address)
		return err
	})
	return conn, err
}

func (t *Thread) procPath(name string) string {
	return fmt.Sprintf("/proc/self/task/%d/%s", t.id, name)
}

// Close ends the thread.
func (t *Thread) Close() {
	close(t.jobs)
	<-t.done
}
