package status

import (
	"cmp"
	"slices"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// A View is the part of a Snapshot that one user is authorized to see. Its JSON is the data of the status page.
// Sizes are in bytes and rates per second.
type View struct {
	UnixMs     int64            `json:"unixMs"`
	IntervalMs uint32           `json:"intervalMs"`
	Health     health.Report    `json:"health"`
	Findings   []Finding        `json:"findings"`
	Namespaces []*namespaceView `json:"namespaces,omitempty"`
	Nodes      []nodeView       `json:"nodes,omitempty"`
	Clients    []*clientView    `json:"clients,omitempty"`
	Ranks      []*rankView      `json:"ranks,omitempty"`

	allReasons    []health.Reason // the reasons of Health, even if the user may not see them
	unknownHealth []string        // why there may be an outage, although Health has no verdict
	unknownLoad   []string        // why jobs and clients may be missing
}

// A flow is a kind of traffic.
type flow string

const (
	flowOneSided flow = "oneSided" // read from memory without the node's CPU
	flowTCP      flow = "tcp"      // read from memory with READs that a thread of the node serves
	flowRPC      flow = "rpc"      // read from memory over gRPC
	flowDisk     flow = "disk"     // read from the disk tier, a piece or a replica's engine
	flowPeer     flow = "peer"     // read from the cache of another node
	flowOrigin   flow = "origin"   // read from the origin while a client waited
	flowFetched  flow = "fetched"  // read from the origin for any reason, including warm-up
	flowWritten  flow = "written"
)

// readFlows lists the flows that together make up all bytes read by clients.
var readFlows = []flow{flowOneSided, flowTCP, flowRPC, flowDisk, flowPeer, flowOrigin}

// flowOf returns the kind of traffic that series s measures, or "" if s is not a traffic counter.
func flowOf(s *kvdv1.Series) flow {
	switch s.GetName() {
	case "kvd_read_bytes_total":
		return readFlow(s.GetLabels()["tier"], s.GetLabels()["transport"])
	case "kvd_origin_read_bytes_total":
		return flowFetched
	case "kvd_put_bytes_total":
		return flowWritten
	}
	return ""
}

// readFlow tells transports apart only for memory, since any other tier needs the node's CPU anyway.
func readFlow(tier, transport string) flow {
	switch {
	case tier != "memory":
		return flow(tier)
	case kvd.IsOneSided(transport):
		return flowOneSided
	case transport == kvd.TransportGRPC:
		return flowRPC
	}
	return flowTCP
}

// rateSamples is the number of samples that are averaged into a current rate.
const rateSamples = 5

// current returns a gauge's value or a counter's current rate.
func current(s *kvdv1.Series) (value float64) {
	for _, v := range s.GetValues()[:min(len(s.GetValues()), rateSamples)] {
		value += float64(v)
	}
	if strings.HasSuffix(s.GetName(), "_total") {
		return value / rateSamples
	}
	return value
}

type namespaceView struct {
	Name         string             `json:"name"`
	Origin       string             `json:"origin"`
	Evict        bool               `json:"evict"`
	History      map[flow][]float32 `json:"history"` // newest first
	Rates        map[flow]float64   `json:"rates"`
	Hits         float64            `json:"hits"`
	Misses       float64            `json:"misses"`
	Evictions    float64            `json:"evictions"`
	OriginErrors float64            `json:"originErrors"`
	Memory       float64            `json:"memory"`
	MemoryQuota  uint64             `json:"memoryQuota"`
	Stored       float64            `json:"stored"`
	StorageQuota uint64             `json:"storageQuota"`
	WarmDone     float64            `json:"warmDone"`
	WarmTotal    float64            `json:"warmTotal"`
	Dirty        float64            `json:"dirty"` // written, and not yet in the origin
	DirtyChanges float64            `json:"dirtyChanges"`
	DirtyAge     float64            `json:"dirtyAge"` // of the oldest, in seconds
	Clients      int                `json:"clients"`
	Fallbacks    int                `json:"fallbacks"` // clients using a fallback transport
	Uploads      []health.Upload    `json:"uploads,omitempty"`
	Saves        []health.Save      `json:"saves,omitempty"`

	originBlocked float64 // age of the oldest unanswered origin request, in seconds
	evictedMisses float64 // the misses of keys that were evicted
	jobs          []*jobView
	backlog       *kvdv1.Backlog // nil unless the namespace is writable
}

func newNamespaceView(info *kvdv1.NamespaceInfo, nodes []*kvdv1.ActivityResponse) *namespaceView {
	ns := &namespaceView{
		Name:         info.GetName(),
		Origin:       info.GetOrigin(),
		Evict:        info.GetEvict(),
		History:      map[flow][]float32{},
		Rates:        map[flow]float64{},
		MemoryQuota:  info.GetMemoryQuotaBytes() * uint64(len(nodes)),
		StorageQuota: info.GetStorageQuotaBytes(),
		jobs:         newJobViews(info.GetName(), nodes),
	}
	for _, node := range nodes {
		clients, fallbacks := 0, 0
		for _, s := range node.GetSeries() {
			switch {
			case s.GetLabels()["namespace"] != ns.Name:
			case s.GetName() == "kvd_clients":
				clients += int(current(s))
				if s.GetLabels()["fallback"] != "none" {
					fallbacks += int(current(s))
				}
			default:
				ns.add(s)
			}
		}
		// Take the maximum over the nodes. A client has a session with each node that it needs, so a
		// sum would count it many times.
		ns.Clients = max(ns.Clients, clients)
		ns.Fallbacks = max(ns.Fallbacks, fallbacks)
	}
	return ns
}

// add adds one node's series to the cluster's totals.
func (ns *namespaceView) add(s *kvdv1.Series) {
	if f := flowOf(s); f != "" {
		ns.Rates[f] += current(s)
		sum := ns.History[f]
		for i, v := range s.GetValues() {
			if i == len(sum) {
				sum = append(sum, 0)
			}
			sum[i] += v
		}
		ns.History[f] = sum
	}
	switch s.GetName() {
	case "kvd_namespace_hits_total":
		ns.Hits += current(s)
	case "kvd_namespace_misses_total":
		ns.Misses += current(s)
	case "kvd_namespace_evictions_total":
		ns.Evictions += current(s)
	case "kvd_namespace_evicted_misses_total":
		ns.evictedMisses += current(s)
	case "kvd_origin_errors_total":
		ns.OriginErrors += current(s)
	case "kvd_origin_blocked_seconds":
		ns.originBlocked = max(ns.originBlocked, current(s))
	case "kvd_namespace_memory_bytes":
		ns.Memory += current(s)
	case "kvd_namespace_stored_bytes", "kvd_namespace_disk_tier_bytes":
		if isCache := ns.Origin != ""; isCache == (s.GetName() == "kvd_namespace_disk_tier_bytes") {
			ns.Stored += current(s)
		}
	case "kvd_writeback_dirty_bytes":
		ns.Dirty = max(ns.Dirty, current(s))
	case "kvd_writeback_dirty_changes":
		ns.DirtyChanges = max(ns.DirtyChanges, current(s))
	case "kvd_writeback_oldest_age_seconds":
		ns.DirtyAge = max(ns.DirtyAge, current(s))
	case "kvd_cache_warm_bytes":
		if s.GetLabels()["state"] == "done" {
			ns.WarmDone += current(s)
		} else {
			ns.WarmTotal += current(s)
		}
	}
}

func (ns *namespaceView) readRate() (rate float64) {
	for _, f := range readFlows {
		rate += ns.Rates[f]
	}
	return rate
}

// getRate returns the gets per second of a namespace that evicts, and zero for any other.
func (ns *namespaceView) getRate() float64 { return ns.Hits + ns.Misses }

// isActive reports whether the namespace has recently been read or written.
func (ns *namespaceView) isActive() bool {
	return len(ns.jobs) > 0 || ns.readRate()+ns.getRate()+ns.Rates[flowWritten] > 0
}

type nodeView struct {
	ID          uint64         `json:"id"`
	Address     string         `json:"address"`
	Cache       bool           `json:"cache,omitempty"`
	Level       health.Verdict `json:"level"`
	State       string         `json:"state"`
	Version     string         `json:"version"`
	Transports  []string       `json:"transports"`
	Replicas    int            `json:"replicas"`
	Leaders     int            `json:"leaders"`
	Memory      uint64         `json:"memory"`
	MemoryLimit uint64         `json:"memoryLimit"`
	Cores       float64        `json:"cores"`
	Sessions    float64        `json:"sessions"`
	ReadRate    float64        `json:"readRate"`
}

func newNodeView(r admin.NodeReport, cache bool, activity *kvdv1.ActivityResponse) nodeView {
	n := nodeView{
		ID:          r.NodeID,
		Address:     r.Address,
		Cache:       cache,
		Level:       health.Healthy,
		State:       "serving",
		Version:     r.Status.GetVersion(),
		Transports:  r.Status.GetTransports(),
		Memory:      r.Status.GetArena().GetUsedBytes(),
		MemoryLimit: r.Status.GetArena().GetLimitBytes(),
	}
	switch {
	case r.Err != nil && cache:
		n.Level, n.State = health.Info, "away"
	case r.Err != nil:
		n.Level, n.State = health.Unavailable, "unreachable"
	case r.Starting:
		n.Level, n.State = health.Degraded, "starting"
	case r.Status.GetReadOnly():
		n.Level, n.State = health.Degraded, "read-only"
	}
	for _, replica := range r.Replicas {
		if replica.GetShard() == 0 {
			continue
		}
		n.Replicas++
		if replica.GetLeading() {
			n.Leaders++
		}
	}
	for _, s := range activity.GetSeries() {
		switch {
		case s.GetName() == "process_cpu_seconds_total":
			n.Cores = current(s)
		case s.GetName() == "kvd_sessions":
			n.Sessions = current(s)
		case slices.Contains(readFlows, flowOf(s)):
			n.ReadRate += current(s)
		}
	}
	return n
}

// clientView describes one client, aggregated over its sessions on all nodes.
type clientView struct {
	Name       string   `json:"name"`
	Namespace  string   `json:"namespace"`
	Transports []string `json:"transports"`
	Fallback   string   `json:"fallback"` // why the client uses a slower transport, if it does
	ReadRate   float64  `json:"readRate"`
	WriteRate  float64  `json:"writeRate"`
	Misses     float64  `json:"misses"`

	lookups float64 // seconds per second that it waits to learn what the origin has
}

// newClientViews returns the clients of a namespace.
func newClientViews(namespace string, nodes []*kvdv1.ActivityResponse) (all []*clientView) {
	byName := map[string]*clientView{}
	for _, node := range nodes {
		for _, session := range node.GetClients() {
			if session.GetNamespace() != namespace {
				continue
			}
			c := byName[session.GetName()]
			if c == nil {
				c = &clientView{Name: session.GetName(), Namespace: namespace}
				byName[c.Name], all = c, append(all, c)
			}
			if !slices.Contains(c.Transports, session.GetTransport()) {
				c.Transports = append(c.Transports, session.GetTransport())
			}
			c.Fallback = cmp.Or(c.Fallback, session.GetFallbackReason())
			c.ReadRate += session.GetBytesPerSecond()
			c.WriteRate += session.GetWrittenBytesPerSecond()
			c.Misses += session.GetMissesPerSecond()
			c.lookups += session.GetLookupSecondsPerSecond()
		}
	}
	return all
}

// NewView restricts s to the given namespaces. Only operators see the nodes and the reasons for the
// health verdict, as in the gRPC API.
func NewView(s *Snapshot, operator bool, namespaces []*kvdv1.NamespaceInfo) *View {
	v := &View{UnixMs: s.Cluster.At.UnixMilli(), Health: s.health, allReasons: s.health.Reasons}
	caches := health.CacheNodes(s.Cluster)
	for i, r := range s.Cluster.Nodes {
		v.IntervalMs = cmp.Or(v.IntervalMs, s.activity[i].GetIntervalMs())
		v.Nodes = append(v.Nodes, newNodeView(r, caches[r.NodeID], s.activity[i]))
	}
	if !operator {
		v.Nodes, v.Health.Reasons = nil, nil
	}
	backlogs := map[string]*kvdv1.Backlog{}
	for _, b := range health.Backlogs(s.Cluster) {
		backlogs[b.GetNamespace()] = b
	}
	for _, info := range namespaces {
		ns := newNamespaceView(info, s.activity)
		ns.backlog = backlogs[ns.Name]
		ns.Uploads = health.Uploads(ns.backlog)
		ns.Saves = health.Saves(ns.backlog)
		v.Namespaces = append(v.Namespaces, ns)
		clients := newClientViews(info.GetName(), s.activity)
		ns.Clients = max(ns.Clients, len(clients)) // There may be no node that all of them need.
		v.Clients = append(v.Clients, clients...)
	}
	slices.SortFunc(v.Namespaces, func(a, b *namespaceView) int {
		switch {
		case a.isActive() && !b.isActive():
			return -1
		case b.isActive() && !a.isActive():
			return 1
		}
		return cmp.Or(cmp.Compare(b.Clients, a.Clients), cmp.Compare(a.Name, b.Name))
	})
	for _, ns := range v.Namespaces {
		for _, job := range ns.jobs {
			v.Ranks = append(v.Ranks, job.ranks[:min(len(job.ranks), maxRanksPerJob)]...)
		}
	}
	// Sort clients that fell back to a slower transport first.
	slices.SortStableFunc(v.Clients, func(a, b *clientView) int {
		return cmp.Or(cmp.Compare(b.Fallback, a.Fallback), cmp.Compare(a.Name, b.Name))
	})
	v.unknownHealth = s.explainUnknownHealth()
	// A snapshot without health was collected with the user's own token, so its errors reveal nothing.
	v.unknownLoad = s.explainUnknownLoad(operator || !s.HasHealth())
	v.Findings = diagnose(v)
	return v
}
