package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"runtime"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

// startWatchdog starts a member of a process group that kills the group if kvctl dies, which it notices
// by the end of its standard input.
func startWatchdog(group int) (*exec.Cmd, error) {
	watchdog := exec.Command("/bin/sh", "-c", "trap '' TERM; read _; kill -KILL 0")
	watchdog.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pgid: group}
	if _, err := watchdog.StdinPipe(); err != nil { // Wait closes it
		return nil, err
	}
	return watchdog, watchdog.Start()
}

// runLocked runs a command in its own process group, which does not outlive the lock.
func runLocked(ctx context.Context, lock *core.Lock, args []string) error {
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Env = append(os.Environ(), fmt.Sprint("FENCING_TOKEN=", lock.Token()))
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	if _, err := unix.IoctlGetTermios(unix.Stdin, unix.TCGETS); err != nil {
		cmd.Stdin = os.Stdin // reading a terminal would stop a group that is in the background
	}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	runtime.LockOSThread() // Pdeathsig is sent when the thread ends
	defer runtime.UnlockOSThread()

	// These signals would end or stop the renewals, but not the whole group.
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGINT, syscall.SIGTERM, syscall.SIGQUIT, syscall.SIGTSTP)
	if !signal.Ignored(syscall.SIGHUP) { // as it is under nohup
		signal.Notify(signals, syscall.SIGHUP)
	}
	defer signal.Stop(signals)
	if err := ctx.Err(); err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	group := -cmd.Process.Pid
	watchdog, err := startWatchdog(cmd.Process.Pid)
	if err != nil {
		_ = syscall.Kill(group, syscall.SIGKILL)
		return fmt.Errorf("start a watchdog for %s: %w", args[0], err)
	}
	defer func() {
		_ = syscall.Kill(group, syscall.SIGKILL)
		_ = watchdog.Wait()
	}()
	exited := make(chan error, 1)
	go func() { exited <- cmd.Wait() }()
	for {
		select {
		case sig := <-signals:
			if sig != syscall.SIGTSTP {
				_ = syscall.Kill(group, syscall.SIGTERM) // it may have exited
			}
		case <-lock.Lost():
			_ = syscall.Kill(group, syscall.SIGKILL)
			return <-exited
		case err := <-exited:
			if err == nil || cmd.ProcessState == nil {
				return err
			}
			return commandError{fmt.Errorf("%s: %w", args[0], err), shellExitCode(cmd.ProcessState)}
		}
	}
}

// shellExitCode returns the code with which a shell reports the end of a process.
func shellExitCode(state *os.ProcessState) int {
	if status := state.Sys().(syscall.WaitStatus); status.Signaled() {
		return 128 + int(status.Signal())
	}
	return state.ExitCode()
}
