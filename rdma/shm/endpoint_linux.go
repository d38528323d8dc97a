package shm

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"time"

	"github.com/kvd-io/kvd/rdma"
)

// endpoint implements rdma.Endpoint. Accept creates it, and it stays pending until the client
// connects (see endpoint.attach).
type endpoint struct {
	target *target
	domain *domain
	peer   rdma.Peer
	token  token
	proof  [proofSize]byte
	done   chan struct{}

	// mu also orders the messages that grant and revoke regions. Sending under mu is safe because
	// sendNow never blocks.
	mu struct {
		sync.Mutex
		expiry  *time.Timer
		sock    *net.UnixConn           // nil until the client connects
		page    *rdma.Memory            // connection status page; nil unless connected
		lent    [1 + fileSlots]*os.File // the client's memory, by slot
		granted map[rdma.RegionID]struct{}
		revoked uint64 // number of regions revoked; published in the connection page
		ended   bool
	}
}

func newEndpoint(t *target, d *domain, peer rdma.Peer) *endpoint {
	return &endpoint{target: t, domain: d, peer: peer, done: make(chan struct{})}
}

// Close implements rdma.Endpoint. It takes effect immediately, because the client checks the
// connection's status in shared memory after every batch.
func (e *endpoint) Close() error {
	e.end(endRevoked)
	return nil
}

// Done implements rdma.Endpoint.
func (e *endpoint) Done() <-chan struct{} { return e.done }

func (e *endpoint) expireAfter(d time.Duration) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if !e.mu.ended && e.mu.sock == nil {
		e.mu.expiry = time.AfterFunc(d, func() {
			e.target.log.Info("shm: accepted client did not connect in time",
				"peer", e.peer.Name, "session", e.peer.Session, "limit", d)
			e.end(endRevoked)
		})
	}
}

// attach associates the endpoint with the socket on which a client presented its token, and sends
// the welcome message. On error, the caller still owns the socket.
func (e *endpoint) attach(c *net.UnixConn) error {
	page, err := rdma.AllocMemory("kvd-shm-conn", pageSize, rdma.MemoryOptions{Shareable: true})
	if err != nil {
		return fmt.Errorf("shm: allocate connection page: %w", err)
	}
	store64(page.Bytes(), offMagic, connMagic)
	store64(page.Bytes(), offProcess, e.target.liveness.process)
	store64(page.Bytes(), offNode, e.target.cfg.NodeID)
	store64(page.Bytes(), offBoot, e.target.cfg.BootID)
	store64(page.Bytes(), offSlots, fileSlots)

	e.mu.Lock()
	defer e.mu.Unlock()
	if e.mu.ended {
		return errors.Join(errors.New("shm: server closed the endpoint during the handshake"), page.Free())
	}
	msg := welcome{proof: e.proof, tid: e.target.liveness.tid}.encode()
	if err := sendNow(c, msg, e.target.liveness.memory.FD(), page.FD()); err != nil {
		return errors.Join(fmt.Errorf("shm: send handshake response: %w", err), page.Free())
	}
	if e.mu.expiry != nil {
		e.mu.expiry.Stop()
	}
	e.mu.sock, e.mu.page = c, page
	e.mu.granted = make(map[rdma.RegionID]struct{})
	return nil
}

// serve handles requests until either side closes the socket.
func (e *endpoint) serve() (reason uint64, err error) {
	e.mu.Lock()
	sock := e.mu.sock
	e.mu.Unlock()
	var buf [maxMessage]byte
	for {
		msg, fds, err := receive(sock, buf[:], 1)
		if errors.Is(err, io.EOF) || errors.Is(err, net.ErrClosed) {
			return endGone, nil
		}
		if err != nil {
			return endProtocol, err
		}
		switch {
		case msg[0] == msgLend:
			err = e.borrow(0, fds, msgLent)
		case msg[0] == msgLendFile:
			err = e.borrowFile(msg, fds)
		case len(fds) > 0:
			closeFDs(fds)
			err = fmt.Errorf("%w: shm: received an unexpected file descriptor", rdma.ErrHandshake)
		case msg[0] == msgRecallFile:
			err = e.returnFile(msg)
		default:
			id, err := decodeGetRegion(msg)
			if err != nil {
				return endProtocol, err
			}
			if err := e.grant(id); err != nil {
				return endStuck, err
			}
		}
		if err != nil {
			return endProtocol, err
		}
	}
}

// grant answers a client's request for a region by sending the region's memfd, if the region is
// registered.
func (e *endpoint) grant(id rdma.RegionID) error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.mu.ended {
		return nil
	}
	r := e.domain.region(id)
	if r == nil {
		return sendNow(e.mu.sock, regionReply{id: id}.encode())
	}
	raw, err := r.file.SyscallConn()
	if err != nil {
		return err
	}
	var sendErr error
	err = raw.Control(func(fd uintptr) {
		sendErr = sendNow(e.mu.sock, regionReply{id: id, known: true, size: r.size}.encode(), int(fd))
	})
	if err != nil { // the region was deregistered after the lookup above
		return sendNow(e.mu.sock, regionReply{id: id}.encode())
	}
	if sendErr == nil {
		e.mu.granted[id] = struct{}{}
	}
	return sendErr
}

// revoke withdraws the client's access to a region. It first updates the shared connection page,
// which marks the client's table of mappings as outdated, and then sends the ID of the region to
// unmap.
func (e *endpoint) revoke(id rdma.RegionID) {
	err := func() error {
		e.mu.Lock()
		defer e.mu.Unlock()
		if _, ok := e.mu.granted[id]; !ok || e.mu.ended {
			return nil
		}
		delete(e.mu.granted, id)
		e.mu.revoked++
		store64(e.mu.page.Bytes(), offWord, e.mu.revoked)
		return sendNow(e.mu.sock, drop{id: id, count: e.mu.revoked}.encode())
	}()
	if err != nil {
		e.target.log.Info("shm: closing connection because the client stopped reading",
			"peer", e.peer.Name, "session", e.peer.Session, "err", err)
		e.end(endStuck)
	}
}

// end closes the connection. Only the first call has an effect.
func (e *endpoint) end(reason uint64) {
	e.mu.Lock()
	if e.mu.ended {
		e.mu.Unlock()
		return
	}
	e.mu.ended = true
	if e.mu.expiry != nil {
		e.mu.expiry.Stop()
	}
	sock, page := e.mu.sock, e.mu.page
	e.mu.page = nil
	closeFiles(e.mu.lent[:])
	if page != nil {
		store64(page.Bytes(), offWord, stateEnded|reason)
	}
	e.mu.Unlock()

	if sock != nil {
		_ = sock.Close()
	}
	if page != nil {
		if err := page.Free(); err != nil {
			e.target.log.Error("shm: failed to free connection page", "err", err)
		}
	}
	e.target.redeem(e.token)
	e.domain.leave(e)
	e.target.endpoints.Add(-1)
	close(e.done)
}
