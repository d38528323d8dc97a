package tcp

import (
	"context"
	"fmt"

	"github.com/kvd-io/kvd/rdma"
)

const (
	// receiveSize is the size of the receive buffer, large enough for 64 concurrent READs of 1 KiB.
	receiveSize = 128 << 10
	// directSize is the threshold for bypassing the receive buffer. If at least this many payload
	// bytes remain, they are read from the socket directly into Dst.
	directSize = 8 << 10
	// lookahead is the most bytes to read into the receive buffer when a large payload comes next,
	// so that the payload can go directly to its destination. It is enough for the frame headers
	// and a short READ.
	lookahead = 256
)

// receiver parses the response stream. Only the goroutine that currently reads the socket may use
// it (see role), and it keeps its position when another goroutine takes over. Responses arrive in
// request order, so each frame must match the head of the queue.
type receiver struct {
	c    *conn
	vec  *vectorIO // nil with TLS
	buf  []byte    // buf[r:w] holds received bytes that are not yet parsed
	r, w int

	queue []entry // queue[head:] holds unanswered requests; newer ones may be in the sender
	head  int

	index       int    // index of the current READ in its request frame
	off         int    // bytes of the current READ received so far
	seg         []byte // part of Dst covered by the current response frame
	dst         []byte // unfilled remainder of seg
	checksummed bool   // whether the segment has a checksum to verify
	sum         uint32
	final       bool // whether the current response frame is the last one of its READ

	finished []*work // fully received batches whose callers have not been notified yet
}

func (r *receiver) init(c *conn) {
	r.c, r.vec = c, newVectorIO(c.nc)
	r.buf = make([]byte, receiveSize)
}

// fill calls the given read function once, parses the data and appends fully received batches to
// r.finished.
func (r *receiver) fill(read func([]byte) (int, error)) error {
	if r.vec != nil && r.r == r.w && r.expectsLarge() {
		return r.fillDirect()
	}
	if len(r.dst) >= directSize {
		n, err := read(r.dst)
		if perr := r.advance(n); perr != nil {
			return perr
		}
		return err
	}
	if r.r > 0 {
		r.w = copy(r.buf, r.buf[r.r:r.w])
		r.r = 0
	}
	n, err := read(r.buf[r.w:])
	r.w += n
	if perr := r.parse(); perr != nil {
		return perr
	}
	return err
}

func (r *receiver) read(p []byte) (int, error) {
	if r.vec != nil {
		return r.vec.read(p, nil)
	}
	return r.c.nc.Read(p)
}

// expectsLarge reports whether the current READ or the one after it is at least minDirect bytes
// long.
func (r *receiver) expectsLarge() bool {
	e := r.front()
	if e == nil || e.query {
		return false
	}
	reads := e.reads[r.index:]
	return len(reads[0].Dst) >= minDirect || (len(reads) > 1 && len(reads[1].Dst) >= minDirect)
}

// fillDirect reads the rest of the current segment straight into its destination. It buffers only a
// few of the following bytes (see lookahead), so that the next large payload can bypass the buffer
// too.
func (r *receiver) fillDirect() error {
	n, err := r.vec.read(r.dst, r.buf[:lookahead])
	direct := min(n, len(r.dst))
	r.r, r.w = 0, n-direct
	if direct > 0 {
		err = r.advance(direct)
	}
	if err != nil {
		return err
	}
	return r.parse()
}

// parse consumes all complete headers and any available payload.
func (r *receiver) parse() error {
	for {
		if len(r.dst) > 0 {
			if r.r == r.w {
				return nil
			}
			n := copy(r.dst, r.buf[r.r:r.w])
			r.r += n
			if err := r.advance(n); err != nil {
				return err
			}
			continue
		}
		if r.w-r.r < responseHeaderSize {
			return nil
		}
		h, err := parseResponse(r.buf[r.r:r.w])
		if err != nil {
			return err
		}
		r.r += responseHeaderSize
		if err := r.begin(h); err != nil {
			return err
		}
	}
}

// advance records n received bytes. At the end of a segment it verifies the checksum, if any,
// before the READ can complete.
func (r *receiver) advance(n int) error {
	r.dst = r.dst[n:]
	r.off += n
	if len(r.dst) > 0 {
		return nil
	}
	if r.checksummed {
		if got := checksum(r.seg); got != r.sum {
			return fmt.Errorf("%w: checksum of %d-byte payload is %#x, want %#x", errProtocol, len(r.seg), got, r.sum)
		}
	}
	r.seg = nil
	if r.final {
		r.readDone()
	}
	return nil
}

// front returns the oldest pending request, or nil.
func (r *receiver) front() *entry {
	if r.head == len(r.queue) {
		clear(r.queue) // drop references to completed batches
		r.queue = r.c.send.entriesInto(r.queue)
		r.head = 0
		if len(r.queue) == 0 {
			return nil
		}
	}
	return &r.queue[r.head]
}

// begin checks a response header against the pending request and prepares for its payload.
func (r *receiver) begin(h response) error {
	if h.kind == kindBye {
		if h.code == codeRevoked {
			return fmt.Errorf("%w: tcp: the target ended the connection", rdma.ErrRevoked)
		}
		return fmt.Errorf("%w: server rejected the request stream and closed the connection (code %d)", errProtocol, h.code)
	}
	e := r.front()
	switch {
	case e == nil:
		return fmt.Errorf("%w: unsolicited response (kind %#x)", errProtocol, h.kind)
	case h.seq != e.seq || int(h.index) != r.index:
		return fmt.Errorf("%w: response for READ %d of request %d, want READ %d of request %d",
			errProtocol, h.index, h.seq, r.index, e.seq)
	}
	read := &e.reads[r.index]
	missing := uint64(len(read.Dst) - r.off)
	length := uint64(h.length)
	switch {
	case h.kind == kindError:
		return r.failFrame(e, h.code)
	case h.kind == kindData && !e.query:
		r.final = h.code == codeLast
		if h.code&^codeLast != 0 || length > missing || r.final != (length == missing) || length == 0 {
			return fmt.Errorf("%w: response segment of %d bytes (flags %#x) does not match "+
				"the %d bytes remaining", errProtocol, length, h.code, missing)
		}
	case h.kind == kindQueryResult && e.query:
		r.final = true
		if h.code != codeLast || length > missing {
			return fmt.Errorf("%w: invalid query response of %d bytes (flags %#x) for a %d-byte buffer",
				errProtocol, length, h.code, missing)
		}
	default:
		return fmt.Errorf("%w: response kind %#x does not match the request", errProtocol, h.kind)
	}
	r.seg = read.Dst[r.off:][:length]
	r.dst = r.seg
	r.checksummed = e.query || needsChecksum(read.Region)
	r.sum = h.sum
	if r.index == 0 && r.off == 0 && !r.checksummed {
		e.executed = timestamp(h.sum)
	}
	if length == 0 {
		return r.advance(0)
	}
	return nil
}

// readDone records the current READ's length and advances to the next READ. After the last READ of
// a request frame, it finishes that frame.
func (r *receiver) readDone() {
	e := &r.queue[r.head]
	e.reads[r.index].N = r.off
	r.index++
	r.off, r.final = 0, false
	if r.index == len(e.reads) {
		r.frameDone(e)
	}
}

// failFrame completes the current request frame with the target's error.
func (r *receiver) failFrame(e *entry, code uint8) error {
	var err error
	read := &e.reads[r.index]
	switch {
	case code == codeAccess && !e.query:
		err = fmt.Errorf(
			"%w: tcp: server rejected a READ of %d bytes at offset %d in region %d: unknown region or out of bounds",
			rdma.ErrAccess, len(read.Dst), read.Offset, read.Region)
	case code == codeExhausted && e.query:
		err = fmt.Errorf("%w: tcp: query response exceeds the %d-byte buffer", rdma.ErrExhausted, len(read.Dst))
	case code == codeExhausted:
		err = fmt.Errorf("%w: tcp: READ of %d bytes exceeds the server's limit", rdma.ErrExhausted, len(read.Dst))
	default:
		return fmt.Errorf("%w: server sent unknown error code %d", errProtocol, code)
	}
	if e.w.err == nil {
		e.w.err = err
	}
	r.frameDone(e)
	return nil
}

func (r *receiver) frameDone(e *entry) {
	if e.ticket.bytes > 0 {
		r.c.send.received(e.ticket, e.executed)
	}
	if e.canceled && e.w.err == nil {
		e.w.err = fmt.Errorf("tcp: %w", context.Canceled)
	}
	if e.last {
		e.w.executed = e.executed
		r.finished = append(r.finished, e.w)
	}
	r.head++
	r.index = 0
	r.off = 0
	r.final = false
}

// failAll fails all pending requests, including those still queued in the sender.
func (r *receiver) failAll(queued []entry, err error) {
	for _, entries := range [][]entry{r.queue[r.head:], queued} {
		for i := range entries {
			e := &entries[i]
			if e.w.err == nil {
				e.w.err = err
			}
			if e.last {
				r.finished = append(r.finished, e.w)
			}
		}
	}
	r.queue = nil
	r.head = 0
	r.seg = nil
	r.dst = nil
	r.c.deliver(nil)
	r.buf = nil
}
