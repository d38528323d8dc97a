package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/gossip"
)

const gossipFile = "gossip.json"

// GossipConfig configures gossip between nodes.
type GossipConfig struct {
	// Listen is the HOST:PORT for gossip over UDP and TCP. Port 0 picks a free port. If Listen is
	// empty, gossip is disabled.
	Listen string
	// Timing sets the probe intervals. The default is gossip.BusyLAN.
	Timing gossip.Timing
}

// Gossip reports node liveness to operators and to cache nodes (see Manager.Alive), and finds nodes
// whose address changed. It is only a hint: it steers requests, but neither the member list nor
// the placement of replicas depends on it, so it can be enabled node by node.
type Gossip struct {
	kvdv1.UnimplementedGossipServer
	members    *Manager
	cfg        GossipConfig
	peerSecret string
	advertise  string // set by Prepare if the listen address is a wildcard
	log        *slog.Logger

	self  gossip.Member                 // set before the agent field is stored
	agent atomic.Pointer[gossip.Gossip] // nil until Start, and if gossip is disabled
}

// gossipState is what a node keeps on disk about gossip between restarts.
type gossipState struct {
	// BootSeq must increase every time the node starts, because peers ignore gossip that has a
	// lower value than they have already seen from the node. If the gossip state file is lost,
	// BootSeq is derived from the current time.
	BootSeq uint64 `json:"boot_seq"`
	// Seen lists the last known gossip addresses of the other nodes.
	Seen []string `json:"seen"`
}

// NewGossip returns a Gossip. The caller must call Prepare and then Start.
func NewGossip(m *Manager, cfg GossipConfig) *Gossip {
	return &Gossip{members: m, cfg: cfg, log: logutil.RateLimited(m.log)}
}

func (g *Gossip) enabled() bool { return g.cfg.Listen != "" }

// key derives the gossip encryption key. It includes the peer secret, so that changing the secret
// also changes the key.
func (g *Gossip) key() gossip.Key {
	return gossip.DeriveKey([]byte(g.members.Spec().GetGossipSecret()+g.peerSecret), g.members.ClusterID())
}

// Prepare resolves the listen address and checks that it is usable. Unlike Start, it can run before
// the node has joined a cluster, so a misconfigured node fails before it becomes a member.
func (g *Gossip) Prepare(ctx context.Context, peerSecret string) error {
	if !g.enabled() {
		return nil
	}
	g.peerSecret = peerSecret
	tcp, err := net.Listen("tcp", g.cfg.Listen)
	if err != nil {
		return fmt.Errorf("--gossip-listen: %w; use a free port on an address of this host", err)
	}
	defer func() { _ = tcp.Close() }()
	udp, err := net.ListenPacket("udp", g.cfg.Listen)
	if err != nil {
		return fmt.Errorf("--gossip-listen: %w; use a free port on an address of this host", err)
	}
	defer func() { _ = udp.Close() }()
	bound := tcp.Addr().(*net.TCPAddr)
	if bound.IP.IsUnspecified() {
		g.cfg.Listen = bound.String()
		return g.resolveAdvertise(ctx, bound.Port)
	}
	_, port, _ := net.SplitHostPort(g.cfg.Listen)
	g.cfg.Listen = net.JoinHostPort(bound.IP.String(), port)
	return nil
}

// resolveAdvertise derives the gossip address from the node's gRPC host. It waits for the name to
// resolve, because the DNS record of a pod appears only after the pod has started.
func (g *Gossip) resolveAdvertise(ctx context.Context, port int) error {
	host, _, err := net.SplitHostPort(g.members.address)
	if err != nil {
		return err
	}
	ctx, cancel := g.members.withStartupTimeout(ctx)
	defer cancel()
	return retry(ctx, g.members.log, "waiting for the --advertise name to resolve", func() error {
		ip, err := g.members.resolveOwnHost(ctx, host)
		if err == nil {
			g.advertise = net.JoinHostPort(ip, strconv.Itoa(port))
		}
		return err
	})
}

// Start starts gossiping. The node must have an identity.
func (g *Gossip) Start(ctx context.Context, metrics prometheus.Registerer) error {
	m := g.members
	if !g.enabled() {
		m.cfg.Life.Go(g.warnIfPeersGossip)
		return nil
	}
	state, err := g.nextBootSeq()
	if err != nil {
		return err
	}
	r := m.record()
	g.self = gossip.Member{
		State: gossip.Alive,
		Since: m.cfg.Clock.Now(),
		Meta:  gossip.Meta{NodeID: r.GetNodeId(), Address: r.GetAddress()},
	}
	seeds := func(ctx context.Context) []string { return slices.Concat(state.Seen, g.peerAddresses(ctx)) }
	// The gossip agent can call OnEvent before gossip.Start has returned. OnEvent waits for this
	// channel, so that handleEvent does not run before g.agent is set.
	published := make(chan struct{})
	defer close(published)
	agent, err := gossip.Start(gossip.Config{
		ClusterID:     m.ClusterID(),
		NodeID:        r.GetNodeId(),
		Incarnation:   r.GetIncarnation(),
		BootSeq:       state.BootSeq,
		Key:           g.key(),
		ListenAddr:    g.cfg.Listen,
		AdvertiseAddr: g.advertise,
		Meta:          g.self.Meta,
		Seeds:         seeds,
		Lookup:        m.cfg.Lookup,
		Admit:         g.admit,
		Timing:        g.cfg.Timing,
		Logger:        g.log,
		OnEvent: func(e gossip.Event) {
			<-published
			g.handleEvent(e, state.BootSeq)
		},
	})
	if err != nil {
		return err
	}
	g.agent.Store(agent)
	m.Subscribe(g.forgetRemoved)
	metrics.MustRegister(gossipCollector{agent})
	m.cfg.Life.Go(func(ctx context.Context) { g.joinPeers(ctx, seeds) })
	m.log.Info("gossip started", "address", agent.Addr().String(), "boot_seq", state.BootSeq)
	return nil
}

// forgetRemoved removes from the gossip agent the dead nodes that are no longer members of the
// cluster. The agent would otherwise keep trying to reach them, and they would eventually fill its
// table.
func (g *Gossip) forgetRemoved() {
	agent := g.agent.Load()
	for _, member := range agent.Members() {
		r := g.members.Node(member.NodeID)
		if isGone(member) && (r == nil || removed(r)) {
			agent.Forget(member.NodeID)
			g.members.gossiped.Delete(member.NodeID)
		}
	}
}

// isGone reports whether a member has died or left.
func isGone(m gossip.Member) bool { return m.State == gossip.Dead || m.State == gossip.Left }

// nextBootSeq increases the boot sequence number, which orders this node's restarts. It
// saves the updated gossip state to disk and returns it.
func (g *Gossip) nextBootSeq() (state gossipState, err error) {
	if _, err := g.members.dir.ReadJSON(gossipFile, &state); err != nil {
		g.log.Warn("failed to load gossip state; discovering peers over gRPC", "err", err)
		state = gossipState{}
	}
	state.BootSeq = max(state.BootSeq+1, uint64(max(1, g.members.cfg.Clock.Now().UnixMilli())))
	return state, g.members.dir.WriteJSON(gossipFile, state)
}

// joinPeers connects to the other nodes' gossip agents. It retries quickly, because all nodes may
// be starting together. After it returns, the gossip agent retries on its own schedule.
func (g *Gossip) joinPeers(ctx context.Context, seeds func(context.Context) []string) {
	const attempts = 6
	delay := backoff.Backoff{Min: 250 * time.Millisecond, Max: 8 * time.Second}
	for range attempts {
		joined, err := g.agent.Load().Join(ctx, seeds(ctx)...)
		if joined == 0 && errors.Is(err, gossip.ErrForeign) {
			g.log.Warn("a peer rejected this node's gossip", "err", err)
		}
		if joined > 0 || errors.Is(err, gossip.ErrClosed) || !syncutil.Sleep(ctx, delay.Next()) {
			return
		}
	}
}

// warnIfPeersGossip logs an hourly warning while other nodes gossip and this one does not, which
// usually means a forgotten flag.
func (g *Gossip) warnIfPeersGossip(ctx context.Context) {
	for ctx.Err() == nil {
		delay := time.Minute
		if addrs := g.peerAddresses(ctx); len(addrs) > 0 {
			g.log.Warn("gossip is enabled on other nodes but not on this one; set --gossip-listen",
				"gossip_addresses", addrs)
			delay = time.Hour
		}
		syncutil.Sleep(ctx, delay)
	}
}

// peerAddresses fetches the gossip addresses of the servers over gRPC.
func (g *Gossip) peerAddresses(ctx context.Context) []string {
	ctx, cancel := context.WithTimeout(ctx, helloTimeout)
	defer cancel()
	peers := g.members.Servers()
	addrs := make([]string, len(peers))
	var wg sync.WaitGroup
	for i, p := range peers {
		wg.Go(func() {
			conn := g.members.transport.ConnTo(p.NodeID)
			resp, err := kvdv1.NewGossipClient(conn).Contact(ctx, &kvdv1.ContactRequest{})
			if err == nil && resp.GetClusterId() == g.members.ClusterID() {
				addrs[i] = resp.GetGossipAddress()
			}
		})
	}
	wg.Wait()
	return slices.DeleteFunc(addrs, func(addr string) bool { return addr == "" })
}

// admit rejects a gossip member that the node registry lists as removed or with a different
// incarnation.
func (g *Gossip) admit(member gossip.Meta) error {
	switch r := g.members.Node(member.NodeID); {
	case r == nil:
		// An unknown node is accepted, because it may have joined too recently to be in this node's
		// registry.
	case r.GetIncarnation() != member.Incarnation:
		return fmt.Errorf("node %d has incarnation (data directory ID) %016x, but the cluster has registered %016x for it",
			member.NodeID, member.Incarnation, r.GetIncarnation())
	case removed(r):
		return fmt.Errorf("node %d was removed from the cluster", member.NodeID)
	}
	return nil
}

// handleEvent reacts to a change in a peer's gossip state. It records that state,
// reconnects at once to a peer that has returned or moved, and saves the gossip addresses for the
// next start.
func (g *Gossip) handleEvent(e gossip.Event, bootSeq uint64) {
	g.members.gossiped.Store(e.Member.NodeID, e.Member)
	if (e.Member.State == gossip.Alive && e.Before.State != gossip.Alive) || e.Moved() {
		g.members.transport.ReportUp(raft.NodeID(e.Member.NodeID))
	}
	if e.Before.GossipAddr == e.Member.GossipAddr {
		return
	}
	state := gossipState{BootSeq: bootSeq}
	for _, member := range g.agent.Load().Members() {
		state.Seen = append(state.Seen, member.GossipAddr.String())
	}
	if err := g.members.dir.WriteJSON(gossipFile, state); err != nil {
		g.log.Warn("failed to save gossip state", "err", err)
	}
}

// Leave announces a graceful shutdown. It blocks for at most two seconds.
func (g *Gossip) Leave(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	if agent := g.agent.Load(); agent != nil {
		if err := agent.Leave(ctx); err != nil {
			g.log.Info("failed to announce shutdown through gossip; peers may report this node as dead", "err", err)
		}
	}
}

// Close stops gossiping without notifying the other nodes.
func (g *Gossip) Close() error {
	if agent := g.agent.Load(); agent != nil {
		return agent.Close()
	}
	return nil
}

// Contact implements kvdv1.GossipServer.
func (g *Gossip) Contact(context.Context, *kvdv1.ContactRequest) (*kvdv1.ContactResponse, error) {
	if agent := g.agent.Load(); agent != nil {
		return &kvdv1.ContactResponse{ClusterId: g.members.ClusterID(), GossipAddress: agent.Addr().String()}, nil
	}
	return &kvdv1.ContactResponse{}, nil
}

// Liveness implements kvdv1.GossipServer.
func (g *Gossip) Liveness(context.Context, *kvdv1.LivenessRequest) (*kvdv1.LivenessResponse, error) {
	agent := g.agent.Load()
	if agent == nil {
		return &kvdv1.LivenessResponse{}, nil
	}
	self := g.self
	self.LastSeen = g.members.cfg.Clock.Now()
	nodes := []*kvdv1.NodeLiveness{livenessOf(self)}
	for _, member := range agent.Members() {
		if g.admit(member.Meta) == nil {
			nodes = append(nodes, livenessOf(member))
		}
	}
	registered, _ := g.members.Nodes()
	for _, r := range registered {
		seen := slices.ContainsFunc(nodes, func(l *kvdv1.NodeLiveness) bool { return l.GetNodeId() == r.GetNodeId() })
		if !seen && !removed(r) {
			nodes = append(nodes, &kvdv1.NodeLiveness{NodeId: r.GetNodeId(), Address: r.GetAddress()})
		}
	}
	slices.SortFunc(nodes, func(a, b *kvdv1.NodeLiveness) int { return cmp.Compare(a.GetNodeId(), b.GetNodeId()) })
	return &kvdv1.LivenessResponse{Enabled: true, Nodes: nodes}, nil
}

var livenessStates = map[gossip.State]kvdv1.LivenessState{
	gossip.Alive:   kvdv1.LivenessState_LIVENESS_STATE_ALIVE,
	gossip.Suspect: kvdv1.LivenessState_LIVENESS_STATE_SUSPECT,
	gossip.Dead:    kvdv1.LivenessState_LIVENESS_STATE_DEAD,
	gossip.Left:    kvdv1.LivenessState_LIVENESS_STATE_LEFT,
}

func livenessOf(m gossip.Member) *kvdv1.NodeLiveness {
	l := &kvdv1.NodeLiveness{
		NodeId:      m.NodeID,
		State:       livenessStates[m.State],
		SinceUnixMs: m.Since.UnixMilli(),
		Address:     m.Address,
	}
	if !m.LastSeen.IsZero() {
		l.LastSeenUnixMs = m.LastSeen.UnixMilli()
	}
	return l
}
