// Package health derives a cluster's health from its nodes' reports. The result is a verdict and a
// list of reasons, each with a code, a description and a remedy. The package performs no I/O.
package health

import (
	"cmp"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// Verdict is the health of a cluster or the severity of one finding (see Reason). The most severe
// finding determines the cluster's verdict.
type Verdict string

// Verdicts in order of increasing severity.
const (
	Healthy Verdict = "healthy"
	// Info is the severity of a finding that does not affect the cluster's health, such as a
	// replica move in progress.
	Info Verdict = "info"
	// Degraded means that all keys are available, other than computed values, but the cluster needs attention.
	Degraded Verdict = "degraded"
	// Unavailable means that some keys cannot be read or written from the observing host.
	Unavailable Verdict = "unavailable"
)

var severity = map[Verdict]int{Healthy: 0, Info: 0, Degraded: 1, Unavailable: 2}

// Code is the machine-readable identifier of a reason. Conditions to which an operator reacts alike
// share a code, and differ in their level and text.
type Code string

// Reason codes are documented in docs/reference/health.md.
const (
	ClusterUnreachable    Code = "cluster_unreachable"
	NodeUnreachable       Code = "node_unreachable"
	CacheNodeAway         Code = "cache_node_away"
	ComputedValuesMissing Code = "computed_values_missing"
	NodeStarting          Code = "node_starting"
	NodeDamaged           Code = "node_damaged"
	Diverged              Code = "diverged"
	ReportIncomplete      Code = "report_incomplete"
	NodeDisconnected      Code = "node_disconnected"
	NodeDraining          Code = "node_draining"
	EndpointUnknown       Code = "endpoint_unknown"
	DiskSpace             Code = "disk_space"
	DriveFailing          Code = "drive_failing"
	LeftoverPieces        Code = "leftover_pieces"
	OriginFailing         Code = "origin_failing"
	NodeSlow              Code = "node_slow"
	ClockSkew             Code = "clock_skew"
	LogInDoubt            Code = "log_in_doubt"
	NodesDiffer           Code = "nodes_differ"
	TransportMissing      Code = "transport_missing"
	RDMAUnused            Code = "rdma_unused"
	ClientWithoutRDMA     Code = "client_without_rdma"
	IdlePorts             Code = "idle_ports"
	SmallPages            Code = "small_pages"
	Placement             Code = "placement"
	GossipFailing         Code = "gossip_failing"
	NoLeader              Code = "no_leader"
	NoQuorum              Code = "no_quorum"
	ReadWithoutQuorum     Code = "read_without_quorum"
	IssuerUnreachable     Code = "issuer_unreachable"
	CertificateExpiring   Code = "certificate_expiring"
	RootTokensDiffer      Code = "root_tokens_differ"
	QuorumAtRisk          Code = "quorum_at_risk"
	UnderReplicated       Code = "under_replicated"
	Moving                Code = "moving"
	ReplicaLagging        Code = "replica_lagging"
	TooFewShards          Code = "too_few_shards"
	NearLimit             Code = "near_limit"
	UploadConflict        Code = "upload_conflict"
	UploadBlocked         Code = "upload_blocked"
	UploadOverdue         Code = "upload_overdue"
	WritersWaiting        Code = "writers_waiting"
	ValueLost             Code = "value_lost"
	LackingCopies         Code = "lacking_copies"
	NodeStopping          Code = "node_stopping"
	PossibleLoss          Code = "possible_loss"
	FencedClients         Code = "fenced_clients"
	StateFailing          Code = "state_failing"
	AwaitingLease         Code = "awaiting_lease"
	Replaced              Code = "replaced"
)

// Reason describes one condition that contributes to the verdict.
type Reason struct {
	Level  Verdict  `json:"level"`
	Code   Code     `json:"code"`
	Nodes  []uint64 `json:"nodes,omitempty"`
	Shards []uint32 `json:"shards,omitempty"` // 0 is the meta group
	Text   string   `json:"text"`
}

// Report is the result of a health check.
type Report struct {
	Verdict   Verdict `json:"verdict"`
	ClusterID string  `json:"cluster_id,omitempty"`
	// Nodes counts the known nodes, excluding removed ones. Reachable and Gossiping count how many
	// of them responded and how many take part in gossip.
	Nodes     int `json:"nodes"`
	Reachable int `json:"nodes_reachable"`
	Gossiping int `json:"nodes_gossiping"`
	// Servers counts the known nodes that are not cache nodes.
	Servers int `json:"servers"`
	// Shards counts the data shards, and Serving those that have a serving leader.
	Shards  int `json:"shards"`
	Serving int `json:"shards_serving"`
	// Reasons is sorted by decreasing severity.
	Reasons []Reason `json:"reasons"`
}

// Limits holds the thresholds above which a cluster is degraded. Zero fields use DefaultLimits.
type Limits struct {
	// LagEntries is the number of log entries by which a voter may trail its leader. A busy shard
	// always shows some lag because nodes are not sampled at the same instant.
	LagEntries uint64
	// MoveTime is how long a planned change may take, such as a replica move, join, drain or
	// upgrade.
	MoveTime time.Duration
}

// DefaultLimits holds the default thresholds.
var DefaultLimits = Limits{LagEntries: 10_000, MoveTime: 10 * time.Minute}

// checker holds the cluster state that Check evaluates and the report that it is building.
type checker struct {
	cluster admin.ClusterReport
	limits  Limits
	members map[uint64]*kvdv1.MemberStatus
	nodes   map[uint64]*admin.NodeReport
	caches  map[uint64]bool // IDs of the cache nodes
	hints   map[uint64]Hint
	report  Report
	merged  map[string]int // index into report.Reasons; see addShard
}

// Check evaluates the cluster state s against the limits l.
func Check(s admin.ClusterReport, l Limits) Report {
	l.LagEntries = cmp.Or(l.LagEntries, DefaultLimits.LagEntries)
	l.MoveTime = cmp.Or(l.MoveTime, DefaultLimits.MoveTime)
	c := &checker{
		cluster: s,
		limits:  l,
		members: map[uint64]*kvdv1.MemberStatus{},
		nodes:   map[uint64]*admin.NodeReport{},
		caches:  CacheNodes(s),
		merged:  map[string]int{},
		report:  Report{ClusterID: s.ClusterID, Reasons: []Reason{}},
	}
	views := []View{}
	for _, m := range s.Members {
		c.members[m.GetNode().GetNodeId()] = m
	}
	c.cluster.Nodes = slices.Clone(s.Nodes)
	for i := range c.cluster.Nodes {
		n := &c.cluster.Nodes[i]
		if n.NodeID == 0 { // a joining node may not know its assigned ID yet
			n.NodeID = memberAt(s.Members, n.Address)
		}
		if n.NodeID != 0 {
			c.nodes[n.NodeID] = n
		}
		views = append(views, View{n.NodeID, n.Gossip})
	}
	c.hints = Hints(views...)
	c.checkNodes()
	c.checkComputedValues()
	if c.report.Reachable > 0 {
		c.checkShards()
		c.checkReadsWithoutQuorum()
		c.checkIssuer()
		c.checkCertificates()
		c.checkRootTokens()
		c.checkMembers()
		c.checkUniformity()
		c.checkRDMA()
		c.checkOrigins()
		c.checkBacklogs()
		c.checkFencedClients()
		c.checkLimits()
		c.checkState()
	}
	c.finish()
	return c.report
}

// CacheNodes returns the IDs of the members that are cache nodes. It needs no quorum.
func CacheNodes(s admin.ClusterReport) map[uint64]bool {
	ids := map[uint64]bool{}
	for _, m := range s.Members {
		if r := m.GetNode(); r.GetRole() == kvdv1.Role_ROLE_CACHE {
			ids[r.GetNodeId()] = true
		}
	}
	for _, n := range s.Nodes {
		for _, m := range n.Status.GetMembers() {
			if m.GetRole() == kvdv1.Role_ROLE_CACHE {
				ids[m.GetNodeId()] = true
			}
		}
	}
	return ids
}

func memberAt(members []*kvdv1.MemberStatus, address string) uint64 {
	// Search newest first, so that a replacement node is preferred to the node whose address it
	// took over.
	for _, m := range slices.Backward(members) {
		if r := m.GetNode(); r.GetAddress() == address && r.GetState() != kvdv1.NodeState_NODE_STATE_REMOVED {
			return r.GetNodeId()
		}
	}
	return 0
}

func (c *checker) add(level Verdict, code Code, nodes []uint64, text string, shards ...uint32) {
	c.report.Reasons = append(c.report.Reasons, Reason{Level: level, Code: code, Nodes: nodes, Shards: shards, Text: text})
}

// addShard records a reason for a shard, merging reasons that differ only in the shard.
// checker.finish later prefixes the text with the shard list.
func (c *checker) addShard(level Verdict, code Code, shard uint32, nodes []uint64, text string) {
	key := string(level) + "\x00" + string(code) + "\x00" + text
	if i, ok := c.merged[key]; ok {
		c.report.Reasons[i].Shards = append(c.report.Reasons[i].Shards, shard)
		return
	}
	c.merged[key] = len(c.report.Reasons)
	c.add(level, code, nodes, text, shard)
}

// finish adds the shard lists to the reasons that addShard merged, sets the verdict and sorts the
// reasons by severity.
func (c *checker) finish() {
	r := &c.report
	r.Verdict = Healthy
	for _, i := range c.merged {
		r.Reasons[i].Text = FormatShards(r.Reasons[i].Shards) + ": " + r.Reasons[i].Text
	}
	for _, x := range r.Reasons {
		if severity[x.Level] > severity[r.Verdict] {
			r.Verdict = x.Level
		}
	}
	slices.SortStableFunc(r.Reasons, func(a, b Reason) int { return cmp.Compare(severity[b.Level], severity[a.Level]) })
}
