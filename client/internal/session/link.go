package session

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// linkReadBytes is the size of the READs that measure bandwidth, and linkDepth the number in
	// flight. Together they exceed the bandwidth-delay product of a 400 Gb/s fabric.
	linkReadBytes = 1 << 20
	linkDepth     = 8
	// A Link reads at most linkRegionBytes from each of linkRegions regions, so that a measurement
	// covers several NUMA nodes.
	linkRegions     = 8
	linkRegionBytes = 16 << 20
	// minLatencyReads keeps the slow first READ of a connection from becoming the median.
	minLatencyReads = 20
)

// A Link is a private one-sided connection to a node, for measuring the network. It reads raw
// memory and discards it. It is not safe for concurrent use.
type Link struct {
	s      *Session
	places []layout.Place // start addresses of the bandwidth READs
	buffer []byte         // linkDepth destinations
	sink   rdma.Sink      // owns buffer; nil if it is not registered
	// Unregistered is the reason why the destinations could not be registered with an RDMA device,
	// which costs a copy. It is nil on transports that register nothing.
	Unregistered error
}

// OpenLink connects to a node with the transport that reads use. The caller must close the Link.
func (c *Cluster) OpenLink(ctx context.Context, nodeID uint64) (*Link, error) {
	n := c.Members.Node(nodeID)
	if n == nil {
		return nil, fmt.Errorf("%w: node %d is not a member of the cluster", conn.ErrNotFound, nodeID)
	}
	n.AwaitFirstAttempt(ctx)
	current := n.Live()
	switch {
	case current == nil:
		return nil, fmt.Errorf("%w: no session with node %d at %s", conn.ErrUnavailable, nodeID, n.Addr())
	case current.Conn == nil:
		return nil, fmt.Errorf("%w: no one-sided transport to node %d: %s", conn.ErrUnavailable, nodeID, current.note)
	}
	ctx, cancel := context.WithTimeout(ctx, c.cfg.ConnectTimeout)
	defer cancel()
	l := &Link{s: c.connector.newSession(current.remote, current.stream)}
	l.s.note = current.note
	if err := l.s.handshake(ctx, current.Via-1); err != nil {
		return nil, fmt.Errorf("connect to node %d: %w", nodeID, err)
	}
	if err := l.findData(ctx); err != nil {
		return nil, errors.Join(fmt.Errorf("list the memory of node %d: %w", nodeID, err), l.Close())
	}
	return l, nil
}

// findData chooses the memory to read from the namespace's newest regions, which are the largest.
// The control records will not do, because devices read them with stricter ordering than values.
func (l *Link) findData(ctx context.Context) error {
	regions, err := l.s.regions.describe(ctx, nil)
	if err != nil {
		return err
	}
	for _, r := range regions[max(0, len(regions)-linkRegions):] {
		if r.GetId() == uint32(rdma.ControlRegion) {
			continue
		}
		if err := l.s.regions.load(ctx, r.GetId()); err != nil {
			return err
		}
		size := min(l.s.BytesAt(r.GetId(), 0), linkRegionBytes)
		for offset := uint64(0); offset+linkReadBytes <= size; offset += linkReadBytes {
			l.places = append(l.places, layout.Place{Region: r.GetId(), Offset: offset})
		}
	}
	return nil
}

// Transport returns the name of the Link's transport and the reason why reads use it.
func (l *Link) Transport() (name, reason string) { return l.s.c.transports.names[l.s.Via], l.s.note }

// Rails returns the working rails, or nil if the transport has none.
func (l *Link) Rails() []rdma.Rail {
	if m, ok := l.s.Conn.(rdma.Multirail); ok {
		return m.Rails()
	}
	return nil
}

// DataBytes returns how much of the node's memory Bandwidth reads. It is zero until something has
// been written to the namespace on that node.
func (l *Link) DataBytes() uint64 { return uint64(len(l.places)) * linkReadBytes }

// Latency issues 64-byte READs one at a time for about d, and returns their durations in
// increasing order. There are at least minLatencyReads.
func (l *Link) Latency(ctx context.Context, d time.Duration) ([]time.Duration, error) {
	b := &rdma.Batch{Reads: []rdma.Read{{Region: rdma.ControlRegion, Dst: make([]byte, layout.RecordSize)}}}
	var times []time.Duration
	for end := time.Now().Add(d); len(times) < minLatencyReads || time.Now().Before(end); {
		b.Reset()
		posted := time.Now()
		l.s.Conn.Post(b)
		if err := l.wait(ctx, b); err != nil {
			return nil, err
		}
		times = append(times, time.Since(posted))
	}
	slices.Sort(times)
	return times, nil
}

// Bandwidth keeps large READs in flight for about d, and returns the bytes read and the time taken.
// The first call includes page faults, so it is best treated as a warm-up.
func (l *Link) Bandwidth(ctx context.Context, d time.Duration) (bytes uint64, took time.Duration, err error) {
	if len(l.places) == 0 {
		return 0, 0, fmt.Errorf("%w: the namespace has no memory on node %d", conn.ErrNotFound, l.s.NodeID)
	}
	l.allocBuffer()
	var batches [linkDepth]rdma.Batch
	var posted, completed int
	began := time.Now()
	for {
		for posted-completed < linkDepth && (posted == 0 || time.Since(began) < d) {
			at := l.places[posted%len(l.places)]
			slot := posted % linkDepth
			b := &batches[slot]
			b.Reset()
			b.Reads = append(b.Reads[:0], rdma.Read{
				Region: rdma.RegionID(at.Region), Offset: at.Offset, Dst: l.buffer[slot*linkReadBytes:][:linkReadBytes],
			})
			l.s.Conn.Post(b)
			posted++
		}
		if completed == posted {
			return uint64(completed) * linkReadBytes, time.Since(began), nil
		}
		if err := l.wait(ctx, &batches[completed%linkDepth]); err != nil {
			return 0, 0, err
		}
		completed++
	}
}

// allocBuffer allocates the destinations, in registered memory if the transport has any.
func (l *Link) allocBuffer() {
	if l.buffer != nil {
		return
	}
	const size = linkDepth * linkReadBytes
	initiator, _ := l.s.c.transports.list[l.s.Via-1].start() // it has started for the handshake
	if a, ok := initiator.(rdma.Allocator); ok {
		sink, err := a.AllocSink(size)
		if err == nil {
			l.sink = sink
			l.buffer = sink.Bytes()
			return
		}
		l.Unregistered = err
	}
	l.buffer = make([]byte, size)
}

// wait waits for a batch. On failure it closes the connection, which cancels all other READs.
func (l *Link) wait(ctx context.Context, b *rdma.Batch) error {
	limit := l.s.c.cfg.StallTimeout
	var err error
	if b.Wait(ctx, limit) {
		err = b.Err()
	} else {
		err = fmt.Errorf("%w: no response within %v", rdma.ErrTimeout, limit)
	}
	err = cmp.Or(ctx.Err(), err)
	if err != nil {
		l.s.close()
		return fmt.Errorf("read from node %d: %w", l.s.NodeID, err)
	}
	return nil
}

// Close closes the connection and frees its buffers.
func (l *Link) Close() error {
	l.s.close()
	if l.sink == nil {
		return nil
	}
	return l.sink.Free()
}
