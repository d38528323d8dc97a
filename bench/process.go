package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
)

const (
	readyTimeout  = 30 * time.Second
	probeInterval = 20 * time.Millisecond
)

// process is a server that this run started.
type process struct {
	name string
	cmd  *exec.Cmd
	log  string // path of the log file
	done chan struct{}
	err  error // result of Wait; valid once done is closed
}

// installServer runs a script of internal/tools that installs a program if necessary and prints its
// path.
func installServer(ctx context.Context, script string, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, filepath.Join("internal/tools", script), args...)
	cmd.Stderr = os.Stderr
	path, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("run %s: %w; bench must run in the repository root", script, err)
	}
	return strings.TrimSpace(string(path)), nil
}

// startProcess starts a server whose output goes to a file in dir.
func startProcess(dir, name, path string, args ...string) (*process, error) {
	return startProcessWith((*exec.Cmd).Start, dir, name, path, args...)
}

// startProcessWith is like startProcess, but lets start decide where the server runs.
func startProcessWith(start func(*exec.Cmd) error, dir, name, path string, args ...string) (*process, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	p := &process{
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

func (p *process) pid() int { return p.cmd.Process.Pid }

// exitError returns an error with the process's exit status and last log lines.
func (p *process) exitError() error {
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

func (p *process) stop() {
	_ = p.cmd.Process.Kill() // fails only if the process has exited
	<-p.done
}

// waitReady polls until probe succeeds, a process exits or readyTimeout elapses.
func waitReady(ctx context.Context, name string, ps []*process, probe func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	for {
		err := probe(ctx)
		if err == nil {
			return nil
		}
		for _, p := range ps {
			select {
			case <-p.done:
				return p.exitError()
			default:
			}
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%s is not ready after %v: %w", name, readyTimeout, err)
		case <-time.After(probeInterval):
		}
	}
}

func loopback(port int) string { return "127.0.0.1:" + strconv.Itoa(port) }

// versionOf runs a program and returns its first line of output.
func versionOf(path string, args ...string) string {
	out, err := exec.Command(path, args...).Output()
	if err != nil {
		return "unknown"
	}
	first, _, _ := strings.Cut(strings.TrimSpace(string(out)), "\n")
	return first
}

// procField returns the number in the line "name: number" of a file in /proc. See proc(5).
func procField(path, name string) (n uint64, err error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return 0, err
	}
	_, rest, _ := strings.Cut("\n"+string(text), "\n"+name+":")
	if _, err := fmt.Sscan(rest, &n); err != nil {
		return 0, fmt.Errorf("read %s from %s: %w", name, path, err)
	}
	return n, nil
}

// userHZ is the unit of CPU times in /proc, the same on all Linux systems.
const userHZ = 100

// cpuTime returns the total CPU time of the processes, or false if it is unavailable.
func cpuTime(pids []int) (total time.Duration, ok bool) {
	for _, pid := range pids {
		text, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
		if err != nil {
			return 0, false
		}
		ticks, err := parseStat(string(text))
		if err != nil {
			return 0, false
		}
		total += time.Duration(ticks) * time.Second / userHZ
	}
	return total, len(pids) > 0
}

// parseStat returns the sum of utime and stime in /proc/PID/stat; see proc(5). The second field,
// the command name, may itself contain spaces and parentheses.
func parseStat(stat string) (ticks uint64, err error) {
	i := strings.LastIndexByte(stat, ')')
	fields := strings.Fields(stat[i+1:])
	if i < 0 || len(fields) < 13 {
		return 0, fmt.Errorf("parse /proc stat line %q: too few fields", stat)
	}
	for _, f := range fields[11:13] {
		n, err := strconv.ParseUint(f, 10, 64)
		if err != nil {
			return 0, err
		}
		ticks += n
	}
	return ticks, nil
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

// machineTicks holds the time of all CPUs since boot.
type machineTicks struct{ idle, total uint64 }

func readMachineTicks() (machineTicks, error) {
	text, err := os.ReadFile("/proc/stat")
	if err != nil {
		return machineTicks{}, err
	}
	var user, nice, system, idle, iowait, irq, softirq, steal uint64
	_, err = fmt.Sscanf(string(text), "cpu %d %d %d %d %d %d %d %d",
		&user, &nice, &system, &idle, &iowait, &irq, &softirq, &steal)
	if err != nil {
		return machineTicks{}, fmt.Errorf("parse /proc/stat: %w", err)
	}
	busy := user + nice + system + irq + softirq + steal
	return machineTicks{idle: idle + iowait, total: busy + idle + iowait}, nil
}
