package evictable

import (
	"math"
	"sync"
	"time"
)

// A writer's own node
//
// A put is cheapest if its chunks go to the node on the writer's host, which reads them from lent memory. But that
// node then serves all reads of them, so it must not get much more than it would by hashing:
//
//  1. A client tells its own node how many bytes it has put, on any nodes.
//  2. Each node reports to the evictor what the clients on its host have put lately.
//  3. The evictor answers with the node's share of the sum of these reports.
//  4. While its host has put less than that, the node tells its clients to prefer it. Otherwise they hash.
//
// For example, if four hosts with equal nodes put equally fast, each keeps its values, and each node gets a quarter
// of the bytes. If only one host puts, it has four times its share, so its values are spread as if it had no node.
//
// The share refers to recent puts, and not to stored bytes. Otherwise an empty node would take all values of a
// single writer until it had caught up, and the readers who follow that writer would all wait for one link.
//
// A node's share grows with its part of the total capacity. The preference applies only to a value's
// first 64 MiB, and only if the host has a single node. A writer that hashes skips the nodes that are
// down or nearly full.

const (
	// writeDecay is the time after which a put counts 1/e as much.
	writeDecay = 10 * time.Second
	// shareTolerance lets hosts that put about equally fast all be within their shares.
	shareTolerance = 1.25
	// maxShare keeps a single writer out of its share even if its node has most of the capacity. It leaves room
	// for the decay between two reports.
	maxShare = 2.0 / 3
)

// hostWrites counts the bytes that the clients on this node's host have put into one namespace. It is safe for
// concurrent use.
type hostWrites struct {
	mu    sync.Mutex
	bytes float64 // decayed until asOf
	asOf  time.Time
	share float64 // from the evictor's latest response
}

func (w *hostWrites) decayLocked() {
	now := time.Now()
	w.bytes *= math.Exp(-now.Sub(w.asOf).Seconds() / writeDecay.Seconds())
	w.asOf = now
}

// add counts bytes, and reports whether the host is still within its share.
func (w *hostWrites) add(bytes uint64) (withinShare bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.decayLocked()
	w.bytes += float64(bytes)
	return w.bytes < w.share
}

func (w *hostWrites) recent() float64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.decayLocked()
	return w.bytes
}

func (w *hostWrites) setShare(bytes float64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.share = bytes
}

// setWritten records a node's hostWrites.
func (t *ownerTable) setWritten(node uint64, bytes float64) { t.written[node] = bytes }

// writeShare returns a node's share of the recent puts of all hosts whose nodes are present.
func (t *ownerTable) writeShare(node uint64) float64 {
	var capacity, written float64
	for other, bytes := range t.capacities {
		capacity += float64(bytes)
		written += t.written[other]
	}
	if capacity == 0 {
		return 0
	}
	return written * min(shareTolerance*float64(t.capacities[node])/capacity, maxShare)
}
