package shm

import (
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/rdma"
)

// errOutdated means that the server revoked a region after the client's table of mapped regions was
// built.
var errOutdated = errors.New("shm: region table outdated")

// Post implements rdma.Conn. It returns with the batch complete.
func (c *conn) Post(b *rdma.Batch) {
	err := c.read(b)
	for tries := 0; err == errOutdated; tries++ {
		if err = c.awaitTable(); err == nil {
			err = c.read(b)
		}
	}
	b.CompleteInline(err)
}

// read copies the whole batch and then checks that the server has not exited or revoked access.
func (c *conn) read(b *rdma.Batch) error {
	s := c.readers.enter(b)
	t := c.table.Load()
	if t == nil {
		s.inside.Add(-1)
		return c.Err()
	}
	if len(b.Reads) == 0 {
		s.inside.Add(-1)
		return fmt.Errorf("%w: shm: batch without READs", rdma.ErrAccess)
	}
	for i := range b.Reads {
		r := &b.Reads[i]
		m := t.find(r.Region)
		n := uint64(len(r.Dst))
		// The bounds check is written so that it cannot overflow. It also rejects unknown regions,
		// which have length zero.
		if n == 0 || n > uint64(len(m)) || r.Offset > uint64(len(m))-n {
			s.inside.Add(-1)
			return c.accessError(r, m)
		}
		copyOut(r.Dst, m[r.Offset:r.Offset+n])
		r.N = len(r.Dst)
	}
	// Check that the server is alive and access is not revoked only after the last copy. Checking
	// first would accept stale data from a server that died between the check and the copy.
	alive := t.serverAlive()
	state := atomic.LoadUint64(t.state)
	count := t.count
	s.inside.Add(-1)
	if alive && state == count {
		return nil
	}
	return c.unusable(alive, state)
}

// maxWordCopy is the largest READ, in bytes, that is always copied with atomic loads.
const maxWordCopy = 2 * rdma.WholeReadBytes

// copyOut copies src to dst. It guarantees that src is loaded before any later READ, and before the
// caller checks that the server is still alive and has not revoked access.
func copyOut(dst, src []byte) {
	if len(src) > rdma.WholeReadBytes && len(src) <= maxWordCopy {
		rdma.CopyExposed(dst[:rdma.WholeReadBytes], src[:rdma.WholeReadBytes])
		dst = dst[rdma.WholeReadBytes:]
		src = src[rdma.WholeReadBytes:]
	}
	rdma.CopyExposed(dst, src)
}

// unusable returns the error for a batch whose data is invalid because the server died, closed the
// connection or revoked a region.
func (c *conn) unusable(alive bool, state uint64) error {
	switch {
	case !alive:
		c.fail(errServerDied)
	case state&stateEnded != 0:
		c.fail(endError(state))
	default:
		return errOutdated
	}
	return c.Err()
}

// accessError returns the error for an invalid READ. A connection error takes precedence.
func (c *conn) accessError(r *rdma.Read, m []byte) error {
	if err := c.Err(); err != nil {
		return err
	}
	if m == nil {
		return fmt.Errorf("%w: shm: region %d was not added to this connection or was revoked", rdma.ErrAccess, r.Region)
	}
	if len(r.Dst) == 0 {
		return fmt.Errorf("%w: shm: zero-length READ in region %d", rdma.ErrAccess, r.Region)
	}
	return fmt.Errorf("%w: shm: READ of %d bytes at %d in region %d of %d bytes is out of bounds",
		rdma.ErrAccess, len(r.Dst), r.Offset, r.Region, len(m))
}

// awaitTable waits until receiveLoop has removed every region that the server has revoked from the
// table of mappings.
func (c *conn) awaitTable() error {
	limit := time.NewTimer(c.timeout)
	defer limit.Stop()
	for {
		c.mu.Lock()
		changed := c.mu.changed
		c.mu.Unlock()
		switch current, err := c.tableCurrent(); {
		case err != nil:
			return err
		case current:
			return nil
		}
		select {
		case <-changed:
		case <-c.done:
			return c.Err()
		case <-limit.C:
			c.fail(fmt.Errorf("%w: shm: server signaled a revocation but did not send the ID "+
				"of the revoked region within %v", rdma.ErrConnLost, c.timeout))
			return c.Err()
		}
	}
}

// tableCurrent reports whether the table of mapped regions reflects every revocation that the
// server has published.
func (c *conn) tableCurrent() (bool, error) {
	s := c.readers.enterAny()
	t := c.table.Load()
	if t == nil {
		s.inside.Add(-1)
		return false, c.Err()
	}
	alive := t.serverAlive()
	state := atomic.LoadUint64(t.state)
	count := t.count
	s.inside.Add(-1)
	if alive && state == count {
		return true, nil
	}
	if err := c.unusable(alive, state); !errors.Is(err, errOutdated) {
		return false, err
	}
	return false, nil
}
