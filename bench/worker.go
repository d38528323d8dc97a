package main

import (
	"cmp"
	"context"
	"encoding/gob"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"sync"

	"github.com/spf13/cobra"
)

const workerCommand = "worker"

// A worker is a copy of this program that acts as a client process. It receives tasks on standard
// input and replies on standard output, one at a time and in gob encoding.
type worker struct {
	cmd *exec.Cmd
	in  *gob.Encoder
	out *gob.Decoder
}

// A task is work for a worker. Its type, and that of its value, must be registered with gob.
type task interface {
	run(ctx context.Context, s *workerState) (value any, err error)
}

func init() {
	tasks := []any{readerConfig{}, readSamples{}, readFile{}, writeFile{}, awaitNodes{}, prepareLoad{}, round{}}
	for _, v := range append(tasks, readTarSamples{}, readCounts{}, sample{}) {
		gob.Register(v)
	}
}

// workerState is what a worker's tasks leave for later ones.
type workerState struct {
	reader    *reader
	generator *generator
}

type reply struct {
	Value any
	Err   string
}

func newWorker() *cobra.Command {
	return &cobra.Command{
		Use:    workerCommand,
		Hidden: true,
		RunE:   func(cmd *cobra.Command, _ []string) error { return serveTasks(cmd.Context()) },
	}
}

// serveTasks runs tasks until the parent process exits.
func serveTasks(ctx context.Context) error {
	in := gob.NewDecoder(os.Stdin)
	out := gob.NewEncoder(os.Stdout)
	var state workerState
	for {
		var t task
		if err := in.Decode(&t); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		value, err := t.run(ctx, &state)
		r := reply{Value: value}
		if err != nil {
			r = reply{Err: err.Error()}
		}
		if err := out.Encode(r); err != nil {
			return err
		}
	}
}

// call runs a task and returns its value.
func (w worker) call(t task) (any, error) {
	if err := w.in.Encode(&t); err != nil {
		return nil, fmt.Errorf("send a task to a worker: %w", err)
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

type workers []worker

// spawn adds n workers, each started by start. They are killed when ctx ends. Call stop even if it fails.
func (ws *workers) spawn(ctx context.Context, n int, start func(*exec.Cmd) error) error {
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
		*ws = append(*ws, worker{cmd, gob.NewEncoder(in), gob.NewDecoder(out)})
	}
	return nil
}

// callAll runs taskOf(i) in worker i, all at once, and returns their values or the first error.
func callAll[Value any](ws workers, taskOf func(i int) task) ([]Value, error) {
	values := make([]Value, len(ws))
	errs := make([]error, len(ws))
	var g sync.WaitGroup
	for i, w := range ws {
		t := taskOf(i)
		g.Go(func() {
			var value any
			if value, errs[i] = w.call(t); value != nil {
				values[i] = value.(Value)
			}
		})
	}
	g.Wait()
	return values, cmp.Or(errs...)
}

// doEach is like callAll, but discards the values.
func (ws *workers) doEach(taskOf func(i int) task) error {
	_, err := callAll[any](*ws, taskOf)
	return err
}

// doAll runs the same task in every worker.
func (ws *workers) doAll(t task) error { return ws.doEach(func(int) task { return t }) }

func (ws *workers) pids() (pids []int) {
	for _, w := range *ws {
		pids = append(pids, w.cmd.Process.Pid)
	}
	return pids
}

func (ws *workers) stop() {
	for _, w := range *ws {
		_ = w.cmd.Process.Kill()
	}
	for _, w := range *ws {
		_ = w.cmd.Wait()
	}
	*ws = nil
}
