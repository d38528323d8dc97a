package harness

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// ReadyTimeout is how long a server may take to start.
const ReadyTimeout = time.Minute

const probeInterval = 20 * time.Millisecond

// A Process is a server that a benchmark has started.
type Process struct {
	name string
	cmd  *exec.Cmd
	log  string // path of the log file
	done chan struct{}
	err  error // result of Wait; valid once done is closed
}

// StartProcess starts a server whose output goes to a file in dir. start decides where it runs.
func StartProcess(start func(*exec.Cmd) error, dir, name, path string, args ...string) (*Process, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	p := &Process{
		name: name,
		cmd:  exec.Command(path, args...),
		log:  filepath.Join(dir, name+".log"),
		done: make(chan struct{}),
	}
	out, err := os.Create(p.log)
	if err != nil {
		return nil, err
	}
	defer out.Close() // the child has its own descriptor
	p.cmd.Dir = dir
	p.cmd.Stdout, p.cmd.Stderr = out, out
	if err := start(p.cmd); err != nil {
		return nil, fmt.Errorf("starting %s: %w", name, err)
	}
	go func() {
		p.err = p.cmd.Wait()
		close(p.done)
	}()
	return p, nil
}

// PID returns the process ID.
func (p *Process) PID() int { return p.cmd.Process.Pid }

// ExitError waits for the process, and returns an error with its exit status and last log lines.
func (p *Process) ExitError() error {
	<-p.done
	text, err := os.ReadFile(p.log)
	if err != nil {
		return fmt.Errorf("%s exited (%v); failed to read its log: %w", p.name, p.err, err)
	}
	return fmt.Errorf("%s exited (%v); last log lines:\n%s", p.name, p.err, tail(string(text), 5))
}

// tail returns the last n lines of text.
func tail(text string, n int) string {
	all := strings.Split(strings.TrimRight(text, "\n"), "\n")
	return strings.Join(all[max(0, len(all)-n):], "\n")
}

// Stop kills the process and waits for it.
func (p *Process) Stop() {
	_ = p.cmd.Process.Kill() // fails only if the process has exited
	<-p.done
}

// WaitReady polls until probe succeeds, a process exits or ReadyTimeout elapses.
func WaitReady(ctx context.Context, name string, ps []*Process, probe func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, ReadyTimeout)
	defer cancel()
	for {
		err := probe(ctx)
		if err == nil {
			return nil
		}
		for _, p := range ps {
			select {
			case <-p.done:
				return p.ExitError()
			default:
			}
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%s is not ready after %v: %w", name, ReadyTimeout, err)
		case <-time.After(probeInterval):
		}
	}
}

// VersionOf runs a program and returns its first line of output.
func VersionOf(path string, args ...string) string {
	out, err := exec.Command(path, args...).Output()
	if err != nil {
		return "unknown"
	}
	first, _, _ := strings.Cut(strings.TrimSpace(string(out)), "\n")
	return first
}

// removeAtExit starts a process that removes dir when this one exits, even if it is killed. The
// returned function removes dir at once.
func removeAtExit(dir string) (remove func() error, err error) {
	// Servers that are still dying can make the first attempt fail.
	const script = `read _; rm -rf --one-file-system "$0" || { sleep 2; rm -rf --one-file-system "$0"; }`
	cmd := exec.Command("sh", "-c", script, dir)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // escapes signals to this process group
	lifeline, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	return func() error {
		_ = lifeline.Close()
		if err := cmd.Wait(); err != nil {
			return fmt.Errorf("remove %s: %w", dir, err)
		}
		return nil
	}, nil
}

// RunQuietly runs a program, and returns its output only if it fails.
func RunQuietly(ctx context.Context, program string, args ...string) error {
	cmd := exec.CommandContext(ctx, program, args...)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("run %s: %w\n%s", filepath.Base(program), err, tail(string(out), 10))
	}
	return nil
}

// CheckMounted returns an error unless dir is in a FUSE file system.
func CheckMounted(dir string) error {
	var stat unix.Statfs_t
	if err := unix.Statfs(dir, &stat); err != nil || stat.Type == unix.FUSE_SUPER_MAGIC {
		return err
	}
	return errors.New("not mounted")
}
