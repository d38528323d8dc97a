package membership

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"net"
	"slices"
	"time"

	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

// nominate makes this node a candidate for founding a new cluster, and records which node it wants
// to create that cluster (the coordinator).
func (m *Manager) nominate(self *kvdv1.NodeRecord, coordinator uint64) {
	settings := fmt.Sprintf("--bootstrap-expect %d --shards %d --replication %d",
		m.cfg.BootstrapExpect, m.cfg.Shards, m.cfg.Replication)
	if m.cfg.State != "" {
		settings = "--state " + m.cfg.State + " " + settings
	}
	m.candidate.Store(&kvdv1.Candidate{Node: self, Settings: settings, Coordinator: coordinator})
}

// serverRequestTTL is how long a request from a server of an existing cluster keeps this node from
// creating a new cluster. A server retries an unreachable member more often than this, so the block
// lasts for as long as that server runs.
const serverRequestTTL = 5 * time.Second

// A serverRequest records that a server of an existing cluster has contacted this node.
type serverRequest struct {
	from *kvdv1.Identity
	host string
	at   time.Time
}

// recordServerRequest remembers an incoming request if it comes from a server of some cluster while
// this node belongs to none. Such a request prevents bootstrap; see checkNoExistingCluster.
func (m *Manager) recordServerRequest(ctx context.Context, from *kvdv1.Identity) {
	if m.Identity() != nil || from.GetClusterId() == "" || from.GetRole() != kvdv1.Role_ROLE_SERVER {
		return
	}
	c := &serverRequest{from: from, host: "an unknown host", at: time.Now()}
	if p, ok := grpcpeer.FromContext(ctx); ok {
		c.host, _, _ = net.SplitHostPort(p.Addr.String())
	}
	m.lastServerRequest.Store(c)
}

// checkNoExistingCluster returns an error if a server of an existing cluster has recently contacted
// this node, or if this node has not yet waited Config.BootstrapDelay for such a request. Without
// this check, the nodes in --join could all lose their data and create a second cluster, while the
// first one still runs on servers that --join does not name.
func (m *Manager) checkNoExistingCluster() error {
	if c := m.lastServerRequest.Load(); c != nil && time.Since(c.at) < serverRequestTTL {
		return fmt.Errorf("refusing to create a second cluster: server %d of cluster %s is still running on %s and "+
			"expects a member at this address; add its address to --join, restore this node's data directory, "+
			"or stop that cluster's servers (kvd recover can salvage their data)",
			c.from.GetNodeId(), c.from.GetClusterId(), c.host)
	}
	if time.Since(m.started) < m.cfg.BootstrapDelay {
		return fmt.Errorf("listening for servers of an earlier cluster for %v before creating one", m.cfg.BootstrapDelay)
	}
	return nil
}

// bootstrap performs one round of agreeing on which founding node, called the coordinator, creates
// a new cluster. Each node chooses the founder with the lowest data directory ID. If all founders
// have chosen this node, bootstrap creates the cluster. Otherwise it records this node's choice and
// returns an error that says what it is waiting for. The seeds argument must hold a response from
// every node in --join.
func (m *Manager) bootstrap(ctx context.Context, seeds []*kvdv1.Candidate) error {
	self := m.candidate.Load()
	founders, err := selectFounders(self, seeds, m.cfg.BootstrapExpect)
	if err := cmp.Or(m.checkNoExistingCluster(), err); err != nil {
		m.nominate(self.GetNode(), 0)
		return err
	}
	coordinator := slices.MinFunc(founders, func(a, b *kvdv1.Candidate) int {
		return cmp.Compare(a.GetNode().GetIncarnation(), b.GetNode().GetIncarnation())
	}).GetNode()
	m.nominate(self.GetNode(), coordinator.GetIncarnation())
	if coordinator.GetIncarnation() != self.GetNode().GetIncarnation() {
		return fmt.Errorf("the node at %s has not created the cluster yet", coordinator.GetAddress())
	}
	var nodes []*kvdv1.NodeRecord
	for _, c := range founders {
		if c.GetNode() != coordinator && c.GetCoordinator() != coordinator.GetIncarnation() {
			return fmt.Errorf(
				"the node at %s has not discovered the same set of nodes as this one; use the same --join on every node",
				c.GetNode().GetAddress())
		}
		nodes = append(nodes, proto.CloneOf(c.GetNode()))
	}
	return m.createCluster(ctx, nodes, coordinator.GetIncarnation())
}

// selectFounders returns the nodes that will form the new cluster: the seeds, in order and without
// duplicates. If this node is not a seed, it is added only if there are fewer seeds than
// --bootstrap-expect.
func selectFounders(self *kvdv1.Candidate, seeds []*kvdv1.Candidate, expect int) ([]*kvdv1.Candidate, error) {
	var founders []*kvdv1.Candidate
	incarnations := map[string]uint64{} // by advertised address
	for i, c := range append(slices.Clone(seeds), self) {
		addr := c.GetNode().GetAddress()
		incarnation := c.GetNode().GetIncarnation()
		switch seen := incarnations[addr]; {
		case c.GetSettings() != self.GetSettings():
			return nil, fmt.Errorf("the node at %s was started with %s, but this node with %s; use the same settings",
				addr, c.GetSettings(), self.GetSettings())
		case seen != 0 && seen != incarnation:
			return nil, fmt.Errorf("two nodes advertise %s; correct --listen or --advertise", addr)
		case seen == 0 && (i < len(seeds) || len(founders) < expect):
			incarnations[addr] = incarnation
			founders = append(founders, c)
		}
	}
	if len(founders) < expect {
		return nil, fmt.Errorf("found %d of the %d nodes that --bootstrap-expect requires; --join must name all of them",
			len(founders), expect)
	}
	return founders, nil
}

// createCluster stores the spec of a new cluster. It takes ownership of the nodes slice, which must
// include this node, identified by the given incarnation.
func (m *Manager) createCluster(ctx context.Context, nodes []*kvdv1.NodeRecord, incarnation uint64) error {
	spec := NewSpec(m.cfg, nodes)
	if m.cfg.Inherit != nil {
		ctx, cancel := m.withStartupTimeout(ctx)
		defer cancel()
		if err := retry(ctx, m.log, "waiting for the state", func() error { return m.cfg.Inherit(ctx, spec) }); err != nil {
			return err
		}
	}
	// A server of an existing cluster may have contacted this node while Config.Inherit was running.
	// Check for that just before saving the new identity, or this node could create a second cluster
	// beside the existing one.
	if len(m.cfg.Join) > 0 {
		if err := m.checkNoExistingCluster(); err != nil {
			return err
		}
	}
	if err := m.saveIdentity(&datadir.Identity{Spec: spec, NodeID: founderID(spec, incarnation)}); err != nil {
		return err
	}
	log := m.log.With("nodes", len(nodes), "replication", spec.GetReplication(),
		"target_replication", m.cfg.Replication)
	log.Info("created cluster", "cluster", spec.GetClusterId(), "shards", spec.GetShards())
	if len(nodes) > 1 && spec.GetTargetReplication() != 0 {
		log.Warn("too few nodes for the replication factor; shards have fewer replicas until more nodes join")
	}
	return nil
}

// founderID returns the ID of the founding node with the given incarnation, or zero if there is
// none.
func founderID(spec *kvdv1.ClusterSpec, incarnation uint64) uint64 {
	for _, r := range spec.GetNodes() {
		if r.GetIncarnation() == incarnation {
			return r.GetNodeId()
		}
	}
	return 0
}

// NewSpec returns the spec of a new cluster and takes ownership of the nodes slice. If there are
// fewer nodes than the configured replication factor, the factor starts lower and grows as nodes
// join.
func NewSpec(cfg Config, nodes []*kvdv1.NodeRecord) *kvdv1.ClusterSpec {
	for i, r := range nodes {
		r.NodeId, r.State = uint64(i+1), meta.Active
	}
	largestOdd := uint32(len(nodes)-1) | 1
	m := &kvdv1.ClusterSpec{
		Format:        kvdv1.SpecFormat,
		ClusterId:     fmt.Sprintf("%016x%016x", RandomID(), RandomID()),
		HashSeed:      RandomID(),
		Shards:        cfg.Shards,
		Replication:   min(cfg.Replication, largestOdd),
		Nodes:         nodes,
		GossipSecret:  rand.Text(),
		CreatedUnixMs: cfg.Clock.Now().UnixMilli(),
	}
	if m.GetReplication() < cfg.Replication {
		m.TargetReplication = cfg.Replication
	}
	return m
}
