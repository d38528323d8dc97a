package client

import (
	"context"
	"fmt"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

// minDirectRead is the minimum size at which a value is read straight into its destination. For
// smaller values, a copy is cheaper than a separate READ of the header.
const minDirectRead = 16 << 10

// A readChain is an ordered batch of READs that one call posts to one node. Unlike a readBatch, it
// is not shared with other calls. After a successful wait, it accepts the READs of the next batch.
type readChain struct {
	s       *session
	batch   rdma.Batch
	scratch []byte
	bytes   int  // total size of the batch's READs
	direct  bool // a READ of the batch writes to the caller's memory
	failed  bool // the batch failed or is still in flight; further READs are ignored
}

func (s *session) newChain() *readChain {
	ch, ok := s.chains.Get().(*readChain)
	if !ok {
		ch = &readChain{s: s}
	}
	return ch
}

// release ends the use of the chain. Slices returned by readChain.add must not be used afterward.
func (ch *readChain) release() {
	if !ch.failed {
		ch.scratch = ch.scratch[:0]
		ch.s.chains.Put(ch)
	}
}

// alloc returns n bytes of word-aligned scratch memory.
func (ch *readChain) alloc(n int) []byte {
	start := (len(ch.scratch) + layout.Unit - 1) &^ (layout.Unit - 1)
	if start+n > cap(ch.scratch) {
		// Allocate a new buffer. READs that were already added still point into the old one.
		start, ch.scratch = 0, make([]byte, max(n, 2*cap(ch.scratch), 4<<10))
	}
	ch.scratch = ch.scratch[:start+n]
	return ch.scratch[start:][:n:n]
}

// add appends a READ of n bytes and returns the scratch memory that will receive them.
func (ch *readChain) add(at layout.Place, n int) []byte {
	dst := ch.alloc(n)
	ch.addInto(at, dst, false)
	return dst
}

// addInto appends a READ into dst. The direct flag must be true if dst is the application's memory,
// so that readChain.wait does not return while the READ could still write to dst.
func (ch *readChain) addInto(at layout.Place, dst []byte, direct bool) {
	if !ch.failed && len(dst) > 0 {
		ch.batch.Reads = append(ch.batch.Reads, rdma.Read{Region: rdma.RegionID(at.Region), Offset: at.Offset, Dst: dst})
		ch.bytes += len(dst)
		ch.direct = ch.direct || direct
	}
}

// post starts the READs, if there are any. The caller must then call wait.
func (ch *readChain) post() {
	if ch.bytes > 0 {
		ch.batch.Reset()
		ch.s.conn.Post(&ch.batch)
	}
}

// wait waits for the posted batch and reports whether all READs so far have succeeded. The ahead
// parameter estimates how many bytes of other batches precede this one on the connection.
func (ch *readChain) wait(ctx context.Context, ahead int) bool {
	s, b, n, direct := ch.s, &ch.batch, ch.bytes, ch.direct
	if n == 0 {
		return !ch.failed
	}
	ch.bytes, ch.direct = 0, false
	if !b.Wait(ctx, timeoutFor(n+ahead)) {
		if ctx.Err() == nil {
			s.slow.Store(true)
		}
		if !direct {
			ch.failed = true
			s.c.tasks.Go(func() { s.drainAbandonedBatch(b, n+ahead) })
			return false
		}
		s.forceCompletion(ctx, b)
	}
	if err := b.Err(); err != nil {
		ch.failed = true
		s.readFailed(err)
	} else if s.slow.Load() {
		s.slow.Store(false)
	}
	clear(b.Reads)
	b.Reads = b.Reads[:0]
	return !ch.failed
}

// forceCompletion waits for a batch that cannot be abandoned because it writes to the caller's
// memory. The only way to cancel a READ is to close the connection, which disrupts other calls, so
// the batch gets a grace period even after ctx is done.
func (s *session) forceCompletion(ctx context.Context, b *rdma.Batch) {
	if ctx.Err() == nil {
		s.stalled.Add(1)
		defer s.stalled.Add(-1)
	}
	if !b.Wait(ctx, s.c.cfg.StallTimeout) && !b.Wait(context.Background(), attemptTimeout) {
		s.fail(fmt.Errorf("%w: READ from node %d did not complete", errStalled, s.nodeID))
		s.close() // cancel the READ now; node.serve would try to reconnect before closing s
		b.Wait(context.Background(), 0)
	}
}

// readable returns the number of bytes from the given address to the end of its region, first
// fetching the region from the node if it is unknown. If the node does not answer, the whole chain
// fails, so that its other keys do not each wait for a timeout.
func (ch *readChain) readable(ctx context.Context, at layout.Place) uint64 {
	s := ch.s
	unknown := func() bool { return s.bytesAt(at.Region, 0) == 0 && !s.regionUnavailable(at.Region) }
	if !ch.failed && unknown() {
		s.c.loadRegion(ctx, s, at.Region)
		ch.failed = unknown()
	}
	return s.bytesAt(at.Region, at.Offset)
}
