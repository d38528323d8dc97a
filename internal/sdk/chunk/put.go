package chunk

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/owner"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/internal/sdk/write"
	"github.com/kvd-io/kvd/storage/layout"
)

// A Value is a large value that is being put into a namespace that evicts.
type Value struct {
	Key []byte
	// WriteID is random. It takes the place of the value's ID in the manifest that the client commits.
	WriteID layout.ValueID
}

func (v *Value) encode() *kvdv1.UncommittedValue {
	return &kvdv1.UncommittedValue{Key: v.Key, WriteId: v.WriteID[:]}
}

// A Put is a request to store one chunk of a Value. Its outcome is in Receipt or Err.
type Put struct {
	owner.State
	Value        *Value
	Index        int64
	Data         []byte
	MinValueSize int64

	Receipt layout.Receipt
}

// avoidFullFor is how long a node that is nearly full ranks below the others.
const avoidFullFor = 10 * time.Second

// Owners chooses the owners of a client's new chunks. It is safe for concurrent use.
type Owners struct {
	cluster *session.Cluster
	window  *write.Window
	fullAt  sync.Map // by node ID, the time.Time of the latest response if that has said "nearly full"
}

// NewOwners returns the Owners of a cluster's namespace. Requests to them wait for the congestion window.
func NewOwners(cluster *session.Cluster, window *write.Window) *Owners {
	return &Owners{cluster: cluster, window: window}
}

// score ranks a node as for any cached chunk, unless it is nearly full. Chunks never move, so after a join, hashing
// alone would overfill the old nodes while the new ones have room.
func (o *Owners) score(put *Put, n *session.Node) float64 {
	const penalty = 1e-30
	scope := layout.CacheScope{Seed: o.cluster.Namespace().Seed, Namespace: o.cluster.Namespace().ID}
	score := owner.Score(n, scope.Placement(put.Value.Key, put.Index))
	if at, ok := o.fullAt.Load(n.ID); ok && time.Since(at.(time.Time)) < avoidFullFor {
		return score * penalty
	}
	return score
}

func (o *Owners) noteFull(n *session.Node, nearlyFull bool) {
	if nearlyFull {
		o.fullAt.Store(n.ID, time.Now())
	} else {
		o.fullAt.Delete(n.ID)
	}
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

// Put stores each chunk on the best node that takes it, and sets its outcome. It does not retain their data.
func (p *Putter) Put(ctx context.Context, puts []*Put) {
	_ = owner.Run(ctx, p.cluster, "put", owner.Wait, slices.Clone(puts), p.score, p.sendAll)
}

// A putBatch holds the chunks of one request.
type putBatch struct {
	node            *session.Node
	puts            []*Put
	bytes, keyBytes int
}

func (b *putBatch) fits(put *Put) bool {
	const maxKeyBytes = 4 << 10 // With the data, the request then fills a pooled buffer.
	return b.bytes+len(put.Data) <= layout.MaxPutBytes && b.keyBytes < maxKeyBytes && len(b.puts) < layout.MaxCacheBatch
}

// batchPuts groups chunks by node.
func batchPuts(puts []*Put) (batches []*putBatch) {
	open := map[*session.Node]*putBatch{}
	for _, put := range puts {
		b := open[put.Node]
		if b == nil || !b.fits(put) {
			b = &putBatch{node: put.Node}
			open[put.Node] = b
			batches = append(batches, b)
		}
		b.puts = append(b.puts, put)
		b.bytes += len(put.Data)
		b.keyBytes += len(put.Value.Key)
	}
	return batches
}

func (b *putBatch) fail(err error) {
	for _, put := range b.puts {
		put.Err = err
	}
}

// sendAll makes one attempt at each chunk.
func (p *Putter) sendAll(ctx context.Context, puts []*Put) {
	var calls sync.WaitGroup
	defer calls.Wait()
	var failures sync.Map // by node, so that one that hangs costs one timeout and not one for each batch
	for _, b := range batchPuts(puts) {
		release, ok := p.window.Acquire(ctx, b.bytes)
		if !ok {
			b.fail(p.cluster.AbortError(ctx, "put", "not started", nil))
			continue
		}
		calls.Go(func() {
			earlier, _ := failures.Load(b.node)
			err, _ := earlier.(error)
			if err == nil {
				err = p.send(ctx, b)
			}
			if err != nil {
				failures.Store(b.node, err)
				b.fail(err)
			}
			release(err)
		})
	}
}

// send makes one request. Unless it fails, it sets the outcomes.
func (p *Putter) send(ctx context.Context, b *putBatch) error {
	if err := b.node.Connect(ctx); err != nil {
		return err
	}
	p.track(b)
	req, data := b.encode(p.cluster.Namespace().ID)
	defer data.Free()
	var resp *kvdv1.PutChunksResponse
	err := b.node.TryBulk(ctx, func(ctx context.Context, _ *session.Node, remote *conn.Remote) (err error) {
		resp, err = remote.BulkEvictable.PutChunks(ctx, req, grpc.ForceCodecV2(protoalias.Lend(data)))
		return conn.Idempotent(conn.FromRPC(remote.Addr, err))
	})
	switch {
	case err != nil && ctx.Err() != nil:
		return p.cluster.AbortError(ctx, "put", fmt.Sprint("sending chunks to node ", b.node.ID), nil)
	case err != nil:
		return fmt.Errorf("put: %w", err)
	case len(resp.GetNonces()) != len(b.puts):
		return fmt.Errorf("put: %w: node %d has sent a malformed response", kvd.ErrUnavailable, b.node.ID)
	}
	p.noteFull(b.node, resp.GetNearlyFull())
	for i, put := range b.puts {
		put.Receipt = layout.Receipt{Owner: resp.GetNodeId(), Nonce: resp.GetNonces()[i]}
		if put.Receipt.Nonce == 0 {
			put.Err = fmt.Errorf("put: %w: %s", kvd.ErrQuotaExceeded, resp.GetRefusal())
		}
	}
	return nil
}

// track includes a batch's values in the renewals at its node.
func (p *Putter) track(b *putBatch) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.values[b.node] == nil {
		p.values[b.node] = map[*Value]struct{}{}
	}
	for _, put := range b.puts {
		p.values[b.node][put.Value] = struct{}{}
	}
}

// encode returns the batch's request, and a reference to its data. That is a copy, because gRPC may go on reading
// it after a call has failed, when the caller's memory may no longer be mapped.
func (b *putBatch) encode(namespace uint32) (*kvdv1.PutChunksRequest, mem.Buffer) {
	pooled := protoalias.Buffers.Get(b.bytes)
	req := &kvdv1.PutChunksRequest{NamespaceId: namespace, Data: (*pooled)[:0]}
	for _, put := range b.puts {
		start := len(req.Data)
		req.Data = append(req.Data, put.Data...)
		req.Chunks = append(req.Chunks, &kvdv1.PutChunksRequest_Chunk{
			Value:        put.Value.encode(),
			Index:        put.Index,
			Size:         uint32(len(put.Data)),
			Checksum:     layout.ValueSum(req.Data[start:]),
			MinValueSize: put.MinValueSize,
		})
	}
	return req, mem.NewBuffer(pooled, protoalias.Buffers)
}
