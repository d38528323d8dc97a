package conn

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

const (
	// fetchIdleTime is how long a Fetch stream waits for another request. The node keeps the slots of
	// the previous one until then.
	fetchIdleTime = 20 * time.Millisecond
	// fetchLifetime is how long a stream is reused. A new one presents the current token.
	fetchLifetime = time.Second
	// renewInterval is how often a client that is still reading slots tells the node so, with an empty
	// request. The node keeps them for a second after that.
	renewInterval = 250 * time.Millisecond
)

// A fetchStream carries one request at a time, so canceling a request is closing its stream, and a
// large response delays no other.
type fetchStream struct {
	kvdv1.Cache_FetchClient
	close  context.CancelFunc
	opened time.Time
	idle   *time.Timer

	renewal struct {
		sync.Mutex // held while a renewal is sent
		active     bool
		timer      *time.Timer
	}
}

// keepSlots starts or stops renewing the slots of the latest response.
func (s *fetchStream) keepSlots(keep bool) {
	r := &s.renewal
	r.Lock()
	defer r.Unlock()
	r.active = keep
	switch {
	case !keep:
		r.timer.Stop()
	case r.timer == nil:
		r.timer = time.AfterFunc(renewInterval, s.renew)
	default:
		r.timer.Reset(renewInterval)
	}
}

func (s *fetchStream) renew() {
	r := &s.renewal
	r.Lock()
	defer r.Unlock()
	if r.active && s.Send(&kvdv1.FetchRequest{}) == nil {
		r.timer.Reset(renewInterval)
	}
}

// fetchStreams holds the idle streams to a node. Reusing them spares the node the headers and the
// authentication of an RPC, which cost more than serving a chunk.
type fetchStreams struct {
	mu   sync.Mutex
	idle []*fetchStream
}

// get returns the most recently used idle stream, or nil.
func (p *fetchStreams) get() *fetchStream {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.idle) == 0 {
		return nil
	}
	s := p.idle[len(p.idle)-1]
	p.idle = slices.Delete(p.idle, len(p.idle)-1, len(p.idle))
	s.idle.Stop()
	return s
}

func (p *fetchStreams) put(s *fetchStream) {
	if time.Since(s.opened) > fetchLifetime {
		s.close()
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.idle = append(p.idle, s)
	if s.idle == nil {
		s.idle = time.AfterFunc(fetchIdleTime, func() { p.expire(s) })
	} else {
		s.idle.Reset(fetchIdleTime)
	}
}

func (p *fetchStreams) expire(s *fetchStream) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if i := slices.Index(p.idle, s); i >= 0 {
		p.idle = slices.Delete(p.idle, i, i+1)
		s.close()
	}
}

// Fetch requests chunks and passes each response to handle, which must finish reading the slots that
// it names. Unless Fetch fails, the responses hold exactly one result per chunk. dsts has a
// destination for each chunk, with the length of its range, and receives the inline data.
func (c *CacheCall) Fetch(req *kvdv1.FetchRequest, dsts [][]byte, handle func(*kvdv1.FetchResponse)) (err error) {
	s := c.fetches.get()
	var streamCtx context.Context
	if s == nil {
		s = &fetchStream{opened: time.Now()}
		streamCtx, s.close = context.WithCancel(context.Background())
	}
	detach := context.AfterFunc(c.ctx, s.close)
	if s.Cache_FetchClient == nil {
		s.Cache_FetchClient, err = c.client.Fetch(streamCtx, scatterOption)
	}
	if err == nil {
		err = c.exchange(s, req, dsts, handle)
	}
	if detach() && err == nil {
		c.fetches.put(s)
	} else {
		s.close()
	}
	return err
}

func (c *CacheCall) exchange(
	s *fetchStream, req *kvdv1.FetchRequest, dsts [][]byte, handle func(*kvdv1.FetchResponse),
) error {
	if err := s.Send(req); err != nil && !errors.Is(err, io.EOF) { // after io.EOF, Recv has the reason
		return err
	}
	answered := make([]bool, len(dsts))
	for {
		resp, err := s.Recv()
		if err != nil {
			return err
		}
		var inline [][]byte
		for _, result := range resp.GetResults() {
			i := int(result.GetPosition())
			if i >= len(dsts) || answered[i] {
				return errMalformed
			}
			answered[i] = true
			if result.GetDelivery() == kvdv1.FetchResponse_DELIVERY_INLINE {
				inline = append(inline, dsts[i])
			}
		}
		if resp.GetDone() && slices.Contains(answered, false) {
			return errMalformed
		}
		if len(inline) > 0 {
			c.watchdog.Reset(c.silence + time.Duration(totalSize(inline))*time.Second/minFetchRate)
			if err := s.RecvMsg(inline); err != nil {
				return err
			}
		}
		c.watchdog.Stop()
		s.keepSlots(true)
		handle(resp)
		s.keepSlots(false)
		if resp.GetDone() {
			return nil
		}
		if err := c.noteResponse(len(resp.GetResults()) > 0); err != nil {
			return err
		}
		c.watchdog.Reset(c.silence)
	}
}
