// Package write delivers puts and deletes to their shard's leader, at most once each.
//
// Every write carries a writer ID and a sequence number, which let the shard recognize a retry. A
// write is therefore retried until the leader answers. If the deadline passes first and an attempt
// may have been applied, it fails with kvd.ErrOutcomeUnknown.
//
// A [Sequencer] numbers the writes to a shard, [Streams] multiplexes them over one gRPC stream per
// node, and the [Window] limits the bytes in flight. [Sender.WriteMany] sends the writes to one shard as
// a batch, which has one sequence number and becomes one log entry.
package write

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// largeValueBytes is the size above which every put is subject to congestion control.
const largeValueBytes = 256 << 10

// Locations is told where the leader has stored a value, so that reading it needs no lookup.
type Locations interface {
	NoteLocation(sh *session.Shard, h layout.KeyHash, n *session.Node, l *kvdv1.Location, version uint64)
}

// A Sender sends writes. It is safe for concurrent use.
type Sender struct {
	cluster     *session.Cluster
	locations   Locations
	window      *Window
	streams     *Streams
	sequencers  atomic.Pointer[[]Sequencer] // indexed by shard ID; see Sender.sequencer
	registering singleflight.Group          // deduplicates the registration of writer IDs

	count struct {
		applied, retries, ambiguousAttempts, unknownOutcomes atomic.Uint64
	}
}

// NewSender returns a Sender whose large and bulk writes wait for the given congestion window.
func NewSender(cluster *session.Cluster, window *Window, locations Locations) *Sender {
	return &Sender{
		cluster:   cluster,
		locations: locations,
		window:    window,
		streams:   NewStreams(cluster.Context(), cluster.Tasks(), cluster.Config().Jitter),
	}
}

// sequencer returns the Sequencer of a shard in the cluster that the client is now bound to.
func (s *Sender) sequencer(sh *session.Shard) *Sequencer {
	for {
		known := s.sequencers.Load()
		epoch := s.cluster.Epoch()
		if known != nil && (*known)[sh.ID].epoch == epoch {
			return &(*known)[sh.ID]
		}
		fresh := make([]Sequencer, s.cluster.Namespace().Shards+1)
		for i := range fresh {
			fresh[i].epoch = epoch
		}
		s.sequencers.CompareAndSwap(known, &fresh)
	}
}

// AddStats adds the Sender's counters to stats.
func (s *Sender) AddStats(stats *kvd.Stats) {
	stats.Writes = s.count.applied.Load()
	stats.WriteRetries = s.count.retries.Load()
	stats.AmbiguousAttempts = s.count.ambiguousAttempts.Load()
	stats.UnknownOutcomes = s.count.unknownOutcomes.Load()
}

// Put sends a put and returns the leader's response, whose outcome may be a rejection. It sets
// req.Writer. A bulk put is one of many: it waits for the congestion window whatever its size, and
// that wait does not count toward the call timeout.
func (s *Sender) Put(ctx context.Context, req *kvdv1.PutRequest, bulk bool) (*kvdv1.WriteResponse, error) {
	w := s.newPut(req)
	if req.GetManifest() || (!bulk && !w.large) {
		return w.run(ctx)
	}
	wait := ctx
	if !bulk {
		var cancel context.CancelFunc
		wait, cancel = s.cluster.WithDeadline(ctx)
		defer cancel()
	}
	release, ok := s.window.Acquire(wait, len(req.GetValue()))
	if !ok {
		return nil, s.cluster.AbortError(wait, w.op, "waiting for earlier writes", nil)
	}
	w.bulk = true
	resp, err := w.run(ctx)
	release(err)
	return resp, err
}

// Delete is like Put for a delete.
func (s *Sender) Delete(ctx context.Context, req *kvdv1.DeleteRequest) (*kvdv1.WriteResponse, error) {
	w := s.newKeyCall("delete", req.GetKey())
	w.frame.Op = &kvdv1.WriteFrame_Delete{Delete: req}
	w.stamp = &req.Writer
	return w.run(ctx)
}

func (s *Sender) newPut(req *kvdv1.PutRequest) *writeCall {
	w := s.newKeyCall("put", req.GetKey())
	if req.GetIncrement() != nil {
		w.op = "add"
	}
	w.frame.Op = &kvdv1.WriteFrame_Put{Put: req}
	w.stamp = &req.Writer
	w.large = len(req.GetValue()) > largeValueBytes
	w.bulk = req.GetManifest() // its chunks may have filled the links
	return w
}

// writeCall holds the state of one request across all of its attempts.
type writeCall struct {
	*Sender
	op        string
	sh        *session.Shard
	seq       *Sequencer
	hash      layout.KeyHash
	frame     kvdv1.WriteFrame
	stamp     **kvdv1.WriterStamp // points to the frame's field for the writer ID and sequence number
	batched   int                 // the number of writes, if the frame is a batch
	sent      int
	large     bool // the value exceeds largeValueBytes
	bulk      bool // see session.LeaderCall.Bulk
	ambiguous bool // an earlier attempt may have been applied
	ticket    Ticket
}

func (s *Sender) newCall(op string, sh *session.Shard) *writeCall {
	return &writeCall{Sender: s, op: op, sh: sh, seq: s.sequencer(sh)}
}

func (s *Sender) newKeyCall(op string, key []byte) *writeCall {
	hash, sh := s.cluster.Namespace().HashKey(key)
	w := s.newCall(op, sh)
	w.hash = hash
	return w
}

// run sends the write until its outcome is known or the deadline passes. Retries reuse the sequence
// number, so the write is applied at most once.
func (w *writeCall) run(ctx context.Context) (*kvdv1.WriteResponse, error) {
	bounded, cancel := w.cluster.WithDeadline(ctx)
	defer cancel()
	if !w.bulk {
		ctx = bounded
	}
	for {
		if w.ticket.WriterID == 0 {
			ticket, err := w.nextTicket(bounded)
			if err != nil {
				return nil, w.finalError(err)
			}
			w.ticket = ticket
		}
		resp, from, err := w.deliver(ctx)
		w.seq.Release(w.ticket)
		switch {
		case w.followSuccessor(err):
			continue
		case err != nil:
			return nil, w.finalError(err)
		case resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_WRITER_EXPIRED:
			w.seq.Expire(w.ticket.WriterID)
			if w.ambiguous {
				// An earlier attempt may have been applied, and the shard can no longer deduplicate
				// it.
				return nil, w.finalError(fmt.Errorf("%s: cannot retry safely because the client's writer ID expired", w.op))
			}
			w.ticket = Ticket{}
			continue
		}
		w.finish(resp, from)
		return resp, nil
	}
}

// followSuccessor prepares to start the write again in the cluster's successor, if err says that there
// is one, and reports whether it has done so. That is right only in a namespace that evicts, where the
// successor is the old cluster with every value evicted. The successor can neither deduplicate an
// attempt that the old cluster may have applied, nor check the locks that the old cluster granted.
func (w *writeCall) followSuccessor(err error) bool {
	if !errors.Is(err, conn.ErrWriterLost) || !w.cluster.Namespace().Evicts {
		return false
	}
	underLock := lockedAt(&w.frame) != 0
	next := w.sequencer(w.sh)
	if w.ambiguous || underLock || next == w.seq {
		return false
	}
	w.seq = next
	w.ticket = Ticket{}
	return true
}

// lockedAt returns the locked_at field of a frame's request.
func lockedAt(frame *kvdv1.WriteFrame) uint64 {
	put := cmp.Or(frame.GetPut(), frame.GetBatch().GetPut())
	del := cmp.Or(frame.GetDelete(), frame.GetBatch().GetDelete())
	return cmp.Or(put.GetLockedAt(), del.GetLockedAt(), frame.GetDeletePage().GetLockedAt())
}

// deliver sends the write with its current writer ID and sequence number until the leader responds.
func (w *writeCall) deliver(ctx context.Context) (resp *kvdv1.WriteResponse, from *session.Node, err error) {
	call := session.LeaderCall{Cluster: w.cluster, Shard: w.sh, Op: w.op, Bulk: w.bulk}
	if w.large {
		// Use a longer backoff for large values. A node must receive the whole value
		// before it can reject it, so early retries would make an overload worse.
		call.Overload = w.cluster.Config().NewBackoff(uint64(w.sh.ID), w.cluster.Config().RetryMax,
			8*w.cluster.Config().RetryMax)
	}
	err = call.Run(ctx, func(ctx context.Context, n *session.Node, r *conn.Remote) error {
		if err := w.seq.check(r); err != nil {
			return err
		}
		*w.stamp = w.seq.Stamp(w.ticket)
		w.sent++
		if w.sent > 1 {
			w.count.retries.Add(1)
		}
		var err error
		if resp, err = w.streams.Write(ctx, r, &w.frame); err == nil {
			from = n
			return nil
		}
		if !conn.MayHaveApplied(err) {
			return err
		}
		w.markAmbiguous()
		// A retry is safe, because the shard deduplicates writes by writer ID and sequence number.
		return fmt.Errorf("%w: %v", kvd.ErrUnavailable, err)
	})
	return resp, from, err
}

// markAmbiguous records that an attempt may have been applied.
func (w *writeCall) markAmbiguous() {
	w.ambiguous = true
	w.count.ambiguousAttempts.Add(1)
}

// finalError converts err to kvd.ErrOutcomeUnknown if any attempt may have been applied.
func (w *writeCall) finalError(err error) error {
	if !w.ambiguous {
		return err
	}
	w.count.unknownOutcomes.Add(uint64(max(w.batched, 1)))
	if errors.Is(err, kvd.ErrOutcomeUnknown) {
		return err
	}
	return conn.WithContextError(fmt.Errorf("%s: %w (%v)", w.op, kvd.ErrOutcomeUnknown, err), err)
}

// finish counts the applied writes, and records what a response shows about the value's location.
func (w *writeCall) finish(resp *kvdv1.WriteResponse, from *session.Node) {
	if cause := resp.GetUploadsBlocked(); cause != "" {
		w.cluster.WarnBlocked(cause)
	}
	switch {
	case resp.GetBatch() != nil:
		w.count.applied.Add(countApplied(resp.GetBatch()))
	case resp.GetPage() != nil:
		w.count.applied.Add(uint64(resp.GetPage().GetKeys()))
	case resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED:
		w.count.applied.Add(1)
		w.locations.NoteLocation(w.sh, w.hash, from, resp.GetLocation(), resp.GetVersion())
	}
}

// nextTicket returns the writer ID and sequence number for a new write. If the Sender has no writer
// ID in the shard, it registers one first.
func (w *writeCall) nextTicket(ctx context.Context) (Ticket, error) {
	for {
		if t, ok := w.seq.Next(); ok {
			return t, nil
		}
		result := w.registering.DoChan(fmt.Sprintf("writer %d/%d", w.seq.epoch, w.sh.ID), func() (any, error) {
			done := make(chan error, 1)
			if !w.cluster.Go(func() { done <- w.openWriter() }) {
				return nil, kvd.ErrClosed
			}
			return nil, <-done
		})
		select {
		case <-ctx.Done():
			return Ticket{}, w.cluster.AbortError(ctx, w.op, fmt.Sprintf("registering a writer in shard %d", w.sh.ID), nil)
		case r := <-result:
			if w.followSuccessor(r.Err) {
				continue
			}
			// Concurrent writes share one registration, which has its own deadline. If it timed out
			// but this caller has time left, try again.
			end, bounded := ctx.Deadline()
			late := errors.Is(r.Err, context.DeadlineExceeded) && (!bounded || time.Until(end) > 0)
			if r.Err != nil && (!late || errors.Is(r.Err, kvd.ErrReadOnly)) {
				return Ticket{}, r.Err
			}
		}
	}
}

// openWriter registers a writer ID, which the shard uses to deduplicate retries. All waiting writes
// share this one RPC, so it does not use any single caller's deadline. Retrying is harmless because
// an unused writer ID leaves no state.
func (w *writeCall) openWriter() error {
	var resp *kvdv1.OpenWriterResponse
	var from *conn.Remote
	err := w.cluster.CallLeader(w.cluster.Context(), w.op, w.sh, func(ctx context.Context, r *conn.Remote) (err error) {
		resp, err = r.KV.OpenWriter(ctx, &kvdv1.OpenWriterRequest{Shard: w.sh.ID})
		from = r
		return err
	})
	if err != nil {
		return err
	}
	if err := w.seq.check(from); err != nil {
		return fmt.Errorf("%s: %w", w.op, err)
	}
	if resp.GetWriterId() == 0 {
		return fmt.Errorf("%s: %w: the leader of shard %d returned no writer ID", w.op, kvd.ErrIncompatible, w.sh.ID)
	}
	w.seq.Register(resp.GetWriterId(), resp.GetOpenedAt())
	return nil
}
