package tcp

import (
	"context"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/base/connpool"
	"github.com/kvd-io/kvd/internal/base/tcpinfo"
	"github.com/kvd-io/kvd/rdma"
)

// # Bulk batches
//
// The sender holds back a batch above bulkBytes, and requests it a part at a time as the window allows
// (window.go). Normally each part is a frame on the connection's own socket, the primary. But one socket
// cannot fill a link whose flows are limited. Once the connection has had a backlog for backlogTime, the
// parts therefore become stripes, each of which travels alone on an auxiliary connection (package connpool).
// The target treats that like any other connection of the same session. The primary goes on carrying one frame
// of a stripe's size at a time, so it is silent only if it has stalled.
//
// Stripes count against the same window as frames. If flows are limited, each arrives promptly, so the
// window grows, and with it the number of connections. If the link itself is full, stripes are late, and the
// window stays about as small as it would be for one socket.
//
// These invariants keep the guarantees of rdma.Conn:
//
//  1. The READs of a batch from its first fence or control record on take the primary, and none of them
//     is sent while the batch has stripes in flight. A fenced READ thus samples after all earlier ones.
//  2. A batch ends with a frame on the primary, if only for one byte. It is thus completed by the goroutine
//     that reads the primary, which its waiter may be, and it fails if the primary has been revoked.
//  3. A stripe that fails or stalls is repeated on the primary, once its connection is closed and can no
//     longer write to the buffers. Callers see only the errors of the primary.

const (
	// backlogTime is how long bulk READs must be outstanding without a break before they are striped. Shorter
	// transfers would gain less than opening connections costs, and may only be waiting for a CPU.
	backlogTime = 200 * time.Millisecond
	// stripingTime is how long striping continues after such a backlog, which it may itself have removed.
	stripingTime = time.Second
	// maxStripeSilence is how long an auxiliary connection may deliver nothing. It allows for one
	// retransmission timeout.
	maxStripeSilence = 500 * time.Millisecond
)

// bulkState is the progress of a held batch. It is guarded by sender.mu.
type bulkState struct {
	unsent   []rdma.Read // a copy of the READs that are yet to be requested
	ordered  int         // at most this many READs at the end of unsent must take the primary
	stripes  int         // in flight
	canceled bool
}

// holdLocked queues a bulk batch.
func (s *sender) holdLocked(w *work) {
	reads := w.b.Reads
	w.bulkState = bulkState{unsent: slices.Clone(reads)}
	for i, r := range reads {
		reads[i].N = len(r.Dst)
		if r.Fence || r.Region == rdma.ControlRegion {
			w.ordered = max(w.ordered, len(reads)-i)
		}
	}
	if len(s.mu.held) == 0 && s.mu.window.inFlight == 0 {
		s.mu.backlogSince = time.Now()
	}
	s.mu.held = append(s.mu.held, w)
	s.releaseLocked()
}

// releaseLocked requests as much of the held batches as the window has room for.
func (s *sender) releaseLocked() {
	if len(s.mu.held) == 0 {
		return
	}
	now := time.Now()
	if s.auxiliaries != nil && now.Sub(s.mu.backlogSince) >= backlogTime {
		s.mu.stripeUntil = now.Add(stripingTime)
	}
	striping := now.Before(s.mu.stripeUntil)
	for i := 0; i < len(s.mu.held) && s.mu.window.room() > 0; {
		w := s.mu.held[i]
		unordered := w.unordered() > 0
		switch {
		case unordered && s.mu.stripes > 0 && s.mu.frames == 0:
			reads, t := s.cutStripeLocked(w, now)
			s.bulkFrameLocked(w, reads, t)
		case unordered && striping:
			striping = s.startStripeLocked(w, now)
		case w.stripes > 0 || (unordered && s.mu.stripes > 0):
			i++ // The batch goes on when a stripe or frame ends.
		case unordered:
			s.mu.window.useOneSocket()
			s.nextFrameLocked(w, now)
		default:
			s.nextFrameLocked(w, now)
		}
	}
}

// unordered returns the number of READs at the start of w.unsent that any connection may carry.
func (w *work) unordered() int { return max(len(w.unsent)-w.ordered, 0) }

// nextFrameLocked requests the next part of a held batch on the primary.
func (s *sender) nextFrameLocked(w *work, now time.Time) {
	win := &s.mu.window
	count := min(len(w.unsent), maxFrameReads)
	size := totalBytes(w.unsent[:count])
	if size > win.room() {
		size = win.step()
	}
	var reads []rdma.Read
	reads, w.unsent = cut(w.unsent, count, size)
	s.bulkFrameLocked(w, reads, win.send(totalBytes(reads), now))
}

// bulkFrameLocked sends READs that have been cut from a held batch on the primary.
func (s *sender) bulkFrameLocked(w *work, reads []rdma.Read, t ticket) {
	last := len(w.unsent) == 0 && w.stripes == 0
	if last {
		s.removeHeldLocked(w)
	}
	s.mu.frames++
	s.frameLocked(entry{w: w, reads: reads, ticket: t, last: last})
}

// cutStripeLocked takes one socket's share of the window from a held batch.
func (s *sender) cutStripeLocked(w *work, now time.Time) (reads []rdma.Read, t ticket) {
	size := s.mu.window.stripe(s.auxiliaries.Size())
	reads, w.unsent = cut(w.unsent, min(w.unordered(), maxFrameReads), size)
	t = s.mu.window.send(totalBytes(reads), now)
	t.striped = true
	return reads, t
}

// startStripeLocked requests the next part of a held batch on an auxiliary connection, if one is idle.
func (s *sender) startStripeLocked(w *work, now time.Time) bool {
	aux, ok := s.auxiliaries.TryGet()
	if !ok {
		return false
	}
	reads, t := s.cutStripeLocked(w, now)
	w.stripes++
	s.mu.stripes++
	s.mu.window.sockets = max(s.mu.window.sockets, s.mu.stripes)
	s.stripes.Go(func() { s.runStripe(aux, w, reads, t) })
	return true
}

// runStripe executes some READs of a batch on aux, and then sends whatever has been waiting for them.
func (s *sender) runStripe(aux *conn, w *work, reads []rdma.Read, t ticket) {
	b := &rdma.Batch{Reads: reads}
	b.Reset()
	aux.start(b, nil)
	if !b.Wait(context.Background(), maxStripeSilence) {
		_ = aux.Close() // completes b
	}
	took, link := s.measure(t, aux)
	if aux.Err() == nil {
		s.auxiliaries.Put(aux)
	} else {
		s.auxiliaries.Discard(aux)
	}

	s.update(func() {
		w.stripes--
		s.mu.stripes--
		queued := s.mu.requestDelay.observe(t.sent, b.Work.(*work).executed)
		s.mu.window.receiveStripe(t, took, queued, link)
		if b.Err() != nil && !w.canceled {
			at := w.unordered()
			w.unsent = slices.Insert(w.unsent, at, reads...)
			w.ordered = len(w.unsent) - at
		}
		s.endIfEmptyLocked(w)
	})
}

// endIfEmptyLocked sends the last frame of a held batch that has nothing left to request or to wait for.
func (s *sender) endIfEmptyLocked(w *work) {
	if len(w.unsent) > 0 || w.stripes > 0 {
		return
	}
	read := w.b.Reads[0]
	read.Dst = make([]byte, 1)
	s.removeHeldLocked(w)
	s.frameLocked(entry{w: w, reads: []rdma.Read{read}, last: true, canceled: w.canceled})
}

func (s *sender) removeHeldLocked(w *work) {
	w.unsent = nil
	i := slices.Index(s.mu.held, w)
	s.mu.held = slices.Delete(s.mu.held, i, i+1)
}

// received returns a frame's bytes to the window.
func (s *sender) received(t ticket, executed timestamp) {
	took, link := s.measure(t, s.c)
	s.update(func() {
		s.mu.frames--
		queued := s.mu.requestDelay.observe(t.sent, executed)
		if t.striped {
			s.mu.window.receiveStripe(t, took, queued, link)
		} else {
			s.mu.window.receive(t, took, link)
		}
	})
}

// measure returns the arguments of window.receive for a frame or stripe that has just arrived over via.
func (s *sender) measure(t ticket, via *conn) (took time.Duration, link tcpinfo.Info) {
	took = time.Since(t.sent)
	if took > minStripeDelay {
		link.RTT = tcpinfo.Of(via.sock).RTT
		// An auxiliary connection was opened under load, and may never have seen the idle network.
		link.MinRTT = tcpinfo.Of(s.c.sock).MinRTT
	}
	return took, link
}

// cancel drops the unsent READs of a batch.
func (s *sender) cancel(b *rdma.Batch) {
	s.update(func() {
		i := slices.IndexFunc(s.mu.held, func(w *work) bool { return w.b == b && len(w.unsent) > 0 })
		if i < 0 {
			return
		}
		w := s.mu.held[i]
		w.unsent = nil
		w.canceled = true
		s.endIfEmptyLocked(w)
	})
}

// update calls change with s.mu held, unless the sender has stopped, and sends what can then be sent.
func (s *sender) update(change func()) {
	s.mu.Lock()
	if s.mu.stopped == nil {
		change()
		s.releaseLocked()
	}
	flusher := s.claimFlushLocked()
	s.mu.Unlock()
	if flusher {
		s.flush()
	}
}

// newAuxiliaries returns a pool whose connections are offered to the same domain as their primary.
func (in *initiator) newAuxiliaries(remote rdma.Remote) *connpool.Pool[*conn] {
	return connpool.New(connpool.Process, func(ctx context.Context) (*conn, error) {
		ctx, cancel := context.WithTimeout(ctx, in.timeout)
		defer cancel()
		d := &dial{in: in, auxiliary: true}
		answer, err := remote.Accept(ctx, d.Offer())
		if err != nil {
			return nil, err
		}
		c, err := d.Connect(ctx, answer)
		if err != nil {
			return nil, err
		}
		return c.(*conn), nil
	})
}

func totalBytes(reads []rdma.Read) (n int) {
	for i := range reads {
		n += len(reads[i].Dst)
	}
	return n
}

// cutAlign is the granularity at which a READ is cut, counted from its start. It keeps short READs and
// aligned words whole.
const cutAlign = 4096

// cut divides reads after about size bytes, or after count READs if that is sooner. It may change the
// element of reads with which rest begins.
func cut(reads []rdma.Read, count, size int) (head, rest []rdma.Read) {
	n := 0
	for ; n < count && size > 0; n++ {
		r := &reads[n]
		room := (size + cutAlign - 1) &^ (cutAlign - 1)
		if len(r.Dst) > room {
			head = append(reads[:n:n], rdma.Read{Region: r.Region, Offset: r.Offset, Dst: r.Dst[:room]})
			r.Offset += uint64(room)
			r.Dst = r.Dst[room:]
			return head, reads[n:]
		}
		size -= len(r.Dst)
	}
	return reads[:n:n], reads[n:]
}
