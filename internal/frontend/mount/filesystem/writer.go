package filesystem

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

// A writer is a core.Writer with a timeout for each call. A core.Writer has only one context
// for its whole life, so a deadline on that context would limit how long a file can stay open.
type writer struct {
	*core.Writer
	tree   tree
	cancel context.CancelCauseFunc
}

// create returns a writer for key, which starts with the current value if appending is set.
func (t tree) create(key string, appending bool, opts ...core.WriteOption) (*writer, error) {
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

// startTimeout returns a timer that cancels the writer unless the caller stops the timer within the
// mount's timeout.
func (w *writer) startTimeout() *time.Timer {
	return time.AfterFunc(w.tree.transferTimeout(), func() { w.cancel(w.tree.timeoutError()) })
}

func (w *writer) Write(p []byte) (int, error) {
	defer w.startTimeout().Stop()
	return w.Writer.Write(p)
}

func (w *writer) CopyRange(r *core.Reader, off, n int64) error {
	defer w.startTimeout().Stop()
	return w.Writer.CopyRange(r, off, n)
}

func (w *writer) Rewind() (*core.Reader, error) {
	defer w.startTimeout().Stop()
	return w.Writer.Rewind()
}

func (w *writer) Close() error {
	defer w.startTimeout().Stop()
	return w.Writer.Close()
}
