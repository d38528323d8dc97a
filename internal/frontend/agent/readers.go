//go:build linux

package agent

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// readerTable holds the files that one Python client has open for reading in one process. Any of
// its connections can read them, so an open file needs no connection or buffer of its own.
type readerTable struct {
	owner string
	conns int // guarded by readerTables.mu

	mu      sync.Mutex
	readers map[uint64]*openReader // by a handle that the Python client chooses
}

type openReader struct {
	*core.Reader
	cancel context.CancelFunc
}

// replace makes r, which may be nil, the reader with the given handle, and closes the previous one.
func (t *readerTable) replace(handle uint64, r *openReader) {
	t.mu.Lock()
	old := t.readers[handle]
	delete(t.readers, handle)
	if r != nil {
		t.readers[handle] = r
	}
	t.mu.Unlock()
	if old != nil {
		old.close()
	}
}

func (t *readerTable) get(handle uint64) *openReader {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.readers[handle]
}

func (r *openReader) close() {
	_ = r.Close() // never fails
	r.cancel()
}

// readerTables holds a readerTable for each owner that has a connection. The zero value is empty.
type readerTables struct {
	mu      sync.Mutex
	byOwner map[string]*readerTable
}

// acquire returns the owner's table, which the caller must release.
func (ts *readerTables) acquire(owner string) *readerTable {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if ts.byOwner == nil {
		ts.byOwner = map[string]*readerTable{}
	}
	t := ts.byOwner[owner]
	if t == nil {
		t = &readerTable{owner: owner, readers: map[uint64]*openReader{}}
		ts.byOwner[owner] = t
	}
	t.conns++
	return t
}

// release closes the table's readers if the caller was its last user.
func (ts *readerTables) release(t *readerTable) {
	ts.mu.Lock()
	t.conns--
	last := t.conns == 0
	if last {
		delete(ts.byOwner, t.owner)
	}
	ts.mu.Unlock()
	if last {
		for _, r := range t.readers {
			r.close()
		}
	}
}

// open opens a key for reading under the handle in the request, and responds with its metadata.
func (c *conn) open(ctx context.Context) error {
	var handle uint64
	if err := c.req.decodeArgs(&handle); err != nil {
		return err
	}
	// The reader outlives this request, which may cancel only the lookup.
	lifetime, cancel := context.WithCancel(context.Background())
	detach := context.AfterFunc(ctx, cancel)
	r, err := c.client.Open(lifetime, c.req.field(0), core.WithConsistency(c.req.consistency))
	if !detach() {
		if err == nil {
			_ = r.Close() // never fails
		}
		err = fmt.Errorf("open: %w", ctx.Err())
	}
	if err != nil {
		cancel()
		c.resp.recordKey(0, err)
		return nil
	}
	c.readers.replace(handle, &openReader{Reader: r, cancel: cancel})
	c.resp.appendInfo(c.req.field(0), r.Info())
	return nil
}

// read reads a byte range of an open value to the start of a shared buffer. If the handle is
// unknown, because the file was opened by another agent or before a fork, the result is "reopen".
func (c *conn) read(ctx context.Context) error {
	var args struct {
		Handle       uint64
		Offset, Size int64
	}
	err := c.req.decodeArgs(&args)
	mem := c.buffers[c.req.slot].mem
	if err != nil || args.Size < 0 || args.Size > int64(len(mem)) {
		return errMalformed
	}
	r := c.readers.get(args.Handle)
	if r == nil {
		c.resp.Result = "reopen"
		return nil
	}
	_, err = r.ReadAtContext(ctx, mem[:args.Size], args.Offset)
	if errors.Is(err, kvd.ErrChanged) {
		return fmt.Errorf("%w; open the key again", err)
	}
	return err
}

// closeReader closes the reader with the handle in the request, if there is one.
func (c *conn) closeReader(context.Context) error {
	var handle uint64
	if err := c.req.decodeArgs(&handle); err != nil {
		return err
	}
	c.readers.replace(handle, nil)
	return nil
}
