package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// Sequencer numbers a client's writes to one shard. The shard keeps the result of each write until
// it is acknowledged, so a retry is never applied twice. The zero value is ready to use, and it is
// safe for concurrent use.
type writer struct {
	mu struct {
		sync.Mutex
		id   uint64 // writer ID, or zero if unregistered
		next uint64
		// open holds the unreleased sequence numbers in ascending order. All are below next.
		open []uint64
	}
}

// Ticket identifies one write across retries.
type ticket struct {
	writer, sequence uint64
}

// Next returns a ticket for a new write. ok is false if no writer is registered.
func (w *writer) take() (t ticket, ok bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.mu.id == 0 {
		return ticket{}, false
	}
	t = ticket{w.mu.id, w.mu.next}
	w.mu.next++
	w.mu.open = append(w.mu.open, t.sequence)
	return t, true
}

// Stamp returns the stamp for one attempt. It acknowledges all writes before the oldest unreleased
// ticket.
func (w *writer) stamp(t ticket) *kvdv1.WriterStamp {
	w.mu.Lock()
	defer w.mu.Unlock()
	s := &kvdv1.WriterStamp{WriterId: t.writer, Sequence: t.sequence, AckedBelow: t.sequence}
	if t.writer == w.mu.id && len(w.mu.open) > 0 {
		s.AckedBelow = w.mu.open[0]
	}
	return s
}

// Release records that the ticket's write will not be retried.
func (w *writer) settle(t ticket) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if t.writer != w.mu.id {
		return
	}
	if i, ok := slices.BinarySearch(w.mu.open, t.sequence); ok {
		w.mu.open = slices.Delete(w.mu.open, i, i+1)
	}
}

// Expire clears the registration if it still has the given writer ID.
func (w *writer) expire(id uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.mu.id == id {
		w.mu.id = 0
	}
}

// Register sets the writer ID unless one is already registered.
func (w *writer) register(id uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.mu.id == 0 {
		w.mu.id, w.mu.next = id, 1
		w.mu.open = w.mu.open[:0]
	}
}

// nextTicket returns a ticket for a new write, first registering a writer if necessary.
func (c *Client) nextTicket(ctx context.Context, sh *shard, op string) (ticket, error) {
	for {
		if t, ok := sh.writer.take(); ok {
			return t, nil
		}
		result := c.inflight.DoChan(fmt.Sprintf("writer %d", sh.id), func() (any, error) {
			done := make(chan error, 1)
			if !c.tasks.spawn(func() { done <- c.openWriter(sh, op) }) {
				return nil, ErrClosed
			}
			return nil, <-done
		})
		select {
		case <-ctx.Done():
			return ticket{}, c.abortError(ctx, op, fmt.Sprintf("registering a writer in shard %d", sh.id), nil)
		case r := <-result:
			// If the shared registration timed out before this caller's deadline, try again.
			end, bounded := ctx.Deadline()
			late := errors.Is(r.Err, context.DeadlineExceeded) && (!bounded || time.Until(end) > 0)
			if r.Err != nil && !late {
				return ticket{}, r.Err
			}
		}
	}
}

// openWriter registers a writer. All waiting writes share the call, so it has its own deadline.
// Retrying is harmless because an unused writer expires.
func (c *Client) openWriter(sh *shard, op string) error {
	ctx, cancel := context.WithTimeout(c.ctx, c.cfg.CallTimeout)
	defer cancel()
	call := leaderCall{c: c, sh: sh, op: op}
	return call.run(ctx, func(ctx context.Context, _ *node, r *remote) error {
		resp, err := r.kv.OpenWriter(ctx, &kvdv1.OpenWriterRequest{Shard: sh.id})
		if err != nil {
			return askAgainIfUnknown(rpcFailed(r.addr, err))
		}
		if resp.GetWriterId() == 0 {
			return fmt.Errorf("%w: node at %s returned no writer ID", ErrIncompatible, r.addr)
		}
		sh.writer.register(resp.GetWriterId())
		return nil
	})
}

// askAgainIfUnknown makes an unknown outcome one that is tried again, for what does no harm
// when it is done twice: a writer too many only waits to expire.
func askAgainIfUnknown(err error) error {
	if reasonOf(err) == kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN {
		return fmt.Errorf("%w: %v", ErrUnavailable, err)
	}
	return err
}
