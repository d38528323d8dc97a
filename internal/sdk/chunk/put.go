package chunk

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/owner"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// A Value is a large value that is being put into a namespace that evicts.
type Value struct {
	Key []byte
	// WriteID is random. It takes the place of the value's ID in the manifest that the client commits.
	WriteID layout.ValueID

	// owners has, by Put.group, the *session.Node that got the latest attempt. A value that is streamed has several
	// puts in a group, and the later ones follow the earlier ones even if the ranking has changed meanwhile.
	owners sync.Map
}

func (v *Value) encode() *kvdv1.UncommittedValue {
	return &kvdv1.UncommittedValue{Key: v.Key, WriteId: v.WriteID[:]}
}

// A Put is a request to store consecutive chunks of a Value on one node. Its outcome is in Receipts or Err.
type Put struct {
	owner.State
	Value *Value
	// Index is the position of the first chunk in the value. All chunks must be in the same group of
	// layout.OwnerChunks.
	Index        int64
	Chunks       [][]byte
	MinValueSize int64

	// Receipts has an element for each chunk.
	Receipts []layout.Receipt

	own          *session.Node // see Owners.ownNode
	firstRefusal time.Time     // when a node first had no room for the chunks
}

// roomTimeout is how long a put looks and waits for room after a node has refused it. A node that refuses a put
// has values evicted, and their chunks are released within about a second.
const roomTimeout = 2 * time.Second

func (p *Put) refused() bool { return errors.Is(p.Err, owner.ErrNoRoom) }

func (p *Put) givesUp() bool { return p.refused() && time.Since(p.firstRefusal) >= roomTimeout }

// group numbers the parts of a value that each go to one owner.
func (p *Put) group() int64 { return p.Index / layout.OwnerChunks }

// A putChunk is one chunk of a Put.
type putChunk struct {
	*Put
	i int
}

func (c putChunk) data() []byte { return c.Chunks[c.i] }

// unsent returns the chunks that the put's node does not have. After a change of node, those are all of them. The
// previous node keeps its chunks until they are aborted or their grace period ends.
func (p *Put) unsent() (chunks []putChunk) {
	for i, receipt := range p.Receipts {
		if receipt.Owner != p.Node.ID {
			chunks = append(chunks, putChunk{p, i})
		}
	}
	return chunks
}

// A Putter passes the chunks of some values to their owners, and keeps them from expiring until it is closed.
// Package server/internal/cache/evictable describes the protocol. A Putter is safe for concurrent use.
type Putter struct {
	*Owners
	stop func() // ends the renewals

	mu     sync.Mutex
	values map[*session.Node]map[*Value]struct{} // of which each node may have chunks
}

// NewPutter returns a Putter, which the caller must close. Its renewals also end with ctx.
func (o *Owners) NewPutter(ctx context.Context) *Putter {
	p := &Putter{Owners: o, values: map[*session.Node]map[*Value]struct{}{}}
	ctx, cancel := context.WithCancel(ctx)
	period := o.cluster.Namespace().ChunkGrace / 4
	timer := time.AfterFunc(period, func() {
		for ok := true; ok; ok = o.cluster.Pause(ctx, period) {
			p.renew(ctx, period, false)
		}
	})
	p.stop = func() {
		timer.Stop()
		cancel()
	}
	return p
}

// Close leaves the chunks to expire unless they have been committed.
func (p *Putter) Close() { p.stop() }

// Abort is like Close, but tells the owners that no further commit will follow.
func (p *Putter) Abort() {
	p.stop()
	p.renew(p.cluster.Context(), session.AttemptTimeout, true)
}

// AbortUnused tells the nodes to drop the chunks that no commit will name, given all puts of the Putter's values.
// Those are the chunks of a value that has failed, and those that a put has left on a node before it moved on. A node
// would otherwise reserve the room of the whole value until the grace period ends.
func (p *Putter) AbortUnused(puts []*Put) {
	failed := failedValues(puts)
	type storedValue struct {
		node  *session.Node
		value *Value
	}
	used := map[storedValue]bool{}
	for _, put := range puts {
		used[storedValue{put.Node, put.Value}] = !failed[put.Value]
	}
	unused := &Putter{Owners: p.Owners, values: map[*session.Node]map[*Value]struct{}{}}
	p.mu.Lock()
	for n, values := range p.values {
		for v := range values {
			if !used[storedValue{n, v}] {
				delete(values, v)
				unused.trackLocked(n, v)
			}
		}
	}
	p.mu.Unlock()
	if len(unused.values) > 0 {
		p.cluster.Go(func() { unused.renew(p.cluster.Context(), session.AttemptTimeout, true) })
	}
}

// renew makes one attempt at each owner. If all attempts within the grace period fail, the value is lost, as it
// may be at any time.
func (p *Putter) renew(ctx context.Context, timeout time.Duration, abort bool) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var calls sync.WaitGroup
	defer calls.Wait()
	p.mu.Lock()
	defer p.mu.Unlock()
	for n, values := range p.values {
		req := &kvdv1.RenewChunksRequest{NamespaceId: p.cluster.Namespace().ID, Abort: abort}
		for v := range values {
			req.Values = append(req.Values, v.encode())
		}
		calls.Go(func() {
			if remote, err := n.Remote(); err == nil {
				_, _ = remote.Evictable.RenewChunks(ctx, req)
			}
		})
	}
}

// Put stores the chunks of each put on the best node that takes all of them, and sets its outcome. It does not
// retain their data.
//
// If no node has room for a put, its outcome is owner.ErrNoRoom. Put waits for room only if it has stored no
// value whole. Otherwise the caller should commit those values first, because only committed ones can be evicted.
func (p *Putter) Put(ctx context.Context, puts []*Put) {
	own := p.ownNode(ctx)
	for _, put := range puts {
		put.Receipts = make([]layout.Receipt, len(put.Chunks))
		put.own = own
		for _, data := range put.Chunks {
			p.unreported.Add(uint64(len(data)))
		}
	}
	for pending := slices.Clone(puts); ; {
		_ = owner.Run(ctx, p.cluster, "put", owner.Wait, slices.Clone(pending), p.score, p.sendAll)
		pending = slices.DeleteFunc(pending, func(put *Put) bool { return !put.refused() || put.givesUp() })
		if len(pending) == 0 || storedAnyValue(puts) || !p.cluster.Pause(ctx, roomTimeout/8) {
			return
		}
		for _, put := range pending {
			put.State = owner.State{}
		}
	}
}

// failedValues returns whether any put of each value has failed.
func failedValues(puts []*Put) map[*Value]bool {
	failed := map[*Value]bool{}
	for _, put := range puts {
		failed[put.Value] = failed[put.Value] || put.Err != nil
	}
	return failed
}

// storedAnyValue reports whether all puts of some value have succeeded.
func storedAnyValue(puts []*Put) bool {
	failed := failedValues(puts)
	return slices.ContainsFunc(puts, func(put *Put) bool { return !failed[put.Value] })
}

// A putBatch holds the chunks of one request, and its outcome.
type putBatch struct {
	node            *session.Node
	chunks          []putChunk
	bytes, keyBytes int

	resp *kvdv1.PutChunksResponse
	err  error
}

func (b *putBatch) fits(c putChunk) bool {
	const maxKeyBytes = 4 << 10 // With the data, the request then fills a pooled buffer.
	hasRoom := b.bytes+len(c.data()) <= layout.MaxPutBytes && b.keyBytes < maxKeyBytes
	return hasRoom && len(b.chunks) < layout.MaxCacheBatch
}

// batchPuts groups the unsent chunks by node.
func batchPuts(puts []*Put) (batches []*putBatch) {
	open := map[*session.Node]*putBatch{}
	for _, put := range puts {
		for _, c := range put.unsent() {
			b := open[put.Node]
			if b == nil || !b.fits(c) {
				b = &putBatch{node: put.Node}
				open[put.Node] = b
				batches = append(batches, b)
			}
			b.chunks = append(b.chunks, c)
			b.bytes += len(c.data())
			b.keyBytes += len(put.Value.Key)
		}
	}
	return batches
}

// applyOutcome passes the outcome of the request on to its puts.
func (b *putBatch) applyOutcome() {
	for i, c := range b.chunks {
		switch {
		case b.err != nil:
			c.Err = cmp.Or(c.Err, b.err)
		case slices.Contains(b.resp.GetNoRoom(), uint32(i)):
			c.Err = cmp.Or(c.Err, fmt.Errorf("put: %w", owner.ErrNoRoom))
			c.firstRefusal = cmp.Or(c.firstRefusal, time.Now())
		case b.resp.GetNonces()[i] == 0:
			c.Err = fmt.Errorf("put: %w: %s", kvd.ErrQuotaExceeded, b.resp.GetRefusal())
		default:
			c.Receipts[c.i] = layout.Receipt{Owner: b.resp.GetNodeId(), Nonce: b.resp.GetNonces()[i]}
		}
	}
}

// sendAll makes one attempt at each put.
func (p *Putter) sendAll(ctx context.Context, puts []*Put) {
	for _, put := range puts {
		put.Value.owners.Store(put.group(), put.Node)
	}
	batches := batchPuts(puts)
	var calls sync.WaitGroup
	var failures sync.Map // by node, so that one that hangs costs one timeout and not one for each batch
	for _, b := range batches {
		release, ok := p.window.Acquire(ctx, b.bytes)
		if !ok {
			b.err = p.cluster.AbortError(ctx, "put", "not started", nil)
			continue
		}
		calls.Go(func() {
			earlier, _ := failures.Load(b.node)
			b.err, _ = earlier.(error)
			if b.err == nil {
				b.err = p.send(ctx, b)
			}
			if b.err != nil {
				failures.Store(b.node, b.err)
			}
			release(b.err)
		})
	}
	calls.Wait()
	for _, b := range batches {
		b.applyOutcome()
	}
}

// send makes one request. Unless it fails, it sets the batch's response.
func (p *Putter) send(ctx context.Context, b *putBatch) error {
	if err := b.node.Connect(ctx); err != nil {
		return err
	}
	p.track(b)
	var resp *kvdv1.PutChunksResponse
	err := b.node.TryBulk(ctx, func(ctx context.Context, _ *session.Node, remote *conn.Remote) (err error) {
		resp, err = p.transfer(ctx, b, remote)
		return conn.Idempotent(conn.FromRPC(remote.Addr, err))
	})
	switch {
	case err != nil && ctx.Err() != nil:
		return p.cluster.AbortError(ctx, "put", fmt.Sprint("sending chunks to node ", b.node.ID), nil)
	case err != nil:
		return fmt.Errorf("put: %w", err)
	case len(resp.GetNonces()) != len(b.chunks):
		return fmt.Errorf("put: %w: node %d has sent a malformed response", kvd.ErrUnavailable, b.node.ID)
	}
	p.noteResponse(b.node, resp)
	b.resp = resp
	return nil
}

// track includes a batch's values in the renewals at its node.
func (p *Putter) track(b *putBatch) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, c := range b.chunks {
		p.trackLocked(b.node, c.Value)
	}
}

func (p *Putter) trackLocked(n *session.Node, v *Value) {
	if p.values[n] == nil {
		p.values[n] = map[*Value]struct{}{}
	}
	p.values[n][v] = struct{}{}
}
