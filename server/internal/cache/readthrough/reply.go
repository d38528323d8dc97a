package readthrough

import (
	"sync"
	"time"

	"google.golang.org/grpc/mem"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/protoalias"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// fetchDataField is the field number of FetchResponse.data.
	fetchDataField = 5
	// holdTime is how long a request's slots are kept after the latest was filled, if the client does
	// not release them. A client that reads one later finds a wrong checksum and asks again.
	holdTime = time.Second
	// peerHoldTime replaces it for nodes, which close their streams when they give up.
	peerHoldTime = 30 * time.Second
)

// slotQuotas limits the slots that are kept for each token, as admission control does for other
// resources. Callers without a token have no limit.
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

// heldSlots keeps the slots whose addresses were sent on one stream.
type heldSlots struct {
	quotas *slotQuotas
	token  string
	peer   bool // the stream is that of a node

	mu      sync.Mutex
	buffers []*buffer
	bytes   int
	expiry  *time.Timer
}

// add takes over the caller's reference to the blocks' buffer.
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

// renew keeps the slots for another holdTime.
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
	// cachedOnly means that the node must not look elsewhere; see MODE_READ_CACHED.
	cachedOnly bool
	held       *heldSlots
}

// newSlot returns a buffer that the client can read, or nil if the data has to go inline.
func (r *reply) newSlot(size int) *buffer {
	if !r.mayStage() {
		return nil
	}
	return newSlotBuffer(r.memory, size)
}

func (r *reply) mayStage() bool { return r.oneSided && !r.held.quotas.exceeded(r.held.token) }

// deliverObject answers with the address of the chunk's object.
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

// deliverSlot answers with the address of blocks in a slot, which need not be verified. It takes over
// the caller's reference.
func (r *reply) deliverSlot(c *chunk, b blocks) {
	held := b // the slot also keeps the blocks that the client has not asked for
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

// deliverInline answers with the bytes that fill stores, unless it returns false.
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

// deliver answers with verified blocks in the cheapest way. It takes over the caller's reference.
func (r *reply) deliver(c *chunk, b blocks) {
	if b.buf.slot != nil && r.mayStage() {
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

// send sends the results of some chunks, followed by their inline data.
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

// admitInline charges the inline data of a chunk that has come from the origin, which no admission
// has covered. If the node is overloaded, the client is told to ask again.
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
