package client

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/client/internal/upload"
	"github.com/kvd-io/kvd/client/internal/writer"
	"github.com/kvd-io/kvd/storage/layout"
)

// largeValueBytes is the size above which every put is subject to congestion control.
const largeValueBytes = 256 << 10

// Put stores a value and returns its version. It returns [ErrConflict] if a precondition fails or
// an immutable key has a different value. After [ErrOutcomeUnknown] the write may have been
// applied; after [ErrUnavailable], [ErrExhausted] or [ErrInvalid] it was not.
//
// The value may have any size. To stream it, use [Client.Create].
func (c *Client) Put(ctx context.Context, key, value []byte, opts ...WriteOption) (version uint64, err error) {
	o, err := mergeWriteOptions(opts)
	if err == nil {
		err = c.cluster.CheckKey(key)
	}
	if err != nil {
		return 0, fmt.Errorf("put: %w", err)
	}
	if len(value) <= c.inlineLimit() {
		return c.put(ctx, key, value, false, o)
	}
	w := &Writer{c: c, ctx: ctx, key: bytes.Clone(key), opt: o}
	_, _ = w.Write(value) // Close returns any error
	err = w.Close()
	return w.info.Version, err
}

func (c *Client) newPut(key, value []byte, manifest bool, o WriteOption) *writeCall {
	req := &kvdv1.PutRequest{
		NamespaceId: c.cluster.Namespace().ID, Key: key, Value: value, Manifest: manifest,
		Precondition: o.precondition(), TtlMs: uint64((o.ttl + time.Millisecond - 1) / time.Millisecond),
		Attributes: o.attributes().Encode(), ModifiedUnixMs: unixMillis(o.modTime),
	}
	w := c.newWrite("put", key, o)
	w.frame.Op, w.stamp = &kvdv1.WriteFrame_Put{Put: req}, &req.Writer
	w.large = len(value) > largeValueBytes
	return w
}

// put writes either an inline value or, if the manifest parameter is true, the manifest of a large
// value whose chunks have been uploaded.
func (c *Client) put(ctx context.Context, key, value []byte, manifest bool, o WriteOption) (uint64, error) {
	w := c.newPut(key, value, manifest, o)
	if manifest || !o.bulk && !w.large {
		return w.run(ctx)
	}
	if !o.bulk { // a single Put's timeout includes its wait for the congestion window
		var cancel context.CancelFunc
		ctx, cancel = c.cluster.WithDeadline(ctx)
		defer cancel()
	}
	var version uint64
	err := c.bulk.Do(ctx, len(value), func() (err error) {
		version, err = w.run(ctx)
		return err
	})
	return version, err
}

// Delete removes a key and returns the version of the deletion. It returns [ErrNotFound] if the key
// does not exist, and otherwise the same errors as [Client.Put].
func (c *Client) Delete(ctx context.Context, key []byte, opts ...WriteOption) (version uint64, err error) {
	o, err := mergeWriteOptions(opts)
	switch {
	case err != nil:
	case o.ifAbsent:
		err = fmt.Errorf("%w: IfAbsent cannot be used with Delete", ErrInvalid)
	case o.ttl != 0:
		err = fmt.Errorf("%w: TTL cannot be used with Delete", ErrInvalid)
	case o.contentType != "" || o.metadata != nil || !o.modTime.IsZero():
		err = fmt.Errorf("%w: ContentType, Metadata and ModTime cannot be used with Delete", ErrInvalid)
	default:
		err = c.cluster.CheckKey(key)
	}
	if err != nil {
		return 0, fmt.Errorf("delete: %w", err)
	}
	req := &kvdv1.DeleteRequest{NamespaceId: c.cluster.Namespace().ID, Key: key, Precondition: o.precondition()}
	w := c.newWrite("delete", key, o)
	w.frame.Op, w.stamp = &kvdv1.WriteFrame_Delete{Delete: req}, &req.Writer
	return w.run(ctx)
}

func mergeWriteOptions(opts []WriteOption) (WriteOption, error) {
	var o WriteOption
	for _, p := range opts {
		o.ifAbsent = o.ifAbsent || p.ifAbsent
		o.ifVersion = max(o.ifVersion, p.ifVersion)
		o.bulk = o.bulk || p.bulk
		if p.ttl != 0 {
			o.ttl = p.ttl
		}
		o.contentType = cmp.Or(p.contentType, o.contentType)
		if p.metadata != nil {
			o.metadata = maps.Clone(p.metadata) // a Writer uses it after the call has returned
		}
		if !p.modTime.IsZero() {
			o.modTime = p.modTime
		}
	}
	switch {
	case o.ifAbsent && o.ifVersion != 0:
		return o, fmt.Errorf("%w: IfAbsent and IfVersion are mutually exclusive", ErrInvalid)
	case o.ttl < 0:
		return o, fmt.Errorf("%w: TTL %v must not be negative", ErrInvalid, o.ttl)
	}
	return o, o.checkAttributes()
}

func (o WriteOption) precondition() *kvdv1.Precondition {
	if !o.ifAbsent && o.ifVersion == 0 {
		return nil
	}
	return &kvdv1.Precondition{IfAbsent: o.ifAbsent, IfVersion: o.ifVersion}
}

// inlineLimit returns the size in bytes of the largest value that is not split into chunks.
func (c *Client) inlineLimit() int {
	return cmp.Or(c.cluster.Namespace().MaxValue, layout.ChunkSize)
}

// writeCall holds the state of one Put or Delete across all of its attempts.
type writeCall struct {
	c         *Client
	op        string
	sh        *session.Shard
	hash      layout.KeyHash
	opt       WriteOption
	frame     kvdv1.WriteFrame
	stamp     **kvdv1.WriterStamp // points to the frame's field for the writer ID and sequence number
	sent      int
	large     bool // the value exceeds largeValueBytes
	ambiguous bool // an earlier attempt may have been applied
	ticket    writer.Ticket
}

func (c *Client) newWrite(op string, key []byte, o WriteOption) *writeCall {
	w := &writeCall{c: c, op: op, opt: o}
	w.hash, w.sh = c.cluster.HashKey(key)
	return w
}

// run sends the write until its outcome is known or the deadline passes. Retries reuse the sequence
// number, so the write is applied at most once.
func (w *writeCall) run(ctx context.Context) (version uint64, err error) {
	ctx, cancel := w.c.cluster.WithDeadline(ctx)
	defer cancel()
	for {
		if w.ticket.WriterID == 0 {
			if w.ticket, err = w.c.nextTicket(ctx, w.sh, w.op); err != nil {
				return 0, w.finalError(err)
			}
		}
		resp, from, err := w.deliver(ctx)
		w.c.sequencers[w.sh.ID].Release(w.ticket)
		switch {
		case err != nil:
			return 0, w.finalError(err)
		case resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_WRITER_EXPIRED:
			w.c.sequencers[w.sh.ID].Expire(w.ticket.WriterID)
			if w.ambiguous {
				// An earlier attempt may have been applied, and the shard can no longer deduplicate
				// it.
				return 0, w.finalError(fmt.Errorf("%s: cannot retry safely because the client's writer ID expired", w.op))
			}
			w.ticket = writer.Ticket{}
			continue
		}
		return w.outcome(resp, from)
	}
}

// deliver sends the write with its current writer ID and sequence number until the leader responds.
func (w *writeCall) deliver(ctx context.Context) (resp *kvdv1.WriteResponse, from *session.Node, err error) {
	call := session.LeaderCall{Cluster: w.c.cluster, Shard: w.sh, Op: w.op}
	if w.large {
		// Use a longer timeout and backoff for large values. A node must receive the whole value
		// before it can reject it, so early retries would make an overload worse.
		call.Timeouts = 1
		call.Overload = w.c.cluster.Config().NewBackoff(uint64(w.sh.ID), w.c.cfg.RetryMax, 8*w.c.cfg.RetryMax, 0.5)
	}
	err = call.Run(ctx, func(ctx context.Context, n *session.Node, r *conn.Remote) error {
		*w.stamp = w.c.sequencers[w.sh.ID].Stamp(w.ticket)
		if w.sent++; w.sent > 1 {
			w.c.count.writeRetries.Add(1)
		}
		var err error
		if resp, err = w.c.writes.Write(ctx, r, &w.frame); err == nil {
			from = n
			return nil
		}
		if !conn.MayHaveApplied(err) {
			return err
		}
		w.markAmbiguous()
		// A retry is safe, because the shard deduplicates writes by writer ID and sequence number.
		return fmt.Errorf("%w: %v", ErrUnavailable, err)
	})
	return resp, from, err
}

// markAmbiguous records that an attempt may have been applied.
func (w *writeCall) markAmbiguous() {
	w.ambiguous = true
	w.c.count.ambiguousAttempts.Add(1)
}

// finalError converts err to ErrOutcomeUnknown if any attempt may have been applied.
func (w *writeCall) finalError(err error) error {
	if !w.ambiguous {
		return err
	}
	w.c.count.unknownOutcomes.Add(1)
	if errors.Is(err, ErrOutcomeUnknown) {
		return err
	}
	if errors.Is(err, context.Canceled) {
		return fmt.Errorf("%s: %w: %w", w.op, ErrOutcomeUnknown, context.Canceled)
	}
	return fmt.Errorf("%s: %w (%v)", w.op, ErrOutcomeUnknown, err)
}

// outcome converts the response to a result. It also updates the location cache and the minimum
// applied index for Session reads.
func (w *writeCall) outcome(resp *kvdv1.WriteResponse, from *session.Node) (uint64, error) {
	w.sh.Observe(max(resp.GetApplied(), resp.GetVersion()))
	switch resp.GetOutcome() {
	case kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED:
		w.c.count.writes.Add(1)
		w.c.cacheLocation(w.sh, w.hash, from, resp.GetLocation(), resp.GetVersion())
		return resp.GetVersion(), nil
	case kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT:
		return 0, fmt.Errorf("%s: %w", w.op, &ConflictError{
			Current: resp.GetVersion(), Immutable: w.c.cluster.Namespace().Immutable && w.opt.precondition() == nil,
		})
	case kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_FOUND:
		return 0, fmt.Errorf("%s: %w", w.op, ErrNotFound)
	case kvdv1.WriteOutcome_WRITE_OUTCOME_UPLOAD_CLOSED:
		return 0, fmt.Errorf("%s: %w", w.op, upload.ErrExpired)
	default:
		return 0, fmt.Errorf("%s: %w: unrecognized write outcome %v", w.op, ErrIncompatible, resp.GetOutcome())
	}
}

// nextTicket returns the writer ID and sequence number for a new write. If the Client has no writer
// ID in the shard, it registers one first.
func (c *Client) nextTicket(ctx context.Context, sh *session.Shard, op string) (writer.Ticket, error) {
	for {
		if t, ok := c.sequencers[sh.ID].Next(); ok {
			return t, nil
		}
		result := c.registering.DoChan(fmt.Sprintf("writer %d", sh.ID), func() (any, error) {
			done := make(chan error, 1)
			if !c.cluster.Go(func() { done <- c.openWriter(sh, op) }) {
				return nil, ErrClosed
			}
			return nil, <-done
		})
		select {
		case <-ctx.Done():
			return writer.Ticket{}, c.cluster.AbortError(ctx, op, fmt.Sprintf("registering a writer in shard %d", sh.ID), nil)
		case r := <-result:
			// Concurrent writes share one registration, which has its own deadline. If it timed out
			// but this caller has time left, try again.
			end, bounded := ctx.Deadline()
			late := errors.Is(r.Err, context.DeadlineExceeded) && (!bounded || time.Until(end) > 0)
			if r.Err != nil && !late {
				return writer.Ticket{}, r.Err
			}
		}
	}
}

// openWriter registers a writer ID, which the shard uses to deduplicate retries. All waiting writes
// share this one RPC, so it does not use any single caller's deadline. Retrying is harmless because
// an unused writer ID expires.
func (c *Client) openWriter(sh *session.Shard, op string) error {
	ctx, cancel := context.WithTimeout(c.cluster.Context(), c.cfg.CallTimeout)
	defer cancel()
	call := session.LeaderCall{Cluster: c.cluster, Shard: sh, Op: op}
	return call.Run(ctx, func(ctx context.Context, _ *session.Node, r *conn.Remote) error {
		resp, err := r.KV.OpenWriter(ctx, &kvdv1.OpenWriterRequest{Shard: sh.ID})
		if err != nil {
			return conn.Idempotent(conn.FromRPC(r.Addr, err))
		}
		if resp.GetWriterId() == 0 {
			return fmt.Errorf("%w: node at %s returned no writer ID", ErrIncompatible, r.Addr)
		}
		c.sequencers[sh.ID].Register(resp.GetWriterId())
		return nil
	})
}
