package tcp

import (
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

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
	w     *work
	seq   uint32
	from  int // index in w.b.Reads of the first READ in this frame
	count int // number of READs
	query bool
	last  bool // the last frame of the batch
}

// sender coalesces requests. One caller at a time, the flusher, writes to the socket. The others
// append to the buffer and return.
type sender struct {
	c   *conn
	raw syscall.RawConn
	tls *tlsConn // nil for plaintext

	mu struct {
		sync.Mutex
		stopped  error
		seq      uint32
		buf      []byte  // encoded requests not yet written to the socket
		entries  []entry // requests not yet handed to the receiver, in send order
		flushing bool    // a goroutine is responsible for writing buf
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
		s.mu.entries = append(s.mu.entries, entry{w: w, seq: s.mu.seq, count: 1, query: true, last: true})
		s.mu.seq++
	} else {
		var flags uint8
		if !slices.ContainsFunc(reads, func(r rdma.Read) bool { return r.Fence }) {
			flags = flagUnordered
		}
		for from := 0; from < len(reads); from += maxFrameReads {
			n := min(len(reads)-from, maxFrameReads)
			s.mu.buf = appendReads(s.mu.buf, s.mu.seq, flags, reads[from:from+n])
			s.mu.entries = append(s.mu.entries, entry{w: w, seq: s.mu.seq, from: from, count: n, last: from+n == len(reads)})
			s.mu.seq++
		}
	}
	flusher = !s.mu.flushing
	s.mu.flushing = true
	return flusher, nil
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
// receiver has not yet taken.
func (s *sender) stop(err error) []entry {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.stopped = err
	rest := s.mu.entries
	s.mu.entries, s.mu.buf = nil, nil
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
	return s.tls.seal(buf)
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

var _ rdma.Querier = (*conn)(nil)
