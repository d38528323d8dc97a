package filesystem

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/client"
)

// A writer is a client.Writer whose calls have a timeout. A Writer has one context for as long as the
// file is open, and by itself retries a chunk for as long as the cluster's settings allow.
type writer struct {
	*client.Writer
	tree   tree
	cancel context.CancelCauseFunc
}

// create returns a writer for key, which starts with the current value if appending is set.
func (t tree) create(key string, appending bool, opts ...client.WriteOption) (*writer, error) {
	open := t.client.Create
	if appending {
		open = t.client.OpenAppend
	}
	ctx, cancel := context.WithCancelCause(context.Background())
	w := &writer{tree: t, cancel: cancel}
	defer w.startTimeout().Stop()
	var err error
	w.Writer, err = open(ctx, []byte(key), opts...)
	if err != nil {
		return nil, err
	}
	return w, nil
}

// startTimeout returns a timer that fails the writer unless it is stopped in time.
func (w *writer) startTimeout() *time.Timer {
	return time.AfterFunc(w.tree.timeout, func() { w.cancel(w.tree.timeoutError()) })
}

func (w *writer) Write(p []byte) (int, error) {
	defer w.startTimeout().Stop()
	return w.Writer.Write(p)
}

func (w *writer) CopyRange(r *client.Reader, off, n int64) error {
	defer w.startTimeout().Stop()
	return w.Writer.CopyRange(r, off, n)
}

func (w *writer) Rewind() (*client.Reader, error) {
	defer w.startTimeout().Stop()
	return w.Writer.Rewind()
}

func (w *writer) Close() error {
	defer w.startTimeout().Stop()
	return w.Writer.Close()
}
