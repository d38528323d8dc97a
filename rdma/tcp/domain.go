package tcp

import (
	"context"
	"crypto/rand"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/rdma"
)

// domain is a protection domain: regions, and the endpoints that may READ them.
type domain struct {
	t    *target
	name string

	// memory is read-locked while one output buffer is filled, never across I/O. Deregister takes
	// the write lock to wait for copies in progress.
	memory struct {
		sync.RWMutex
		regions map[rdma.RegionID]exposed
	}

	mu struct {
		sync.Mutex
		closed    bool
		endpoints map[*endpoint]struct{}
	}
}

// exposed is the memory of a region.
type exposed struct {
	bytes []byte
	fd    int // of the file that backs it, or -1
}

// Register exposes m as the region with the given ID.
func (d *domain) Register(id rdma.RegionID, m *rdma.Memory) ([]byte, error) {
	d.mu.Lock()
	closed := d.mu.closed
	d.mu.Unlock()
	if closed {
		return nil, fmt.Errorf("%w: tcp: domain %q is closed", rdma.ErrClosed, d.name)
	}
	b := m.Bytes()
	if len(b) == 0 {
		return nil, fmt.Errorf("tcp: register region %d in domain %q: memory %q has been freed", id, d.name, m.Name())
	}
	d.memory.Lock()
	defer d.memory.Unlock()
	if _, ok := d.memory.regions[id]; ok {
		return nil, fmt.Errorf("tcp: region %d of domain %q is already registered", id, d.name)
	}
	d.memory.regions[id] = exposed{bytes: b, fd: m.FD()}
	return encodeAttr(id, uint64(len(b))), nil
}

// Deregister implements rdma.Domain. The memory is not accessed after it returns.
func (d *domain) Deregister(id rdma.RegionID) error {
	d.memory.Lock()
	defer d.memory.Unlock()
	if _, ok := d.memory.regions[id]; !ok {
		return fmt.Errorf("tcp: region %d of domain %q is not registered", id, d.name)
	}
	delete(d.memory.regions, id)
	return nil
}

// spanRLocked returns the given range of a region, or nil if it does not exist. The slice is valid
// while the read lock is held.
func (d *domain) spanRLocked(id rdma.RegionID, offset, length uint64) []byte {
	region, ok := d.memory.regions[id]
	size := uint64(len(region.bytes))
	if !ok || offset > size || length > size-offset {
		return nil
	}
	return region.bytes[offset : offset+length : offset+length]
}

// Accept implements rdma.Domain. The answer holds a single-use token that expires after the accept
// timeout.
func (d *domain) Accept(ctx context.Context, peer rdma.Peer, encoded []byte) ([]byte, rdma.Endpoint, error) {
	if err := ctx.Err(); err != nil {
		return nil, nil, fmt.Errorf("tcp: accept: %w", err)
	}
	o, err := decodeOffer(encoded)
	if err != nil {
		return nil, nil, err
	}
	t := d.t
	slots, limit := &t.slots, t.p.MaxConnections
	if o.auxiliary {
		slots, limit = &t.auxiliarySlots, limit/auxiliaryDivisor
	}
	if n := slots.Add(1); n > int64(limit) {
		slots.Add(-1)
		return nil, nil, fmt.Errorf("%w: tcp: connection limit of %d reached; raise MaxConnections",
			rdma.ErrExhausted, limit)
	}
	ep := &endpoint{d: d, peer: peer, slots: slots, done: make(chan struct{})}
	_, _ = rand.Read(ep.token[:]) // never returns an error
	d.mu.Lock()
	if d.mu.closed {
		d.mu.Unlock()
		slots.Add(-1)
		return nil, nil, fmt.Errorf("%w: tcp: domain %q is closed", rdma.ErrClosed, d.name)
	}
	// Register the token while holding d.mu, so that a concurrent Close that finds the endpoint can
	// also revoke its token.
	d.mu.endpoints[ep] = struct{}{}
	t.mu.Lock()
	t.mu.waiting[ep.token] = ep
	t.mu.Unlock()
	d.mu.Unlock()
	ep.mu.Lock()
	ep.mu.expiry = time.AfterFunc(t.p.AcceptTimeout, ep.expire)
	ep.mu.Unlock()
	a := answer{
		tls: t.p.ServerTLS != nil, nodeID: t.node.NodeID, bootID: t.node.BootID,
		token: ep.token, addrs: t.addrs, name: t.certificateName(),
	}
	return a.encode(), ep, nil
}

// Close revokes the domain's connections, then deregisters its regions.
func (d *domain) Close() error {
	d.mu.Lock()
	d.mu.closed = true
	endpoints := slices.Collect(maps.Keys(d.mu.endpoints))
	d.mu.Unlock()
	for _, ep := range endpoints {
		_ = ep.Close()
	}
	// The endpoints shut down in parallel, each limited by goodbyeTimeout.
	for _, ep := range endpoints {
		<-ep.done
	}
	d.memory.Lock()
	clear(d.memory.regions)
	d.memory.Unlock()
	d.t.mu.Lock()
	delete(d.t.mu.domains, d)
	d.t.mu.Unlock()
	return nil
}
