package tcp

import (
	"errors"
	"fmt"
	"net"
	"os"
	"runtime"
	"slices"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// inputSize is the per-connection request buffer size. It must hold the largest frame.
	inputSize = 32 << 10
	// outputSize is the response buffer size, large enough for 64 concurrent READs of 1 KiB.
	outputSize = 128 << 10
	// minSegment is the smallest piece into which a READ is split. If the output buffer has less
	// free space, the READ waits until the buffer is flushed.
	minSegment = 16 << 10
	// Segments of minDirect to maxDirect bytes are written to the socket straight from exposed
	// memory, without a copy.
	minDirect, maxDirect = 48 << 10, 1 << 20
	// directStep is the size of such a segment if the socket has no room for a larger one. It limits
	// what must be copied because the socket has not accepted it.
	directStep = 256 << 10
)

// session executes one connection's requests on one goroutine, with bounded buffers. A client that
// stops reading blocks only its own session.
type session struct {
	ep  *endpoint
	nc  net.Conn
	vec *vectorIO // nil with TLS
	mem layout.Memory

	in   []byte // in[r:w] holds received requests that are not yet executed
	r, w int
	out  []byte // unsent responses; at most outputSize plus one query response or segment

	// req is the current request frame and points into the input buffer. The size field is its
	// length, or 0 between frames.
	req  request
	size int
	next int    // index of the current READ
	done uint64 // bytes of the current READ copied so far

	sent int       // bytes written by the current execute call; limits how long it holds locks
	now  timestamp // when execute was last called

	reads, queries uint64 // counts not yet added to the target's statistics
}

func newSession(ep *endpoint, nc net.Conn) *session {
	s := &session{ep: ep, nc: nc, vec: newVectorIO(nc), in: make([]byte, inputSize)}
	s.mem = func(id uint32, offset, length uint64) []byte {
		// Lookups load 8-byte words atomically, so reject unaligned offsets.
		if offset%8 != 0 {
			return nil
		}
		return ep.d.spanRLocked(rdma.RegionID(id), offset, length)
	}
	return s
}

// run serves requests until the connection ends. After ErrRevoked or errProtocol, the caller must
// send the pending responses in s.out and then a kindBye frame to end the connection.
func (s *session) run() error {
	if s.vec != nil {
		return s.runPlain()
	}
	for {
		n, readErr := s.nc.Read(s.in[s.w:])
		if err := s.respond(n); err != nil {
			return err
		}
		if readErr != nil {
			return readError(readErr)
		}
	}
}

// runPlain is like run for a plain socket, and takes one read for a request instead of two.
//
// An ordinary Read waits only after it has found the socket empty. A read that does not fill the buffer
// has emptied the socket too, so runPlain waits at once. It could then miss the end of the stream, if
// that arrived together with the data, but a closed socket answers the response with a reset. A partial
// request has no response, so it is followed by another read. A peer that only shuts down its sending
// side, as a proxy may, sends no reset. Its session can last until Endpoint.Close or a keepalive ends it.
func (s *session) runPlain() error {
	var err error
	waitErr := s.vec.whenReadable(func(fd uintptr) (done bool) {
		for {
			free := s.in[s.w:]
			var n int
			n, err = readNonblocking(fd, free)
			if err == nil {
				err = s.respond(n)
			}
			if err != nil {
				return err != syscall.EAGAIN
			}
			if n < len(free) && s.r == s.w {
				return false
			}
		}
	})
	if waitErr != nil {
		return readError(waitErr)
	}
	return err
}

// readError explains why a session could not read its socket.
func readError(err error) error {
	if errors.Is(err, os.ErrDeadlineExceeded) {
		// Only Endpoint.Close sets a deadline, so a timeout means that access was revoked.
		return fmt.Errorf("%w: tcp: server closed the endpoint", rdma.ErrRevoked)
	}
	return err
}

// respond takes n more bytes of input, and answers all requests that are complete.
func (s *session) respond(n int) error {
	s.w += n
	for more := n > 0; more; {
		var err error
		more, err = s.execute()
		s.account()
		if err != nil {
			return err
		}
		if err := s.flush(); err != nil {
			return err
		}
	}
	s.compact()
	return nil
}

func (s *session) write(p []byte) (n int, err error) {
	if s.vec != nil {
		n = s.vec.tryWrite(p, nil)
		if n == len(p) {
			return n, nil
		}
	}
	rest, err := s.nc.Write(p[n:])
	return n + rest, err
}

// compact ensures that the input buffer has space for a full frame.
func (s *session) compact() {
	if s.r == s.w {
		s.r, s.w = 0, 0
	} else if len(s.in)-s.r < maxRequestBytes {
		s.w = copy(s.in, s.in[s.r:s.w])
		s.r = 0
	}
}

// account adds the session's counters to the target's statistics.
func (s *session) account() {
	t := s.ep.d.t
	if s.reads > 0 {
		t.reads.Add(s.reads)
	}
	if s.queries > 0 {
		t.queries.Add(s.queries)
	}
	s.reads, s.queries = 0, 0
}

func (s *session) flush() error {
	if len(s.out) == 0 {
		return nil
	}
	n, err := s.write(s.out)
	s.ep.d.t.bytes.Add(uint64(n))
	if cap(s.out) > 4*outputSize {
		s.out = nil // release an oversized buffer
	}
	s.out = s.out[:0]
	return err
}

// execute processes buffered requests. It returns true if it stopped because the output buffer is
// full.
func (s *session) execute() (more bool, err error) {
	ep := s.ep
	ep.exec.Lock()
	defer ep.exec.Unlock()
	if ep.exec.revoked {
		return false, fmt.Errorf("%w: tcp: server closed the endpoint", rdma.ErrRevoked)
	}
	ep.d.memory.RLock()
	defer ep.d.memory.RUnlock()
	s.sent = 0
	s.now = toTimestamp(time.Now())
	for {
		if s.size == 0 {
			s.req, s.size, err = parseRequest(s.in[s.r:s.w])
			if err != nil || s.size == 0 {
				return false, err
			}
			s.next, s.done = 0, 0
		}
		if len(s.out) >= outputSize {
			return true, nil
		}
		finished := false
		if s.req.kind == kindQuery {
			s.serveQuery()
			finished = true
		} else {
			finished = s.serveReads()
		}
		if !finished {
			return true, nil
		}
		s.r += s.size
		s.size = 0
	}
}

// serveReads executes the remaining READs of the current request frame. It returns false if the
// output buffer is full.
func (s *session) serveReads() bool {
	for s.next < s.req.count {
		id, offset, length := s.req.readAt(s.next)
		src := s.ep.d.spanRLocked(id, offset, length)
		switch {
		case length > uint64(s.ep.d.t.p.MaxReadBytes):
			s.fail(codeExhausted)
			return true
		case src == nil || length == 0:
			// src is also nil if the region was deregistered partway through a long READ.
			s.fail(codeAccess)
			return true
		}
		for {
			left := length - s.done
			space := uint64(max(0, outputSize-len(s.out)))
			if (left > space && space < minSegment) || s.sent >= directStep {
				return false
			}
			n := min(left, space)
			// Zero-copy sends are limited to amd64. With weaker memory ordering, a later READ could
			// load its data before the kernel has loaded the data of this READ.
			if runtime.GOARCH == "amd64" && s.vec != nil && left >= minDirect && !needsChecksum(id) {
				n = s.directLength(left)
				s.sendSegment(src[s.done:s.done+n], n == left, s.fileAt(id, offset+s.done))
			} else {
				s.segment(src[s.done:s.done+n], n == left, needsChecksum(id))
			}
			if n == left {
				break
			}
			s.done += n
		}
		s.next++
		s.done = 0
		s.reads++
	}
	return true
}

// directLength returns the length of the next segment of a READ that has left bytes to go. Large segments
// take less CPU time on both sides.
func (s *session) directLength(left uint64) uint64 {
	if left <= directStep {
		return left
	}
	room := (s.vec.room() - len(s.out)) / directStep * directStep
	return min(left, uint64(max(room, directStep)), maxDirect)
}

// A fileOffset is a position in an open file. If fd is negative, there is no file.
type fileOffset struct {
	fd     int
	offset uint64
}

// fileAt returns the file whose pages may be sent in place of a region's bytes. A socket reads such
// pages when it transmits them, so a request that depends on the order of its READs gets no file.
func (s *session) fileAt(id rdma.RegionID, offset uint64) fileOffset {
	if s.req.flags&flagUnordered == 0 {
		return fileOffset{fd: -1}
	}
	return fileOffset{s.ep.d.memory.regions[id].fd, offset}
}

// sendSegment sends the pending output and a data frame without copying src first. It never blocks:
// what the socket does not accept is copied to the output. Unless there is a file that holds src, src
// is therefore fully read before the next READ.
func (s *session) sendSegment(src []byte, last bool, file fileOffset) {
	h := response{kind: kindData, index: uint16(s.next), seq: s.req.seq, length: uint32(len(src)), sum: uint32(s.now)}
	if last {
		h.code = codeLast
	}
	s.out = append(s.out, make([]byte, responseHeaderSize)...)
	h.put(s.out[len(s.out)-responseHeaderSize:])
	var n int
	if file.fd >= 0 {
		n = s.vec.trySendFile(s.out, file, len(src))
	} else {
		n = s.vec.tryWrite(s.out, src)
	}
	s.sent += n
	s.ep.d.t.bytes.Add(uint64(n))

	fromOut := min(n, len(s.out))
	at := copy(s.out, s.out[fromOut:])
	rest := src[n-fromOut:]
	s.out = slices.Grow(s.out[:at], len(rest))[:at+len(rest)]
	rdma.CopyExposed(s.out[at:], rest)
}

// segment appends a data frame. It copies src instead of passing it to the kernel, because the
// memory may be freed while a write is blocked and the kernel does not copy words atomically.
func (s *session) segment(src []byte, last, checksummed bool) {
	at := len(s.out)
	s.out = slices.Grow(s.out, responseHeaderSize+len(src))[:at+responseHeaderSize+len(src)]
	h := response{kind: kindData, index: uint16(s.next), seq: s.req.seq, sum: uint32(s.now)}
	if last {
		h.code = codeLast
	}
	if payload := s.out[at+responseHeaderSize:]; checksummed && len(src) > 0 {
		// One READ may span many control records. Nothing would reveal a torn word in them.
		rdma.CopyWords(payload, src)
	} else {
		rdma.CopyExposed(payload, src)
	}
	h.finish(s.out[at:], checksummed) // checksum the copy, since src may change
}

// serveQuery appends the query's response to the output, or an error frame if the response exceeds
// the client's buffer.
func (s *session) serveQuery() {
	query, limit := s.req.query()
	at := len(s.out)
	s.out = append(s.out, make([]byte, responseHeaderSize)...)
	s.out = layout.AnswerQuery(s.mem, query, s.out)
	length := uint64(len(s.out) - at - responseHeaderSize)
	s.queries++
	if length > limit {
		s.out = s.out[:at]
		s.fail(codeExhausted)
		return
	}
	response{kind: kindQueryResult, code: codeLast, seq: s.req.seq}.finish(s.out[at:], true)
}

// fail ends the request in progress with an error.
func (s *session) fail(code uint8) {
	at := len(s.out)
	s.out = append(s.out, make([]byte, responseHeaderSize)...)
	response{kind: kindError, code: code, index: uint16(s.next), seq: s.req.seq}.finish(s.out[at:], false)
}
