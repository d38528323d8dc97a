package harness

import (
	"cmp"
	"context"
	"encoding/gob"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"sync"
)

const workerCommand = "worker"

// A Worker is a copy of this program that acts as a client process. It receives requests on standard
// input and replies on standard output, one at a time and in gob encoding.
type Worker struct {
	cmd *exec.Cmd
	in  *gob.Encoder
	out *gob.Decoder
}

// A Request is work for a worker. Its type, and that of its value, must be registered with gob.
type Request interface {
	Run(ctx context.Context, s *WorkerState) (value any, err error)
}

// WorkerState is what a worker's requests leave for later ones.
type WorkerState struct{ Client any }

// ServeIfWorker serves requests and exits if Spawn has started this process. Call it first in main or
// TestMain.
func ServeIfWorker() {
	if !slices.Equal(os.Args[1:], []string{workerCommand}) {
		return
	}
	if err := serveRequests(context.Background()); err != nil {
		fmt.Fprintln(os.Stderr, "bench worker:", err)
		os.Exit(1)
	}
	os.Exit(0)
}

type reply struct {
	Value any
	Err   string
}

// serveRequests runs requests until the parent process exits.
func serveRequests(ctx context.Context) error {
	in := gob.NewDecoder(os.Stdin)
	out := gob.NewEncoder(os.Stdout)
	var state WorkerState
	for {
		var req Request
		if err := in.Decode(&req); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		value, err := req.Run(ctx, &state)
		r := reply{Value: value}
		if err != nil {
			r = reply{Err: err.Error()}
		}
		if err := out.Encode(r); err != nil {
			return err
		}
	}
}

// Call runs a request and returns its value.
func (w Worker) Call(req Request) (any, error) {
	if err := w.in.Encode(&req); err != nil {
		return nil, fmt.Errorf("send a request to a worker: %w", err)
	}
	var r reply
	if err := w.out.Decode(&r); err != nil {
		return nil, fmt.Errorf("receive a worker's reply: %w; see stderr for the cause", err)
	}
	if r.Err != "" {
		return nil, errors.New(r.Err)
	}
	return r.Value, nil
}

// Workers is a set of workers that run requests at the same time.
type Workers []Worker

// StartWorkers starts n workers, each of which runs connect. They are killed when the run ends.
func (r *Run) StartWorkers(ctx context.Context, n int, connect Request) (Workers, error) {
	var ws Workers
	r.Cleanup(ws.Stop)
	if err := ws.Spawn(ctx, n, (*exec.Cmd).Start); err != nil {
		return nil, err
	}
	return ws, ws.DoAll(connect)
}

// Spawn adds n workers, each started by start. They are killed when ctx ends. Call Stop even if it fails.
func (ws *Workers) Spawn(ctx context.Context, n int, start func(*exec.Cmd) error) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	for range n {
		cmd := exec.CommandContext(ctx, self, workerCommand)
		cmd.Stderr = os.Stderr
		in, inErr := cmd.StdinPipe()
		out, outErr := cmd.StdoutPipe()
		if err := errors.Join(inErr, outErr, start(cmd)); err != nil {
			return err
		}
		*ws = append(*ws, Worker{cmd, gob.NewEncoder(in), gob.NewDecoder(out)})
	}
	return nil
}

// CallAll runs requestOf(i) in worker i, all at once, and returns their values or the first error.
func CallAll[Value any](ws Workers, requestOf func(i int) Request) ([]Value, error) {
	values := make([]Value, len(ws))
	errs := make([]error, len(ws))
	var g sync.WaitGroup
	for i, w := range ws {
		req := requestOf(i)
		g.Go(func() {
			var value any
			if value, errs[i] = w.Call(req); value != nil {
				values[i] = value.(Value)
			}
		})
	}
	g.Wait()
	return values, cmp.Or(errs...)
}

// DoEach is like CallAll, but discards the values.
func (ws *Workers) DoEach(requestOf func(i int) Request) error {
	_, err := CallAll[any](*ws, requestOf)
	return err
}

// DoAll runs the same request in every worker.
func (ws *Workers) DoAll(req Request) error { return ws.DoEach(func(int) Request { return req }) }

// PIDs returns the process IDs.
func (ws *Workers) PIDs() (pids []int) {
	for _, w := range *ws {
		pids = append(pids, w.cmd.Process.Pid)
	}
	return pids
}

// Stop kills the workers and removes them from the set.
func (ws *Workers) Stop() {
	for _, w := range *ws {
		_ = w.cmd.Process.Kill()
	}
	for _, w := range *ws {
		_ = w.cmd.Wait()
	}
	*ws = nil
}
