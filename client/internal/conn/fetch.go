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
)

// A fetchStream carries one request at a time, so canceling a request is closing its stream, and a
// large response delays no other.
type fetchStream struct {
	kvdv1.Cache_FetchClient
	close  context.CancelFunc
	opened time.Time
	idle   *time.Timer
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

func (c *CacheCall) exchange(s *fetchStream, req *kvdv1.FetchRequest, dsts [][]byte, handle func(*kvdv1.FetchResponse)) error {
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
		handle(resp)
		if resp.GetDone() {
			return nil
		}
		c.watchdog.Reset(c.silence)
	}
}
