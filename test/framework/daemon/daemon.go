// Package daemon runs the server programs that tests and benchmarks need.
package daemon

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
)

// ReadyTimeout is how long a server may take to start.
const ReadyTimeout = time.Minute

const probeInterval = 20 * time.Millisecond

// A Process is a server that a test or benchmark has started.
type Process struct {
	name string
	cmd  *exec.Cmd
	log  string // path of the log file
	done chan struct{}
	err  error // result of Wait; valid once done is closed
}

// Start starts a server whose output goes to a file in dir. start decides where it runs.
func Start(start func(*exec.Cmd) error, dir, name, path string, args ...string) (*Process, error) {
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
	return fmt.Errorf("%s exited (%v); last log lines:\n%s", p.name, p.err, Tail(string(text), 20))
}

// Tail returns the last n lines of text.
func Tail(text string, n int) string {
	all := strings.Split(strings.TrimRight(text, "\n"), "\n")
	return strings.Join(all[max(0, len(all)-n):], "\n")
}

// Stop kills the process and waits for it. It is idempotent.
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

// Serve starts a server with the given environment, and waits until probe succeeds.
func Serve(
	ctx context.Context, dir string, env, command []string, probe func(context.Context) error,
) (*Process, error) {
	start := func(cmd *exec.Cmd) error {
		cmd.Env = env
		return cmd.Start()
	}
	p, err := Start(start, dir, command[0], command[0], command[1:]...)
	if err != nil {
		return nil, err
	}
	if err := WaitReady(ctx, p.name, []*Process{p}, probe); err != nil {
		p.Stop()
		return nil, fmt.Errorf("%w\n%w", err, p.ExitError())
	}
	return p, nil
}
