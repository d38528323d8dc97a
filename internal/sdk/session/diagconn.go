package session

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/bufpool"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// diagReadBytes is the size of the READs that measure bandwidth, and diagDepth the number in
	// flight. Together they exceed the bandwidth-delay product of a 400 Gb/s fabric.
	diagReadBytes = 1 << 20
	diagDepth     = 8
	// A DiagConn reads at most diagRegionBytes from each of diagRegions regions, so that a measurement
	// covers several NUMA nodes.
	diagRegions     = 8
	diagRegionBytes = 16 << 20
	// minLatencyReads keeps the slow first READ of a connection from becoming the median.
	minLatencyReads = 20
)

// A DiagConn is a private one-sided connection to a node, for measuring the network. It reads raw
// memory into the buffers that the client's other reads use, and discards it. It is not safe for
// concurrent use.
type DiagConn struct {
	s       *Session
	places  []layout.Place   // start addresses of the bandwidth READs
	buffers []bufpool.Buffer // their destinations
}

// OpenDiagConn connects to a node with the transport that reads use. The caller must close the
// DiagConn.
func (c *Cluster) OpenDiagConn(ctx context.Context, nodeID uint64) (*DiagConn, error) {
	n := c.Members.Node(nodeID)
	if n == nil {
		return nil, fmt.Errorf("%w: node %d is not a member of the cluster", kvd.ErrNotFound, nodeID)
	}
	n.AwaitFirstAttempt(ctx)
	current := n.Live()
	switch {
	case current == nil:
		return nil, fmt.Errorf("%w: no session with node %d at %s", kvd.ErrUnavailable, nodeID, n.Addr())
	case current.Conn == nil:
		return nil, fmt.Errorf("%w: no transport for READs to node %d: %s", kvd.ErrUnavailable, nodeID, current.note)
	}
	ctx, cancel := context.WithTimeout(ctx, c.cfg.ConnectTimeout)
	defer cancel()
	dc := &DiagConn{s: c.connector.newSession(current.remote, current.stream)}
	dc.s.note = current.note
	if err := dc.s.handshake(ctx, current.Via-1); err != nil {
		return nil, fmt.Errorf("connect to node %d: %w", nodeID, err)
	}
	if err := dc.findData(ctx); err != nil {
		return nil, errors.Join(fmt.Errorf("list the memory of node %d: %w", nodeID, err), dc.Close())
	}
	return dc, nil
}

// findData chooses the memory to read from the namespace's newest regions, which are the largest.
// The control records will not do, because devices read them with stricter ordering than values.
func (dc *DiagConn) findData(ctx context.Context) error {
	regions, err := dc.s.regions.describe(ctx, nil)
	if err != nil {
		return err
	}
	for _, r := range regions[max(0, len(regions)-diagRegions):] {
		if r.GetId() == uint32(rdma.ControlRegion) {
			continue
		}
		if err := dc.s.regions.load(ctx, r.GetId()); err != nil {
			return err
		}
		size := min(dc.s.BytesAt(r.GetId(), 0), diagRegionBytes)
		for offset := uint64(0); offset+diagReadBytes <= size; offset += diagReadBytes {
			dc.places = append(dc.places, layout.Place{Region: r.GetId(), Offset: offset})
		}
	}
	return nil
}

// Transport returns the name of the DiagConn's transport and the reason why reads use it.
func (dc *DiagConn) Transport() (name, reason string) {
	return dc.s.c.transports.names[dc.s.Via], dc.s.note
}

// Rails returns the working rails, or nil if the transport has none.
func (dc *DiagConn) Rails() []rdma.Rail {
	if m, ok := dc.s.Conn.(rdma.Multirail); ok {
		return m.Rails()
	}
	return nil
}

// DataBytes returns how much of the node's memory Bandwidth reads. It is zero until something has
// been written to the namespace on that node.
func (dc *DiagConn) DataBytes() uint64 { return uint64(len(dc.places)) * diagReadBytes }

// Latency issues 64-byte READs one at a time for about d, and returns their durations in
// increasing order. There are at least minLatencyReads.
func (dc *DiagConn) Latency(ctx context.Context, d time.Duration) ([]time.Duration, error) {
	b := &rdma.Batch{Reads: []rdma.Read{{Region: rdma.ControlRegion, Dst: make([]byte, layout.RecordSize)}}}
	var times []time.Duration
	for end := time.Now().Add(d); len(times) < minLatencyReads || time.Now().Before(end); {
		b.Reset()
		posted := time.Now()
		dc.s.Conn.Post(b)
		if err := dc.wait(ctx, b); err != nil {
			return nil, err
		}
		times = append(times, time.Since(posted))
	}
	slices.Sort(times)
	return times, nil
}

// Bandwidth keeps large READs in flight for about d, and returns the bytes read and the time taken.
// The first call includes page faults, so it is best treated as a warm-up.
func (dc *DiagConn) Bandwidth(ctx context.Context, d time.Duration) (bytes uint64, took time.Duration, err error) {
	if len(dc.places) == 0 {
		return 0, 0, fmt.Errorf("%w: the namespace has no memory on node %d", kvd.ErrNotFound, dc.s.NodeID)
	}
	for len(dc.buffers) < diagDepth {
		dc.buffers = append(dc.buffers, dc.s.buffers.Get(diagReadBytes))
	}
	var batches [diagDepth]rdma.Batch
	var posted, completed int
	began := time.Now()
	for {
		for posted-completed < diagDepth && (posted == 0 || time.Since(began) < d) {
			at := dc.places[posted%len(dc.places)]
			slot := posted % diagDepth
			b := &batches[slot]
			b.Reset()
			b.Reads = append(b.Reads[:0], rdma.Read{
				Region: rdma.RegionID(at.Region), Offset: at.Offset, Dst: dc.buffers[slot].Bytes,
			})
			dc.s.Conn.Post(b)
			posted++
		}
		if completed == posted {
			return uint64(completed) * diagReadBytes, time.Since(began), nil
		}
		if err := dc.wait(ctx, &batches[completed%diagDepth]); err != nil {
			return 0, 0, err
		}
		completed++
	}
}

// Unregistered returns the reason why the client could not register its buffers with an RDMA device,
// which costs a copy. It is nil on transports that register nothing.
func (dc *DiagConn) Unregistered() error { return dc.s.buffers.Refusal() }

// wait waits for a batch. On failure it closes the connection, which cancels all other READs.
func (dc *DiagConn) wait(ctx context.Context, b *rdma.Batch) error {
	limit := dc.s.c.cfg.StallTimeout
	var err error
	if b.Wait(ctx, limit) {
		err = b.Err()
	} else {
		err = fmt.Errorf("%w: no response within %v", rdma.ErrTimeout, limit)
	}
	err = cmp.Or(ctx.Err(), err)
	if err != nil {
		dc.s.close()
		return fmt.Errorf("read from node %d: %w", dc.s.NodeID, err)
	}
	return nil
}

// Close closes the connection and frees its buffers.
func (dc *DiagConn) Close() error {
	dc.s.close()
	for _, buf := range dc.buffers {
		buf.Free()
	}
	dc.buffers = nil
	return nil
}
