//go:build linux

package agent

import (
	"context"
	"sync"
)

// handleTable holds the readers and segments that one Python client has open in one process. Any of its
// connections can use them, so they need no connection of their own.
type handleTable struct {
	owner string
	conns int // guarded by handleTables.mu

	mu   sync.Mutex
	open map[uint64]resource // by a handle that the Python client chooses
}

// A resource is an *openReader or a *segment.
type resource interface{ close() }

// replace gives a handle to r, which may be nil, and closes what had it before.
func (t *handleTable) replace(handle uint64, r resource) {
	t.mu.Lock()
	old := t.open[handle]
	delete(t.open, handle)
	if r != nil {
		t.open[handle] = r
	}
	t.mu.Unlock()
	if old != nil {
		old.close()
	}
}

// reader returns the reader with the given handle, or nil.
func (t *handleTable) reader(handle uint64) *openReader {
	t.mu.Lock()
	defer t.mu.Unlock()
	r, _ := t.open[handle].(*openReader)
	return r
}

// segment returns the segment with the given handle, and adds an unmapped one if the handle is new. It
// returns nil if the handle is a reader's.
func (t *handleTable) segment(handle uint64) *segment {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.open[handle] == nil {
		t.open[handle] = &segment{}
	}
	s, _ := t.open[handle].(*segment)
	return s
}

// handleTables holds a handleTable for each owner that has a connection. The zero value is empty.
type handleTables struct {
	mu      sync.Mutex
	byOwner map[string]*handleTable
}

// acquire returns the owner's table, which the caller must release.
func (ts *handleTables) acquire(owner string) *handleTable {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if ts.byOwner == nil {
		ts.byOwner = map[string]*handleTable{}
	}
	t := ts.byOwner[owner]
	if t == nil {
		t = &handleTable{owner: owner, open: map[uint64]resource{}}
		ts.byOwner[owner] = t
	}
	t.conns++
	return t
}

// release closes all that the table holds if the caller was its last user.
func (ts *handleTables) release(t *handleTable) {
	ts.mu.Lock()
	t.conns--
	last := t.conns == 0
	if last {
		delete(ts.byOwner, t.owner)
	}
	ts.mu.Unlock()
	if last {
		for _, r := range t.open {
			r.close()
		}
	}
}

// closeHandle closes what has the handle in the request, if anything does.
func (c *conn) closeHandle(context.Context) error {
	var handle uint64
	if err := c.req.decodeArgs(&handle); err != nil {
		return err
	}
	c.handles.replace(handle, nil)
	return nil
}
