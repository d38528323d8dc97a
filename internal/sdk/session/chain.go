package session

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/bufpool"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// AttemptTimeout bounds the READs of one attempt, so that a hung node delays a get only briefly
	// before the route is refreshed.
	AttemptTimeout = 250 * time.Millisecond
	// minBandwidth is the transfer rate, in bytes per second, assumed when computing the timeout
	// for a large object.
	minBandwidth = 10 << 20
)

// AddressTTL is how long a read without a quorum check may use an address after it has seen that the
// address was current. It must be well below the servers' memory reuse delay (10 s), after which an
// outdated address may point to unrelated data.
const AddressTTL = 2 * time.Second

// TimeoutFor returns the timeout for an attempt that reads n bytes.
func TimeoutFor(n int) time.Duration {
	return AttemptTimeout + time.Duration(n)*time.Second/minBandwidth
}

// MinDirectRead is the minimum size at which a value is read straight into its destination. For
// smaller values, a copy is cheaper than a separate READ of the header.
const MinDirectRead = 16 << 10

// AppendRead appends r to the READs of a batch. A control record vouches only for data that was
// sampled before it, so a READ of records that follows a READ of data gets a fence. No other order
// matters to the read protocol.
func AppendRead(reads []rdma.Read, r rdma.Read) []rdma.Read {
	followsData := len(reads) > 0 && reads[len(reads)-1].Region != rdma.ControlRegion
	reads = append(reads, r)
	reads[len(reads)-1].Fence = r.Region == rdma.ControlRegion && followsData && !chaos.Broken(chaos.Unfenced)
	return reads
}

// A Chain is a batch of READs that one call posts to one node. They execute in any order, except
// that control records are read after the data added before them. After a successful Wait, it
// accepts the READs of the next batch.
type Chain struct {
	Session *Session
	batch   rdma.Batch
	bytes   int  // total size of the batch's READs
	direct  bool // a READ of the batch writes to the caller's memory
	failed  bool // the batch failed or is still in flight; further READs are ignored

	scratch []bufpool.Buffer
	unused  []byte // the rest of the last scratch buffer
	// refs counts the caller and an abandoned batch, which the transport may still write to scratch.
	refs atomic.Int32
}

// minScratch is the size of a chain's scratch buffers, unless a single READ needs more.
const minScratch = 64 << 10

// NewChain returns an empty chain. The caller must release it.
func (s *Session) NewChain() *Chain {
	ch, ok := s.chains.Get().(*Chain)
	if !ok {
		ch = &Chain{Session: s}
	}
	ch.refs.Store(1)
	return ch
}

// Release ends the use of the chain. Slices returned by Chain.Add must not be used afterward.
func (ch *Chain) Release() {
	if ch.refs.Add(-1) > 0 {
		return
	}
	ch.freeScratch()
	if !ch.failed && ch.bytes == 0 {
		ch.Session.chains.Put(ch)
	}
}

func (ch *Chain) freeScratch() {
	for _, buf := range ch.scratch {
		buf.Free()
	}
	clear(ch.scratch)
	ch.scratch = ch.scratch[:0]
	ch.unused = nil
}

// Failed reports whether a batch has failed or was abandoned. The chain then ignores further READs.
func (ch *Chain) Failed() bool { return ch.failed }

// Bytes returns the total size of the READs that have been added since the last Wait.
func (ch *Chain) Bytes() int { return ch.bytes }

// ResetScratch ends the use of the memory that Add and Alloc have returned. No READ may be pending.
func (ch *Chain) ResetScratch() {
	if !ch.failed {
		ch.freeScratch()
	}
}

// Alloc returns n bytes of word-aligned scratch memory, which is registered if the session needs that.
func (ch *Chain) Alloc(n int) []byte {
	padded := (n + layout.Unit - 1) &^ (layout.Unit - 1)
	if ch.unused == nil || padded > len(ch.unused) {
		buf := ch.Session.buffers.Get(max(padded, minScratch))
		ch.scratch = append(ch.scratch, buf)
		ch.unused = buf.Bytes
	}
	b := ch.unused[:n:n]
	ch.unused = ch.unused[padded:]
	return b
}

// Add appends a READ of n bytes and returns the scratch memory that will receive them.
func (ch *Chain) Add(at layout.Place, n int) []byte {
	dst := ch.Alloc(n)
	ch.AddInto(at, dst, false)
	return dst
}

// AddInto appends a READ into dst. The direct flag must be true if dst is the application's memory,
// so that Chain.Wait does not return while the READ could still write to dst.
func (ch *Chain) AddInto(at layout.Place, dst []byte, direct bool) {
	if !ch.failed && len(dst) > 0 {
		ch.batch.Reads = AppendRead(ch.batch.Reads, rdma.Read{Region: rdma.RegionID(at.Region), Offset: at.Offset, Dst: dst})
		ch.bytes += len(dst)
		ch.direct = ch.direct || direct
	}
}

// Post starts the READs, if there are any. The caller must then call wait.
func (ch *Chain) Post() {
	if ch.bytes > 0 {
		ch.batch.Reset()
		ch.Session.Conn.Post(&ch.batch)
	}
}

// Wait waits for the posted batch and reports whether all READs so far have succeeded. The ahead
// parameter estimates how many bytes of other batches precede this one on the connection.
func (ch *Chain) Wait(ctx context.Context, ahead int) bool {
	s := ch.Session
	b := &ch.batch
	n := ch.bytes
	direct := ch.direct
	if n == 0 {
		return !ch.failed
	}
	ch.bytes, ch.direct = 0, false
	if !b.Wait(ctx, TimeoutFor(n+ahead)) {
		if ctx.Err() == nil {
			s.Health.Late()
			if node := s.Node(); node != nil {
				node.checkPath()
			}
		}
		if !direct {
			ch.abandon(n + ahead)
			return false
		}
		s.forceCompletion(ctx, b)
	}
	if err := b.Err(); err != nil {
		ch.failed = true
		s.ReadFailed(err)
	} else {
		s.Health.Answered()
	}
	clear(b.Reads)
	b.Reads = b.Reads[:0]
	return !ch.failed
}

// abandon fails the chain, and keeps its scratch memory until the posted batch has completed. That may
// take as long as transferring n bytes.
func (ch *Chain) abandon(n int) {
	s := ch.Session
	s.cancel(&ch.batch)
	ch.failed = true
	ch.refs.Add(1)
	drain := func() {
		s.DrainAbandonedBatch(&ch.batch, n)
		ch.Release()
	}
	if !s.c.tasks.Go(drain) {
		drain() // the Cluster has closed its connections, which completes the batch
	}
}

// cancel drops the READs of a batch that the transport has not started yet.
func (s *Session) cancel(b *rdma.Batch) {
	if c, ok := s.Conn.(rdma.Canceler); ok {
		c.Cancel(b)
	}
}

// forceCompletion waits for a batch that cannot be abandoned because it writes to the caller's
// memory. The only way to cancel a started READ is to close the connection, which disrupts other
// calls, so the batch gets a grace period even after ctx is done.
func (s *Session) forceCompletion(ctx context.Context, b *rdma.Batch) {
	if ctx.Err() == nil {
		s.Health.Fail()
	}
	if b.Wait(ctx, s.c.cfg.StallTimeout) {
		return
	}
	s.cancel(b)
	grace, cancel := context.WithTimeout(context.Background(), s.c.cfg.StallTimeout)
	defer cancel()
	if !b.Wait(grace, AttemptTimeout) {
		s.Fail(fmt.Errorf("%w: READ from node %d did not complete", errStalled, s.NodeID))
		s.close() // cancel the READ now; Node.serve would try to reconnect before closing s
		b.Wait(context.Background(), 0)
	}
}

// Readable returns the number of bytes from the given address to the end of its region, first
// fetching the region from the node if it is unknown. If the node does not answer, the whole chain
// fails, so that its other keys do not each wait for a timeout.
func (ch *Chain) Readable(ctx context.Context, at layout.Place) uint64 {
	s := ch.Session
	unknown := func() bool { return s.BytesAt(at.Region, 0) == 0 && !s.RegionUnavailable(at.Region) }
	if !ch.failed && unknown() {
		s.LoadRegion(ctx, at.Region)
		ch.failed = unknown()
	}
	return s.BytesAt(at.Region, at.Offset)
}

// ReadFailed ends the session if err means that its connection is unusable. It also does so for
// ErrAccess, which means that the node has released a memory region. The next session fetches the
// current regions and ignores known locations outside them.
func (s *Session) ReadFailed(err error) {
	if errors.Is(err, rdma.ErrConnLost) || errors.Is(err, rdma.ErrRevoked) || errors.Is(err, rdma.ErrClosed) ||
		errors.Is(err, rdma.ErrAccess) {
		s.Fail(err)
	}
}

// stallAfter is how long an abandoned batch may remain in flight before its connection counts as
// stalled. It is below AttemptTimeout so that the session is marked stalled by the time a get
// retries.
const stallAfter = AttemptTimeout * 4 / 5

var errStalled = fmt.Errorf("connection stalled: %w", kvd.ErrUnavailable)

// DrainAbandonedBatch waits for an n-byte batch that no get is waiting for. While the batch is
// overdue, the connection's health is Failed, so that gets avoid it. A lost response would block the
// read queue forever, so after Config.StallTimeout the session is failed; closing its connection
// then completes the batch.
func (s *Session) DrainAbandonedBatch(b *rdma.Batch, n int) {
	ctx := context.Background()
	transfer := time.Duration(n) * time.Second / minBandwidth
	if !b.Wait(ctx, stallAfter+transfer) {
		s.Health.Fail()
	}
	if limit := s.c.cfg.StallTimeout; !b.Wait(ctx, limit+transfer) {
		s.Fail(fmt.Errorf("%w: READ from node %d did not complete within %v", errStalled, s.NodeID, limit))
		b.Wait(ctx, 0)
	}
	s.Health.Answered()
}
