package tcp

import (
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/rdma"
)

// goodbyeTimeout limits how long a revoked connection may take to flush its responses, send the bye
// frame and see the client disconnect.
const goodbyeTimeout = 200 * time.Millisecond

// endpoint implements rdma.Endpoint.
type endpoint struct {
	d     *domain
	peer  rdma.Peer
	token token
	slots *atomic.Int64 // the target's count that includes this endpoint
	done  chan struct{}
	once  sync.Once // makes endpoint.end idempotent

	// exec is held while executing requests, but not during I/O. It guarantees that no READ
	// executes after Close returns.
	exec struct {
		sync.Mutex
		revoked bool
	}

	mu struct {
		sync.Mutex
		expiry *time.Timer
		nc     net.Conn // nil until the client connects
	}
}

// Done is closed when the connection has ended.
func (ep *endpoint) Done() <-chan struct{} { return ep.done }

// Close implements rdma.Endpoint. It stops serving READs immediately but does not wait for the
// socket to close; use Done for that.
func (ep *endpoint) Close() error {
	ep.exec.Lock()
	ep.exec.revoked = true
	ep.exec.Unlock()
	if ep.d.t.take(ep.token) != nil {
		ep.end()
		return nil
	}
	ep.mu.Lock()
	defer ep.mu.Unlock()
	if ep.mu.nc != nil {
		interrupt(ep.mu.nc)
	}
	return nil
}

// interrupt unblocks the goroutine that serves nc.
func interrupt(nc net.Conn) {
	_ = nc.SetWriteDeadline(time.Now().Add(goodbyeTimeout))
	_ = nc.SetReadDeadline(time.Unix(1, 0))
}

// expire closes the endpoint if its client has not connected.
func (ep *endpoint) expire() {
	if ep.d.t.take(ep.token) != nil {
		ep.d.t.log.Info("the client did not connect in time", "client", ep.peer.Name, "session", ep.peer.Session)
		ep.end()
	}
}

// end releases the endpoint. Only the goroutine that consumed the endpoint's single-use token calls
// it.
func (ep *endpoint) end() {
	ep.once.Do(func() {
		ep.mu.Lock()
		if ep.mu.expiry != nil {
			ep.mu.expiry.Stop()
		}
		ep.mu.Unlock()
		ep.d.mu.Lock()
		delete(ep.d.mu.endpoints, ep)
		ep.d.mu.Unlock()
		ep.slots.Add(-1)
		close(ep.done)
	})
}

// serve handles the client's requests on nc and returns when the connection ends.
func (ep *endpoint) serve(nc net.Conn) {
	t := ep.d.t
	ep.mu.Lock()
	ep.mu.expiry.Stop()
	ep.mu.nc = nc
	ep.mu.Unlock()
	ep.exec.Lock()
	if ep.exec.revoked {
		// Close ran after the client presented its token, but before there was a socket to
		// interrupt.
		interrupt(nc)
	}
	ep.exec.Unlock()

	s := newSession(ep, nc)
	err := s.run()
	switch {
	case errors.Is(err, rdma.ErrRevoked):
		sendBye(nc, s.out, codeRevoked)
	case errors.Is(err, errProtocol):
		t.log.Warn("connection closed", "client", ep.peer.Name, "session", ep.peer.Session, "err", err)
		sendBye(nc, s.out, codeProtocol)
	}
	if sock, ok := nc.(*net.TCPConn); ok {
		// Unsent responses may refer to exposed pages, whose later contents the client must not see.
		_ = sock.SetLinger(0)
	}
	_ = nc.Close()
	t.live.Add(-1)
	ep.end()
}

// sendBye sends the pending responses and a bye frame, then waits for the client to disconnect.
// Closing with unread data would send a reset, which could discard the frame.
func sendBye(nc net.Conn, out []byte, code uint8) {
	at := len(out)
	out = append(out, make([]byte, responseHeaderSize)...)
	response{kind: kindBye, code: code}.finish(out[at:], false)
	_ = nc.SetDeadline(time.Now().Add(goodbyeTimeout))
	if _, err := nc.Write(out); err != nil {
		return
	}
	if half, ok := nc.(interface{ CloseWrite() error }); ok {
		if half.CloseWrite() != nil {
			return
		}
	}
	_, _ = io.Copy(io.Discard, nc)
}
