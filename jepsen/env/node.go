package env

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"

	"github.com/prometheus/procfs"
)

// Node is a position (slot) in the cluster that one kvd process fills at a time. It outlives
// restarts and replacements of that process.
type Node struct {
	ID      uint64 // slot number, from 1; see Member for the cluster's node ID
	Host    *Host
	Address string // gRPC listen address
	DataDir string
	LogFile string
	Socket  string // fault injection socket; empty without the chaos tag

	bin     string // guarded by mu
	other   string // the binary that Switch selects next; guarded by mu
	args    []string
	join    []string // flags that select the cluster to join
	environ []string // extra environment variables
	cg      *cgroup  // the node's memory cgroup, or nil if cgroups are unavailable

	claim sync.Mutex // see Claim

	mu struct {
		sync.Mutex
		cmd          *exec.Cmd
		done         chan struct{}
		exitExpected bool     // see ExpectExit
		member       uint64   // cluster node ID, or 0 if unknown
		inUse        bool     // false only for a spare node that has not been started
		leaving      bool     // decommissioning; exits once removed
		crashes      []string // unexpected exits
	}
}

// Start starts the process, which must not be running. Any extra flags override the node's usual
// ones.
func (n *Node) Start(extra ...string) error { return n.start(slices.Concat(n.join, extra)) }

// StartAlone starts a separate single-node cluster at the node's addresses, with its data in dir.
func (n *Node) StartAlone(dir string) error { return n.start([]string{"--data-dir", dir}) }

func (n *Node) start(extra []string) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.mu.cmd != nil {
		return fmt.Errorf("env: node %d is already running", n.ID)
	}
	out, err := os.OpenFile(n.LogFile, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer func() { _ = out.Close() }() // the child has its own descriptor
	cmd := exec.Command(n.bin, slices.Concat([]string{"start"}, n.args, extra)...)
	// Keep the user's KVD_ variables from configuring test nodes.
	cmd.Env = slices.DeleteFunc(os.Environ(), func(kv string) bool { return strings.HasPrefix(kv, "KVD_") })
	cmd.Env = append(cmd.Env, n.environ...)
	cmd.Stdout, cmd.Stderr = out, out
	if err := n.Host.thread.Start(cmd); err != nil {
		return fmt.Errorf("env: start node %d: %w", n.ID, err)
	}
	if n.cg != nil {
		if err := n.cg.add(cmd.Process.Pid); err != nil {
			err = errors.Join(err, cmd.Process.Kill(), cmd.Wait())
			return fmt.Errorf("env: add node %d to its cgroup: %w", n.ID, err)
		}
	}
	done := make(chan struct{})
	n.mu.cmd = cmd
	n.mu.done = done
	n.mu.exitExpected = false
	go func() {
		err := cmd.Wait()
		n.mu.Lock()
		defer n.mu.Unlock()
		if !n.mu.exitExpected && !n.mu.leaving {
			n.mu.crashes = append(n.mu.crashes, fmt.Sprintf("node %d exited unexpectedly (%v): %s", n.ID, err, n.logTail()))
		}
		n.mu.cmd = nil
		close(done)
	}()
	return nil
}

// Switch toggles between the old and new binaries and returns the one that the next Start runs.
func (n *Node) Switch() (program string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.bin, n.other = n.other, n.bin
	return n.bin
}

// Claim acquires the exclusive right to stop and start the process. To avoid deadlock, claim
// multiple nodes in ID order.
func (n *Node) Claim() (release func()) {
	n.claim.Lock()
	return n.claim.Unlock
}

// Exited returns a channel that is closed when the latest process exits, or nil if none was
// started. An unexpected exit appears in Node.Crashes before the channel is closed.
func (n *Node) Exited() <-chan struct{} {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.mu.done
}

// InUse reports whether the node is a member of the cluster or is joining it.
func (n *Node) InUse() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.mu.inUse
}

// Member returns the node's ID in the cluster, or 0 if unknown.
func (n *Node) Member() uint64 {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.mu.member
}

// Joined records the ID that the cluster assigned to the node.
func (n *Node) Joined(member uint64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.mu.member = member
}

// Leave marks the node as decommissioning, so that its exits do not count as crashes.
func (n *Node) Leave(leaving bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.mu.leaving = leaving
}

// Leaving reports whether the node is decommissioning or removed.
func (n *Node) Leaving() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.mu.leaving
}

// StartEmpty wipes the node's data and joins it to the cluster as a new member. The caller must
// hold the node's lock; see Claim.
func (n *Node) StartEmpty() error {
	if _, err := n.Kill(); err != nil {
		return err
	}
	if err := os.RemoveAll(n.DataDir); err != nil {
		return fmt.Errorf("env: wipe node %d: %w", n.ID, err)
	}
	n.mu.Lock()
	n.mu.member = 0
	n.mu.inUse = true
	n.mu.leaving = false
	n.mu.Unlock()
	return n.Start()
}

// logTail returns the last lines of the node's log.
func (n *Node) logTail() string {
	b, err := os.ReadFile(n.LogFile)
	if err != nil {
		return err.Error()
	}
	lines := strings.Split(strings.TrimSpace(string(b)), "\n")
	return strings.Join(lines[max(0, len(lines)-3):], " | ")
}

// PID returns the ID of the running process, or 0.
func (n *Node) PID() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.mu.cmd == nil {
		return 0
	}
	return n.mu.cmd.Process.Pid
}

// ExpectExit keeps the process's exit from counting as a crash. It returns a channel that is closed
// on exit, or nil if the process is not running.
func (n *Node) ExpectExit() <-chan struct{} {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.mu.cmd == nil {
		return nil
	}
	n.mu.exitExpected = true
	return n.mu.done
}

// CancelExpectedExit undoes ExpectExit.
func (n *Node) CancelExpectedExit() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.mu.exitExpected = false
}

// Signal sends s to the process, if it is running.
func (n *Node) Signal(s syscall.Signal) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.mu.cmd == nil {
		return nil
	}
	if err := n.mu.cmd.Process.Signal(s); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return fmt.Errorf("env: signal node %d: %w", n.ID, err)
	}
	return nil
}

// Kill sends SIGKILL and waits for the exit. It reports whether the process was running.
func (n *Node) Kill() (bool, error) {
	done := n.ExpectExit()
	if done == nil {
		return false, nil
	}
	err := n.Signal(syscall.SIGKILL)
	<-done
	return true, err
}

// Term sends SIGTERM and waits for the exit. It kills the process if ctx ends first.
func (n *Node) Term(ctx context.Context) error {
	done := n.ExpectExit()
	if done == nil {
		return nil
	}
	if err := n.Signal(syscall.SIGTERM); err != nil {
		return err
	}
	select {
	case <-done:
		return nil
	case <-ctx.Done():
		_, err := n.Kill()
		return errors.Join(fmt.Errorf("env: node %d did not exit after SIGTERM: %w", n.ID, ctx.Err()), err)
	}
}

// Stopped reports whether the process is suspended by a signal.
func (n *Node) Stopped() bool {
	proc, err := procfs.NewProc(n.PID())
	if err != nil {
		return false
	}
	stat, err := proc.Stat()
	return err == nil && stat.State == "T"
}

// Crashes returns the unexpected exits and any panics or data races in the log.
func (n *Node) Crashes() []string {
	n.mu.Lock()
	defer n.mu.Unlock()
	out := slices.Clone(n.mu.crashes)
	b, err := os.ReadFile(n.LogFile)
	if err != nil {
		return append(out, err.Error())
	}
	for _, trace := range []string{"panic: ", "fatal error: ", "DATA RACE"} {
		if i := bytes.Index(b, []byte(trace)); i >= 0 {
			text := string(b[i:min(len(b), i+300)])
			out = append(out, fmt.Sprintf("node %d logged %q (%s)", n.ID, text, filepath.Base(n.LogFile)))
		}
	}
	return out
}

// LogSize returns the size of the node's log in bytes.
func (n *Node) LogSize() int64 {
	st, err := os.Stat(n.LogFile)
	if err != nil {
		return 0
	}
	return st.Size()
}

// Logged reports whether the log contains text after the given offset.
func (n *Node) Logged(text string, from int64) bool {
	b, err := os.ReadFile(n.LogFile)
	return err == nil && int64(len(b)) > from && bytes.Contains(b[from:], []byte(text))
}

// AddFlags adds flags for kvd start. Call it before the node first starts.
func (n *Node) AddFlags(flags ...string) { n.args = append(n.args, flags...) }

// ListenLocal listens on a loopback port that the node can reach whatever the state of the network.
func (n *Node) ListenLocal() (net.Listener, error) { return n.Host.thread.Listen("127.0.0.1:0") }
