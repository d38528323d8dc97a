package session

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sort"
	"sync"
	"sync/atomic"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// Members holds the nodes of the cluster. It is safe for concurrent use.
type Members struct {
	connector *connector
	nodes     atomic.Pointer[[]*Node] // sorted by ID; replaced under mu

	listMu  sync.Mutex // serializes the application of member lists; acquired before mu
	version uint64     // meta group log index of the newest list, or zero if unknown
	newest  uint64     // highest node ID known at that version

	fetching chan struct{} // admits one request for the member list at a time

	mu     sync.Mutex
	closed bool
}

func newMembers(c *connector) *Members {
	ms := &Members{connector: c, fetching: make(chan struct{}, 1)}
	ms.nodes.Store(new([]*Node))
	return ms
}

// All returns the known members, sorted by ID. The caller must not modify the result.
func (ms *Members) All() []*Node { return *ms.nodes.Load() }

// Node returns a member, or nil.
func (ms *Members) Node(id uint64) *Node {
	nodes := ms.All()
	if i, ok := search(nodes, id); ok {
		return nodes[i]
	}
	return nil
}

func search(nodes []*Node, id uint64) (int, bool) {
	i := sort.Search(len(nodes), func(i int) bool { return nodes[i].ID >= id })
	return i, i < len(nodes) && nodes[i].ID == id
}

// Session returns a node's usable session, or nil.
func (ms *Members) Session(id uint64) *Session {
	if n := ms.Node(id); n != nil {
		return n.Live()
	}
	return nil
}

// Sessions returns the usable sessions, sorted by node ID.
func (ms *Members) Sessions() []*Session {
	var list []*Session
	for _, n := range ms.All() {
		if s := n.Live(); s != nil {
			list = append(list, s)
		}
	}
	return list
}

// ConnectAll connects to the idle nodes, and waits until each node has been tried once or ctx is done.
func (ms *Members) ConnectAll(ctx context.Context) { connect(ctx, ms.All()) }

// connect calls AwaitFirstAttempt for several nodes in parallel.
func connect(ctx context.Context, nodes []*Node) {
	for _, n := range nodes {
		n.need()
	}
	for _, n := range nodes {
		n.AwaitFirstAttempt(ctx)
	}
}

// spareNodes is how many idle nodes a client turns to each time that it finds itself without a session.
const spareNodes = 2

// keepInTouch connects to some idle nodes if no session is left, because only a session tells the
// client about members and routes. Each that fails calls it again, so the search widens quickly.
func (ms *Members) keepInTouch() {
	if len(ms.Sessions()) > 0 {
		return
	}
	idle := slices.DeleteFunc(slices.Clone(ms.All()), func(n *Node) bool { return !n.Idle() })
	first := int(ms.connector.cfg.Jitter(0) * float64(len(idle)))
	for i := range min(spareNodes, len(idle)) {
		idle[(first+i)%len(idle)].need()
	}
}

// applyFrom applies a node's member list, unless the client has left that node's cluster.
func (ms *Members) applyFrom(from *conn.Remote, members []*kvdv1.Member, version uint64) {
	ms.listMu.Lock()
	defer ms.listMu.Unlock()
	if from.Epoch == ms.connector.pool.Epoch() {
		ms.applyLocked(members, version)
	}
}

// catchUp fetches the member list in the background from a node that has announced a version, unless
// another node supplies that version first. It gives up if the node's session ends, since the next
// session announces a version too.
func (ms *Members) catchUp(node, version uint64) {
	n := ms.Node(node)
	if n == nil || ms.has(version) {
		return
	}
	ms.connector.tasks.Go(func() {
		for ms.fetch(n, version) != nil && syncutil.Sleep(n.ctx, reopenMax) {
		}
	})
}

// fetch makes one attempt for catchUp.
func (ms *Members) fetch(n *Node, version uint64) error {
	select {
	case ms.fetching <- struct{}{}:
		defer func() { <-ms.fetching }()
	case <-n.ctx.Done():
		return n.ctx.Err()
	}
	s := n.Live()
	if s == nil || ms.has(version) {
		return nil
	}
	ctx, cancel := context.WithTimeout(n.ctx, ms.connector.cfg.ConnectTimeout)
	defer cancel()
	return s.FetchRoutes(ctx, []uint32{1}) // The routes of one shard are the least to ask for.
}

// has reports whether the member list is at least as new as a version.
func (ms *Members) has(version uint64) bool {
	ms.listMu.Lock()
	defer ms.listMu.Unlock()
	return ms.version >= version
}

// replace binds the client to another cluster, whose node IDs and versions are unrelated to the known ones.
func (ms *Members) replace(successor *kvdv1.SessionOpened) {
	ms.listMu.Lock()
	defer ms.listMu.Unlock()
	ms.connector.pool.Rebind(successor.GetClusterId())
	ms.removeOthers(nil)
	ms.version = 0
	ms.newest = 0
	ms.applyLocked(successor.GetMembers(), successor.GetMembersVersion())
}

// applyLocked applies a member list unless it is outdated. A list with version zero can only add nodes
// that have not been seen before.
func (ms *Members) applyLocked(members []*kvdv1.Member, version uint64) {
	switch {
	case version != 0 && version < ms.version:
		return
	case version != 0 && len(members) > 0:
		ms.version = version
		for _, n := range ms.All() {
			ms.newest = max(ms.newest, n.ID)
		}
		ms.removeOthers(members)
		for _, m := range members {
			ms.newest = max(ms.newest, m.GetNodeId())
			if n := ms.Node(m.GetNodeId()); n != nil {
				n.member.Store(m)
			}
		}
	case ms.version != 0:
		// This list may be outdated, so do not let it restore removed nodes. Node IDs only
		// increase, so an unknown ID up to newest must belong to a removed node.
		members = slices.DeleteFunc(slices.Clone(members), func(m *kvdv1.Member) bool {
			return m.GetNodeId() <= ms.newest && ms.Node(m.GetNodeId()) == nil
		})
	}
	for _, m := range members {
		if m.GetNodeId() != 0 && m.GetAddress() != "" {
			ms.register(m)
		}
	}
	ms.keepInTouch()
}

// removeOthers disconnects from the nodes that are not in members.
func (ms *Members) removeOthers(members []*kvdv1.Member) {
	ms.mu.Lock()
	var kept, removed []*Node
	for _, n := range ms.All() {
		if slices.ContainsFunc(members, func(m *kvdv1.Member) bool { return m.GetNodeId() == n.ID }) {
			kept = append(kept, n)
		} else {
			removed = append(removed, n)
		}
	}
	ms.nodes.Store(&kept)
	ms.mu.Unlock()
	for _, n := range removed {
		ms.connector.cfg.Logger.Info("node removed from cluster",
			slog.Uint64("node", n.ID), slog.String("address", n.Addr()))
		n.cancel()
	}
}

// addFirst registers the node of the session that Dial has opened. Reads can use it at once.
func (ms *Members) addFirst(first *Session) {
	n := ms.register(&kvdv1.Member{NodeId: first.NodeID, Address: first.remote.Addr})
	if n == nil {
		return
	}
	n.needed.Store(true)
	n.publish(first, nil)
	if !ms.connector.tasks.Go(func() { n.run(n.ctx, first) }) {
		first.close() // the Cluster is closing
		first.stream.stop()
	}
}

// register returns a new Node for m, or nil if the node is already known or the Cluster is closed.
func (ms *Members) register(m *kvdv1.Member) *Node {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	nodes := ms.All()
	i, known := search(nodes, m.GetNodeId())
	if known {
		n := nodes[i]
		n.updateAddress(m.GetAddress())
		if n.Member().GetCacheWeight() == 0 {
			n.member.Store(m)
		}
		return nil
	}
	if ms.closed {
		return nil
	}
	n := newNode(ms.connector, m)
	ms.nodes.Store(new(slices.Insert(slices.Clone(nodes), i, n)))
	return n
}

// close stops admitting nodes. It returns false if it has been called before.
func (ms *Members) close() bool {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	wasOpen := !ms.closed
	ms.closed = true
	return wasOpen
}

// awaitRDMA connects to every node and fails if a reachable node cannot be read through RDMA.
// Unreachable nodes are ignored. A handshake that timed out may only mean that all processes of a job
// are connecting at once, so awaitRDMA waits for its retries until ctx is done.
func (ms *Members) awaitRDMA(ctx context.Context) error {
	var errs []error
	ms.ConnectAll(ctx)
	for slices.ContainsFunc(ms.Sessions(), (*Session).handshakeTimedOut) && ms.connector.Pause(ctx, retryPathMin) {
	}
	for _, n := range ms.All() {
		if n.connecting() {
			return fmt.Errorf("%w: node %d did not respond in time", kvd.ErrNoRDMA, n.ID)
		}
		if s := n.sess.Load(); s != nil && s.Conn == nil {
			errs = append(errs, fmt.Errorf("node at %s: %s", s.remote.Addr, s.reason()))
		}
	}
	if len(errs) > 0 {
		return fmt.Errorf("%w: %w", kvd.ErrNoRDMA, conn.Join(errs))
	}
	return nil
}
