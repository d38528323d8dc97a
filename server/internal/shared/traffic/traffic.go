// Package traffic counts the bytes of values that clients read from a node and write to it. The
// metrics, the status page and kvctl all show these counts.
//
// Summed over the nodes, they equal what the clients have transferred, because of three rules:
//
//   - Only values count. Manifests, catalogs and listings do not, nor does traffic between nodes.
//   - A read is counted by the side that moves the bytes. The node counts what it sends over gRPC.
//     The client reports what it READs, even if it had to ask the node for the address.
//   - A write is counted by the node that takes the bytes from the client, as soon as it has stored
//     them. A large value thus shows while it is being written, and a copy of one does not show.
//
// For a namespace that evicts, the package also counts hits, misses and evictions (hits.go).
package traffic

import (
	"sync"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// GRPC is the transport of the bytes that a node sends in its responses.
const GRPC = "grpc"

// TierLabels has the name of each kvdv1.Tier in metrics.
var TierLabels = [kvdv1.NumTiers]string{
	kvdv1.Tier_TIER_MEMORY: "memory",
	kvdv1.Tier_TIER_DISK:   "disk",
	kvdv1.Tier_TIER_PEER:   "peer",
	kvdv1.Tier_TIER_ORIGIN: "origin",
}

// Counters holds a node's counts. It is safe for concurrent use.
type Counters struct {
	read, written *prometheus.CounterVec
	cache         cacheMetrics
	cacheChanged  syncutil.Signal
	// totals maps a namespace's ID to its *totals. The metrics have only the name, which a
	// later namespace may reuse.
	totals sync.Map
}

type totals struct {
	namespace               string
	readBytes               [kvdv1.NumTiers]atomic.Uint64
	hits, misses, evictions atomic.Uint64
}

// NewCounters returns Counters that are not registered yet.
func NewCounters() *Counters {
	return &Counters{
		read: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_read_bytes_total",
			Help: "Bytes of values that clients read from this node, by transport and by tier: memory, disk, " +
				"peer (another node) or origin. Except for grpc, clients report them, up to 10 s later.",
		}, []string{"namespace", "tier", "transport"}),
		written: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_put_bytes_total",
			Help: "Bytes of values that clients wrote through this node. A large value counts as it arrives.",
		}, []string{"namespace"}),
		cache:        newCacheMetrics(),
		cacheChanged: syncutil.NewSignal(),
	}
}

// AddRead counts bytes that a client has read. tier must be one of the four that have a label.
func (c *Counters) AddRead(ns *kvdv1.NamespaceInfo, tier kvdv1.Tier, transport string, bytes uint64) {
	if bytes == 0 {
		return
	}
	c.read.WithLabelValues(ns.GetName(), TierLabels[tier], transport).Add(float64(bytes))
	c.totalsOf(ns.GetId(), ns.GetName()).readBytes[tier].Add(bytes)
}

func (c *Counters) totalsOf(id uint32, name string) *totals {
	t, ok := c.totals.Load(id)
	if !ok {
		t, _ = c.totals.LoadOrStore(id, &totals{namespace: name})
	}
	return t.(*totals)
}

// AddWritten counts bytes that a client has written.
func (c *Counters) AddWritten(ns *kvdv1.NamespaceInfo, bytes int) {
	c.written.WithLabelValues(ns.GetName()).Add(float64(bytes))
}

// FillUsage sets the bytes read, hits, misses and evictions of the namespace that u names.
func (c *Counters) FillUsage(u *kvdv1.NamespaceUsage) {
	value, ok := c.totals.Load(u.GetNamespaceId())
	if !ok {
		return
	}
	t := value.(*totals)
	u.MemoryReadBytes = t.readBytes[kvdv1.Tier_TIER_MEMORY].Load()
	u.DiskReadBytes = t.readBytes[kvdv1.Tier_TIER_DISK].Load()
	u.PeerReadBytes = t.readBytes[kvdv1.Tier_TIER_PEER].Load()
	u.OriginReadBytes = t.readBytes[kvdv1.Tier_TIER_ORIGIN].Load()
	u.Hits = t.hits.Load()
	u.Misses = t.misses.Load()
	u.Evictions = t.evictions.Load()
}

func (c *Counters) vectors() []*prometheus.CounterVec {
	return append(c.cache.vectors(), c.read, c.written)
}

// Describe implements prometheus.Collector.
func (c *Counters) Describe(ch chan<- *prometheus.Desc) {
	for _, v := range c.vectors() {
		v.Describe(ch)
	}
}

// Collect implements prometheus.Collector.
func (c *Counters) Collect(ch chan<- prometheus.Metric) {
	for _, v := range c.vectors() {
		v.Collect(ch)
	}
}

// DeletePartialMatch forgets the namespace that labels names, like the method of a prometheus.MetricVec.
func (c *Counters) DeletePartialMatch(labels prometheus.Labels) (deleted int) {
	for id, t := range c.totals.Range {
		if t.(*totals).namespace == labels["namespace"] {
			c.totals.Delete(id)
		}
	}
	for _, v := range c.vectors() {
		deleted += v.DeletePartialMatch(labels)
	}
	return deleted
}
