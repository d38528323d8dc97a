package readthrough

import (
	"sync"
	"time"

	"google.golang.org/grpc/mem"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// fetchDataField is the field number of FetchResponse.data.
	fetchDataField = 5
	// holdTime is how long a request's slots, the buffers from which the client reads its chunks,
	// are kept after the last one was filled, unless the client releases or renews them. A client
	// that reads a slot too late finds a wrong checksum and asks again.
	holdTime = time.Second
	// peerHoldTime is how long buffers of chunks are kept for another node to read. It can be long,
	// because a node closes its stream when it gives up.
	peerHoldTime = 30 * time.Second
)

// slotQuotas limits the total size of the slots that are kept for each access token, so that one
// tenant cannot take them all. Callers without a token have no limit.
type slotQuotas struct {
	limit int // in bytes

	mu   sync.Mutex
	held map[string]int
}

func (s *slotQuotas) exceeded(token string) bool {
	if token == "" {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.held[token] >= s.limit
}

func (s *slotQuotas) add(token string, bytes int) {
	if token == "" {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.held[token] += bytes
	if s.held[token] == 0 {
		delete(s.held, token)
	}
}

// heldSlots keeps the slots whose addresses were sent on one Fetch stream from being reused, until
// the client has read them or a timer expires.
type heldSlots struct {
	quotas *slotQuotas
	token  string
	peer   bool // the client is another node

	mu      sync.Mutex
	buffers []*buffer
	bytes   int
	expiry  *time.Timer
}

// add keeps the buffer that holds b from being reused, and restarts the timer. It takes over the
// caller's reference to b's buffer.
func (h *heldSlots) add(b blocks) {
	h.mu.Lock()
	defer h.mu.Unlock()
	hold := holdTime
	if h.peer {
		hold = peerHoldTime
	}
	if h.expiry == nil {
		h.expiry = time.AfterFunc(hold, h.release)
	} else {
		h.expiry.Reset(hold)
	}
	h.buffers = append(h.buffers, b.buf)
	h.bytes += b.length
	h.quotas.add(h.token, b.length)
}

// renew keeps the buffers that the client is reading for another holdTime.
func (h *heldSlots) renew() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.buffers) > 0 {
		h.expiry.Reset(holdTime)
	}
}

func (h *heldSlots) release() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.buffers) == 0 {
		return
	}
	h.expiry.Stop()
	for _, b := range h.buffers {
		b.release()
	}
	clear(h.buffers)
	h.buffers = h.buffers[:0]
	h.quotas.add(h.token, -h.bytes)
	h.bytes = 0
}

// A reply decides how the chunks of one request reach the client. Its methods may run concurrently
// for different chunks.
type reply struct {
	memory   *arena.Namespace
	oneSided bool // the client can and may use one-sided READs
	peer     bool // the client is a node, which reads whole chunks and needs a checksum for each
	// cachedOnly means that the client wants only the chunks that this node already has.
	cachedOnly bool
	held       *heldSlots
}

// newSlot returns a buffer that the client can read directly, or nil if the data has to go over
// gRPC.
func (r *reply) newSlot(size int) *buffer {
	if !r.mayStage() {
		return nil
	}
	return newSlotBuffer(r.memory, size)
}

// mayStage reports whether the client may read chunks directly from temporary buffers, instead of
// receiving them over gRPC.
func (r *reply) mayStage() bool { return r.oneSided && !r.held.quotas.exceeded(r.held.token) }

// deliverObject answers with the chunk's address in the arena. The chunk has a header there, with
// which the client verifies it.
func (*reply) deliverObject(c *chunk, at layout.Place) {
	c.result.Delivery = kvdv1.FetchResponse_DELIVERY_OBJECT
	c.result.Region = at.Region
	c.result.Offset = at.Offset
}

// deliverAddress answers with the address of the chunk's bytes. The caller must add their checksum.
func (*reply) deliverAddress(c *chunk, at layout.Place) {
	c.result.Delivery = kvdv1.FetchResponse_DELIVERY_SLOT
	c.result.Region = at.Region
	c.result.Offset = at.Offset
}

// deliverSlot answers with the address of blocks that are in a slot. The client verifies them, so
// the caller need not. deliverSlot takes over the caller's reference to the slot.
func (r *reply) deliverSlot(c *chunk, b blocks) {
	// The whole buffer stays allocated while the client reads any part of it. The client's quota is
	// therefore charged for all of b, not only for the requested range.
	held := b
	b = b.narrow(c)
	place := b.buf.slot.Place()
	place.Offset += uint64(b.at)
	r.deliverAddress(c, place)
	c.result.Checksum = b.checksum
	if c.length < c.size {
		c.result.BlockChecksums = b.blockSums
	}
	r.held.add(held)
}

// deliverInline calls fill with a buffer for the requested range, and answers with those bytes over
// gRPC. If fill returns false, so does deliverInline, and the chunk has no delivery.
func (r *reply) deliverInline(c *chunk, fill func(dst []byte) bool) bool {
	data := protoalias.Buffers.Get(c.length)
	if !fill(*data) {
		protoalias.Buffers.Put(data)
		return false
	}
	c.result.Delivery = kvdv1.FetchResponse_DELIVERY_INLINE
	c.inline = data
	if r.peer {
		c.result.Checksum = layout.ValueSum(*data)
	}
	return true
}

// deliver answers with verified blocks, by their address if the client can read them directly, and
// otherwise over gRPC. It takes over the caller's reference to their buffer.
func (r *reply) deliver(c *chunk, b blocks) {
	// A small range is copied, so that it does not tie up the slot of a whole chunk.
	if b.buf.slot != nil && r.mayStage() && c.length >= c.size/2 {
		r.deliverSlot(c, b)
		return
	}
	defer b.buf.release()
	b = b.narrow(c)
	if slot := r.newSlot(b.length); slot != nil {
		copy(slot.data, b.bytes())
		staged := b
		staged.buf = slot
		staged.at = 0
		r.deliverSlot(c, staged)
		return
	}
	r.deliverInline(c, func(dst []byte) bool {
		copy(dst, b.bytes()[c.skip-b.start:])
		return true
	})
}

// deliverRange answers over gRPC with a copy of data, the requested range. Unlike an address, that
// needs no checksums of the rest of the chunk.
func (r *reply) deliverRange(c *chunk, data []byte) {
	r.deliverInline(c, func(dst []byte) bool {
		copy(dst, data)
		return true
	})
}

// send sends the results of some chunks, followed by the data of those that travel over gRPC.
func send(stream kvdv1.Cache_FetchServer, resp *kvdv1.FetchResponse, chunks []*chunk) error {
	var data mem.BufferSlice
	resp.Results = make([]*kvdv1.FetchResponse_Result, len(chunks))
	for i, c := range chunks {
		resp.Results[i] = &c.result
		if c.inline != nil {
			data = append(data, mem.NewBuffer(c.inline, protoalias.Buffers))
		}
	}
	if err := stream.Send(resp); err != nil || len(data) == 0 {
		data.Free()
		return err
	}
	// gRPC returns the buffers to the pool once they have been sent.
	return stream.SendMsg(protoalias.AppendField(nil, fetchDataField, data))
}

// admitInline reserves memory from admission control for a loaded chunk that will be sent over
// gRPC. The request gave up its own reservation while it waited for the load. If the node is
// overloaded, the chunk fails with an error that makes the client ask again.
func admitInline(limiter *admission.Limiter, account admission.Account, c *chunk) {
	if c.inline == nil {
		return
	}
	release, err := limiter.Acquire(account, admission.Cost{Bytes: int64(c.length)})
	if err == nil {
		c.release = release
		return
	}
	protoalias.Buffers.Put(c.inline)
	c.inline = nil
	c.result.Delivery = kvdv1.FetchResponse_DELIVERY_UNSPECIFIED
	c.fail(err)
}
