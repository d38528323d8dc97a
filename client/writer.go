package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/client/internal/upload"
	"github.com/kvd-io/kvd/storage/layout"
)

// Writer streams a value of any size in bounded memory. Nothing is visible until Close, which
// replaces the key's value atomically. After any error the Writer is aborted and Close returns that
// error. A Writer is not safe for concurrent use.
type Writer struct {
	c   *Client
	ctx context.Context
	key []byte
	opt WriteOption

	inline []byte         // buffers the value until it is large enough to need chunks
	upload *upload.Upload // nil until the value is large enough to need chunks
	info   Info
	err    error // set once the Writer is finished
}

// Create returns a Writer for key. The caller must call Close or Abort; deferring Abort is always
// safe. Preconditions and the TTL apply at Close, although a conflict may be reported earlier.
//
// ctx covers the whole write. If it has no deadline, the write continues for as long as it makes
// progress.
func (c *Client) Create(ctx context.Context, key []byte, opts ...WriteOption) (*Writer, error) {
	o, err := mergeWriteOptions(opts)
	if err == nil {
		err = c.cluster.CheckKey(key)
	}
	if err == nil && c.Origin() != "" { // fail early; do not wait for a node to reject the data
		err = fmt.Errorf("%w: namespace %s is a read-only cache of origin %s; write to the origin or to a replicated namespace",
			ErrInvalid, c.cfg.Namespace, c.Origin())
	}
	if err != nil {
		return nil, fmt.Errorf("put: %w", err)
	}
	o.bulk = true
	return &Writer{c: c, ctx: ctx, key: bytes.Clone(key), opt: o}, nil
}

// Write implements [io.Writer].
func (w *Writer) Write(p []byte) (n int, err error) {
	if w.err != nil {
		return 0, w.err
	}
	if w.upload == nil {
		if len(w.inline)+len(p) <= w.c.inlineLimit() {
			w.inline = append(w.inline, p...)
			return len(p), nil
		}
		if err := w.begin(); err != nil {
			return 0, w.abortOn(err)
		}
	}
	n, err = w.upload.Write(p)
	return n, w.abortOn(err)
}

// begin starts a chunked upload and moves the buffered bytes into it.
func (w *Writer) begin() (err error) {
	w.upload, err = upload.Begin(w.ctx, w.c.callForUpload, &kvdv1.BeginUploadRequest{
		NamespaceId: w.c.cluster.Namespace().ID, Key: w.key, Precondition: w.opt.precondition(),
	}, w.c.inlineLimit())
	if conflict := (*upload.ConflictError)(nil); errors.As(err, &conflict) {
		_, sh := w.c.cluster.HashKey(w.key)
		sh.Observe(conflict.Applied)
		return fmt.Errorf("put: %w", &ConflictError{Current: conflict.Version})
	}
	if err == nil {
		_, err = w.upload.Write(w.inline)
		w.inline = nil
	}
	return err
}

// callForUpload implements upload.Caller.
func (c *Client) callForUpload(ctx context.Context, key []byte, rpc upload.RPC) error {
	ctx, cancel := c.cluster.WithDeadline(ctx)
	defer cancel()
	_, sh := c.cluster.HashKey(key)
	// A request may have to wait behind the upload's other chunks. Starting with timeouts set to 1
	// doubles the timeout of the first attempt.
	call := session.LeaderCall{Cluster: c.cluster, Shard: sh, Op: "put", Timeouts: 1}
	run := func() error {
		return call.Run(ctx, func(ctx context.Context, _ *session.Node, r *conn.Remote) error { return rpc(ctx, r) })
	}
	if !layout.IsChunkKey(key) {
		return run()
	}
	return c.bulk.Do(ctx, min(c.inlineLimit(), layout.ChunkSize), run)
}

// ReadFrom implements [io.ReaderFrom]. An error from r aborts the Writer, so that a truncated value
// cannot be committed.
func (w *Writer) ReadFrom(r io.Reader) (int64, error) {
	n, err := io.Copy(struct{ io.Writer }{w}, r)
	return n, w.abortOn(err)
}

// Close commits the value. It returns the same errors as [Client.Put], or [fs.ErrClosed] if the
// Writer was already committed or Abort was called.
func (w *Writer) Close() error {
	if w.err != nil {
		return w.err
	}
	value, info := w.inline, Info{Size: int64(len(w.inline)), Digest: layout.Digest(w.inline)}
	info.ETag = layout.ETag(info.Digest)
	if w.upload != nil {
		defer w.upload.Close()
		m, err := w.upload.Finish()
		if err != nil {
			return w.abortOn(err)
		}
		value, info = m.Encode(), Info{Size: m.Size, Digest: m.Digest, ETag: m.ETag()}
	}
	var err error
	if info.Version, err = w.c.put(w.ctx, w.key, value, w.upload != nil, w.opt); err != nil {
		return w.abortOn(err)
	}
	w.info, w.inline, w.err = info, nil, fs.ErrClosed
	return nil
}

// Info returns the size, version, ETag and digest of the value after a successful Close.
func (w *Writer) Info() Info { return w.info }

// Abort discards the data and leaves the key unchanged. It does nothing after Close.
func (w *Writer) Abort() { _ = w.abortOn(fs.ErrClosed) }

// abortOn aborts the Writer if err is not nil, and returns err.
func (w *Writer) abortOn(err error) error {
	if err != nil && w.err == nil {
		w.err, w.inline = err, nil
		if w.upload != nil {
			w.upload.Abort()
		}
	}
	return err
}
