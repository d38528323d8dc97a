package tcp

import (
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/internal/base/connpool"
	"github.com/kvd-io/kvd/rdma"
)

const (
	// keepBuffer is the capacity of the largest send buffer that is kept for reuse.
	keepBuffer = 256 << 10
	// maxFlushRounds limits how many writes a caller makes before the background writer takes over.
	maxFlushRounds = 4
	// brokenGrace is how long the client keeps reading responses after a write fails.
	brokenGrace = time.Second
)

// entry is a request frame that awaits its response.
type entry struct {
	w        *work
	seq      uint32
	reads    []rdma.Read
	ticket   ticket
	executed timestamp // when the target began to execute the frame; set by the receiver
	query    bool
	last     bool // the last frame of the batch
	canceled bool // the frame stands in for the rest of the batch
}

// sender coalesces requests. One caller at a time, the flusher, writes to the socket. The others
// append to the buffer and return.
type sender struct {
	c   *conn
	raw syscall.RawConn
	tls *tlsConn // nil for plaintext

	auxiliaries *connpool.Pool[*conn] // nil if the connection cannot open any
	stripes     sync.WaitGroup

	mu struct {
		sync.Mutex
		stopped  error
		seq      uint32
		buf      []byte  // encoded requests not yet written to the socket
		entries  []entry // requests not yet handed to the receiver, in send order
		flushing bool    // a goroutine is responsible for writing buf

		window       window
		requestDelay oneWayDelay
		held         []*work   // bulk batches that lack their last frame, oldest first
		frames       int       // of bulk batches, in flight on the primary
		stripes      int       // in flight
		backlogSince time.Time // since when bulk READs have been outstanding
		stripeUntil  time.Time
	}

	// expected counts callers that were woken by the last socket read and have not yet posted
	// another batch.
	expected atomic.Int32

	// The following fields are owned by the goroutine that is currently writing to the socket.
	spare []byte
	rest  []byte // unsent bytes handed to the background writer; already encrypted if using TLS
	kick  chan struct{}

	// These fields pass the arguments and results of the write in sender.try. Capturing them in a
	// closure instead would allocate on every write.
	tryFunc func(fd uintptr) bool
	tryBuf  []byte
	tryN    int
	tryErr  error
}

func (s *sender) init(c *conn, raw syscall.RawConn) {
	s.c, s.raw = c, raw
	s.tls, _ = c.nc.(*tlsConn)
	s.kick = make(chan struct{}, 1)
	s.tryFunc = s.tryWrite
	s.mu.window.limit = initialWindow
}

// queue encodes a request: a server-side lookup if the query argument is not nil, and a batch of
// READs otherwise. If it returns true, the caller is now responsible for writing to the socket and
// must call flush.
func (s *sender) queue(w *work, query []byte) (flusher bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.stopped != nil {
		return false, s.mu.stopped
	}
	reads := w.b.Reads
	if query != nil {
		limit := uint32(min(uint64(len(reads[0].Dst)), 1<<32-1))
		s.mu.buf = appendQuery(s.mu.buf, s.mu.seq, limit, query)
		s.mu.entries = append(s.mu.entries, entry{w: w, seq: s.mu.seq, reads: reads[:1], query: true, last: true})
		s.mu.seq++
		return false, nil
	}
	w.flags = flagUnordered
	size := 0
	for i := range reads {
		size += len(reads[i].Dst)
		if reads[i].Fence {
			w.flags = 0
		}
	}
	// The batch of an auxiliary connection has already passed the window of its primary.
	if size > bulkBytes && !s.c.auxiliary {
		s.holdLocked(w)
		return s.claimFlushLocked(), nil
	}
	for len(reads) > 0 {
		n := min(len(reads), maxFrameReads)
		s.frameLocked(entry{w: w, reads: reads[:n], last: n == len(reads)})
		reads = reads[n:]
	}
	return s.claimFlushLocked(), nil
}

// frameLocked encodes the READs of e as the next frame.
func (s *sender) frameLocked(e entry) {
	e.seq = s.mu.seq
	s.mu.seq++
	s.mu.buf = appendReads(s.mu.buf, e.seq, e.w.flags, e.reads)
	s.mu.entries = append(s.mu.entries, e)
}

func (s *sender) claimFlush() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.claimFlushLocked()
}

// claimFlushLocked reports whether the caller has become responsible for writing to the socket.
func (s *sender) claimFlushLocked() bool {
	if s.mu.flushing || len(s.mu.buf) == 0 {
		return false
	}
	s.mu.flushing = true
	return true
}

// morePostsExpected reports whether other recently woken callers are likely to post. This heuristic
// only affects write coalescing.
func (s *sender) morePostsExpected() bool {
	return s.expected.Load() > 0 && s.expected.Add(-1) >= 0
}

// entriesInto returns the newly queued requests. The sender reuses the slice passed in as its new
// queue, which avoids an allocation.
func (s *sender) entriesInto(empty []entry) []entry {
	s.mu.Lock()
	defer s.mu.Unlock()
	filled := s.mu.entries
	s.mu.entries = empty[:0]
	return filled
}

// stop makes every later post fail with err, and returns the requests, sent or not, that the
// receiver has not yet taken. No stripe writes to their buffers afterwards.
func (s *sender) stop(err error) []entry {
	s.mu.Lock()
	s.mu.stopped = err
	s.mu.Unlock()
	if s.auxiliaries != nil {
		s.auxiliaries.Close()
		s.stripes.Wait()
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	rest := s.mu.entries
	for _, w := range s.mu.held {
		w.unsent = nil
		rest = append(rest, entry{w: w, last: true})
	}
	s.mu.held = nil
	s.mu.entries = nil
	s.mu.buf = nil
	return rest
}

// takeLocked returns the queued bytes and switches to the spare buffer. If nothing is queued, it
// returns nil, and the caller is no longer responsible for writing to the socket.
func (s *sender) takeLocked() []byte {
	if len(s.mu.buf) == 0 {
		s.mu.flushing = false
		return nil
	}
	full := s.mu.buf
	if cap(s.spare) > keepBuffer {
		s.spare = nil
	}
	s.mu.buf, s.spare = s.spare[:0], full
	return full
}

func (s *sender) take() []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.takeLocked()
}

// next returns the queued bytes to write, encrypted if the connection uses TLS.
func (s *sender) next() ([]byte, error) {
	buf := s.take()
	if buf == nil || s.tls == nil {
		return buf, nil
	}
	return s.tls.encrypt(buf)
}

// flush writes without blocking and leaves any remainder to the background writer. Blocking would
// hang Post if the target is paused or is itself blocked on unread responses.
func (s *sender) flush() {
	for range maxFlushRounds {
		buf, err := s.next()
		if buf == nil && err == nil {
			return
		}
		n := 0
		if err == nil {
			n, err = s.try(buf)
		}
		if err != nil {
			s.writeFailed(err)
			return
		}
		if n < len(buf) {
			s.rest = buf[n:]
			s.kick <- struct{}{}
			return
		}
	}
	// Let the background writer send the remaining requests.
	s.rest = nil
	s.kick <- struct{}{}
}

// try writes as much of buf as possible without blocking.
func (s *sender) try(buf []byte) (int, error) {
	s.tryBuf = buf
	s.tryN = 0
	s.tryErr = nil
	if err := s.raw.Write(s.tryFunc); err != nil {
		return 0, err
	}
	s.tryBuf = nil
	return s.tryN, s.tryErr
}

func (s *sender) tryWrite(fd uintptr) bool {
	for s.tryN < len(s.tryBuf) {
		n, err := writeNonblocking(fd, s.tryBuf[s.tryN:])
		switch err {
		case nil:
			s.tryN += n
		case syscall.EINTR:
		case syscall.EAGAIN:
			return true
		default:
			s.tryErr = err
			return true
		}
	}
	return true
}

// writeFailed starts closing the connection, but first lets the reader drain pending responses.
func (s *sender) writeFailed(err error) {
	c := s.c
	c.mustEnd.Store(true)
	c.kick()
	time.AfterFunc(brokenGrace, func() { c.abandon(connLost(c, err)) })
}

// writeInBackground performs the writes that would block a caller.
func (c *conn) writeInBackground() {
	s := &c.send
	for {
		select {
		case <-c.done:
			return
		case <-s.kick:
		}
		buf := s.rest
		s.rest = nil
		var err error
		if len(buf) == 0 {
			buf, err = s.next()
		}
		for buf != nil && err == nil {
			if _, err = c.sock.Write(buf); err == nil {
				buf, err = s.next()
			}
		}
		if err != nil {
			s.writeFailed(err) // the flushing flag stays set, which prevents further writes
		}
	}
}

var (
	_ rdma.Querier  = (*conn)(nil)
	_ rdma.Canceler = (*conn)(nil)
)
