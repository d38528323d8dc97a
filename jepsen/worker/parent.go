package worker

import (
	"context"
	"errors"
	"fmt"
	"net/rpc"
	"os/exec"
	"time"

	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/jepsen/history"
)

// ErrExited means that the worker process has exited. Operations in flight have an unknown outcome.
var ErrExited = errors.New("worker: process exited")

// Worker is the parent's handle on a worker process. It is safe for concurrent use.
type Worker struct {
	Name   string
	cmd    *exec.Cmd
	client *rpc.Client
}

// Start launches cmd through the start callback, which lets the caller choose the network
// namespace. It takes over cmd's stdin and stdout and returns once all clients are connected.
func Start(ctx context.Context, cfg Config, cmd *exec.Cmd, start func(*exec.Cmd) error) (*Worker, error) {
	in, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := start(cmd); err != nil {
		return nil, fmt.Errorf("start worker %s: %w", cfg.Name, err)
	}
	w := &Worker{Name: cfg.Name, cmd: cmd, client: rpc.NewClient(pipes{out, in})}
	select {
	case call := <-w.client.Go(serviceName+".Connect", cfg, new(bool), nil).Done:
		if err = call.Error; err == nil {
			return w, nil
		}
	case <-ctx.Done():
		err = ctx.Err()
		_ = cmd.Process.Kill() // the worker would otherwise keep dialing
	}
	return nil, errors.Join(fmt.Errorf("worker %s is not ready: %w", cfg.Name, err), w.Close())
}

// call sends a request and waits for the response. It needs no timeout: the worker limits each
// operation, and its exit fails all pending calls.
func (w *Worker) call(req Request) (Response, error) {
	var r Response
	if err := w.client.Call(serviceName+".Handle", req, &r); err != nil {
		return Response{}, fmt.Errorf("%w: %s: %v", ErrExited, w.Name, err)
	}
	if r.Err != "" {
		return r, errors.New(r.Err)
	}
	return r, nil
}

// Run executes op on the given client. On error, the operation's outcome is unknown.
func (w *Worker) Run(client int, op *history.Op) (*history.Op, error) {
	r, err := w.call(Request{Op: op, Client: client})
	return r.Op, err
}

// Status returns the status of the nodes that the worker can reach.
func (w *Worker) Status() (*Status, error) {
	r, err := w.call(Request{Status: true})
	return r.Status, err
}

// Stats returns the combined counters of the worker's clients.
func (w *Worker) Stats() (*Stats, error) {
	r, err := w.call(Request{Stats: true})
	return r.Stats, err
}

// Transfer moves a shard's leadership.
func (w *Worker) Transfer(t Transfer) error {
	_, err := w.call(Request{Transfer: &t})
	return err
}

// Fill writes filler data and returns the number of acknowledged values.
func (w *Worker) Fill(f Fill) (int, error) {
	r, err := w.call(Request{Fill: &f})
	return r.Count, err
}

// DeleteAll deletes every key. The deletions are not recorded in the history.
func (w *Worker) DeleteAll() error {
	_, err := w.call(Request{DeleteAll: true})
	return err
}

// Reconnect replaces the worker's clients, except those of the cache namespace, which follow a
// successor by themselves.
func (w *Worker) Reconnect() error {
	_, err := w.call(Request{Reconnect: true})
	return err
}

// Members returns the cluster's members, including removed ones.
func (w *Worker) Members() ([]Member, error) {
	r, err := w.call(Request{Members: true})
	return r.Members, err
}

// Drain drains, decommissions or reactivates a node. It does not wait for replicas to move.
func (w *Worker) Drain(d Drain) error {
	_, err := w.call(Request{Drain: &d})
	return err
}

// Moving returns the number of replica moves that are planned or in flight.
func (w *Worker) Moving() (int, error) {
	r, err := w.call(Request{Moving: true})
	return r.Count, err
}

// Health returns the reasons that kvctl cluster health would print.
func (w *Worker) Health() ([]health.Reason, error) {
	r, err := w.call(Request{Health: true})
	return r.Reasons, err
}

// Read gets one key from each shard with a dedicated client and a short timeout. It returns the
// number of completed gets by transport. They are not recorded in the history.
func (w *Worker) Read(shards []uint32) (map[string]uint64, error) {
	r, err := w.call(Request{Read: shards})
	return r.Gets, err
}

// Kill ends the worker with SIGKILL, and waits for it to exit.
func (w *Worker) Kill() {
	_ = w.cmd.Process.Kill() // it may have exited already
	_ = w.Close()            // reports the signal
}

// closeTimeout is how long a worker may take to close its clients.
const closeTimeout = 10 * time.Second

// Close closes the worker's pipe and waits for it to exit, killing it after closeTimeout.
func (w *Worker) Close() error {
	_ = w.client.Close()
	timer := time.AfterFunc(closeTimeout, func() { _ = w.cmd.Process.Kill() })
	defer timer.Stop()
	if err := w.cmd.Wait(); err != nil {
		return fmt.Errorf("stop worker %s: %w", w.Name, err)
	}
	return nil
}
