//go:build linux

package agent

import (
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"syscall"
)

// Main runs a program whose arguments are "start SOCKET", and returns its exit code. The program
// succeeds once an agent is listening on SOCKET, and starts one in the background if necessary. It reports
// errors on standard output, because the background process keeps standard error open.
func Main() int {
	// A scheduler preempts a job by signaling all of its processes, and the job then needs the agent
	// to save a checkpoint. The agent exits by itself once its last client is gone. Go programs
	// already ignore SIGUSR1, SIGUSR2 and SIGXCPU.
	signal.Ignore(syscall.SIGHUP, syscall.SIGINT, syscall.SIGQUIT, syscall.SIGTERM)
	signal.Ignore(syscall.SIGPIPE) // the same signal may end the reader of standard error

	err := errors.New("the arguments must be start SOCKET")
	if len(os.Args) == 3 {
		switch socket := os.Args[2]; os.Args[1] {
		case "start":
			err = start(socket)
		case "serve":
			err = serveInherited(socket)
		}
	}
	if err != nil {
		fmt.Println(err)
		return 1
	}
	return 0
}

// start binds the socket and passes it to a background process, unless an agent is already
// listening on it.
func start(socket string) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	// Unix socket paths are limited to 107 bytes, so change directory and use a relative path.
	if err := os.Chdir(filepath.Dir(socket)); err != nil {
		return err
	}
	name := filepath.Base(socket)

	// Lock the directory, because all workers of a training job may try to start an agent at once.
	dir, err := os.Open(".")
	if err != nil {
		return err
	}
	defer func() { _ = dir.Close() }()
	if err := syscall.Flock(int(dir.Fd()), syscall.LOCK_EX); err != nil {
		return fmt.Errorf("lock socket directory %s: %w", filepath.Dir(socket), err)
	}
	if c, err := net.Dial("unix", name); err == nil {
		return c.Close()
	}
	_ = os.Remove(name) // a killed agent leaves its socket behind
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: name})
	if err != nil {
		return err
	}
	// Without its socket, a job's next connection would start another agent, which lacks the job's locks.
	// systemd-tmpfiles deletes old files from the temporary directory, unless they have the sticky bit.
	_ = os.Chmod(name, 0o700|os.ModeSticky) // some file systems have no modes
	file, err := l.File()
	if err != nil {
		return err
	}
	cmd := exec.Command(self, "serve", name)
	cmd.Stderr, cmd.ExtraFiles = os.Stderr, []*os.File{file}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // so that it is not stopped or killed with the job's group
	return cmd.Start()
}

// serveInherited runs the agent in the background process, on the listener that it inherits from start.
func serveInherited(name string) error {
	file := os.NewFile(3, name)
	l, err := net.FileListener(file)
	if err = errors.Join(err, file.Close()); err != nil {
		return err
	}
	listener := l.(*net.UnixListener)
	listener.SetUnlinkOnClose(true)
	// A goroutine that blocks in a system call occupies one of the GOMAXPROCS slots until the
	// runtime notices. Raise the number of slots, so that this does not stall other connections on
	// a machine with few cores.
	runtime.GOMAXPROCS(max(8, runtime.GOMAXPROCS(0)))
	Serve(listener)
	return nil
}
