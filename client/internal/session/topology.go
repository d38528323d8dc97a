package session

import (
	"cmp"
	"log/slog"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// Nodes push route and membership changes on their session streams. Updates from different nodes
// may arrive in any order, so routes are ordered by term and configuration ID, and member lists by
// the meta group's log index.

// listen processes the stream's events in the background. s is the stream's first session.
func (st *stream) listen(s *Session) {
	s.c.tasks.Go(func() {
		for {
			e, err := st.in.Recv()
			if closing := e.GetClosing(); err == nil && closing != nil {
				err = closedByNode(closing)
			}
			if err != nil {
				st.ended <- err
				return
			}
			if t := e.GetTopology(); t != nil {
				s.c.applyTopology(s, t)
			}
		}
	})
}

// applyTopology applies an update pushed by a node to the stream's current session. The argument
// first is the stream's original session, which a reconnect may have replaced.
func (c *Cluster) applyTopology(first *Session, t *kvdv1.Topology) {
	defer c.topologyUpdates.Add(1)
	s := first
	if n := (*c.nodes.Load())[first.NodeID]; n != nil {
		if now := n.sess.Load(); now != nil && now.stream == first.stream {
			s = now
		}
	}
	for _, r := range t.GetRoutes() {
		if s.applyRoute(r, 0) {
			c.advanceRoute(&c.Namespace().shardState[r.GetShard()])
		}
	}
	if t.GetMembersVersion() == 0 {
		return
	}
	// Apply the member list only after Node.publish has made this session available. Until then,
	// the Cluster may not know the session's node, so the list would make it open a second session
	// to that node and leak this one.
	first.stream.pendingMembers.Store(t)
	if first.published.Load() {
		c.applyPendingMembers(first.stream)
	}
}

// applyPendingMembers applies the stream's deferred member list, if any.
func (c *Cluster) applyPendingMembers(st *stream) {
	if t := st.pendingMembers.Swap(nil); t != nil {
		c.applyMembers(t.GetMembers(), t.GetMembersVersion())
	}
}

// advanceRoute switches to the best known route if it is newer than the current one.
func (c *Cluster) advanceRoute(sh *Shard) {
	for {
		have := sh.route.Load()
		next := c.bestRoute(sh)
		if next == nil || have != nil && !next.newer(have) {
			return
		}
		if sh.route.CompareAndSwap(have, next) {
			sh.hint.Store(0)
			c.changed.Notify() // wake calls that are waiting for a leader
			return
		}
	}
}

// newer reports whether r has a later term than o, or the same term and a later configuration.
func (r *Route) newer(o *Route) bool {
	return cmp.Or(cmp.Compare(r.Term, o.Term), cmp.Compare(r.ConfigID, o.ConfigID)) > 0
}

// membership describes the newest cluster member list that the Cluster has received.
type membership struct {
	version uint64 // meta group log index, or zero if unknown
	newest  uint64 // highest node ID known at that version
}

// applyMembers applies a member list unless it is outdated. A list with version zero can only add
// nodes that have not been seen before.
func (c *Cluster) applyMembers(members []*kvdv1.Member, version uint64) {
	c.membersMu.Lock()
	defer c.membersMu.Unlock()
	m := &c.members
	switch {
	case version != 0 && version < m.version:
		return
	case version != 0 && len(members) > 0:
		m.version = version
		for _, x := range members {
			m.newest = max(m.newest, x.GetNodeId())
		}
		for id := range *c.nodes.Load() {
			m.newest = max(m.newest, id)
		}
		c.removeNonMembers(members)
		for _, x := range members {
			if n := (*c.nodes.Load())[x.GetNodeId()]; n != nil {
				n.member.Store(x)
			}
		}
	case m.version != 0:
		// This list may be outdated, so do not let it restore removed nodes. Node IDs only
		// increase, so an unknown ID up to m.newest must belong to a removed node.
		members = slices.DeleteFunc(slices.Clone(members), func(x *kvdv1.Member) bool {
			return x.GetNodeId() <= m.newest && (*c.nodes.Load())[x.GetNodeId()] == nil
		})
	}
	c.addMembers(members)
}

// removeNonMembers disconnects from the nodes that are not in members.
func (c *Cluster) removeNonMembers(members []*kvdv1.Member) {
	c.mu.Lock()
	next := make(map[uint64]*Node)
	var removed []*Node
	for id, n := range *c.nodes.Load() {
		if slices.ContainsFunc(members, func(m *kvdv1.Member) bool { return m.GetNodeId() == id }) {
			next[id] = n
		} else {
			removed = append(removed, n)
		}
	}
	if len(removed) > 0 {
		c.nodes.Store(&next)
	}
	c.mu.Unlock()
	for _, n := range removed {
		c.cfg.Logger.Info("node removed from cluster", slog.Uint64("node", n.ID), slog.String("address", n.Addr()))
		n.cancel()
	}
}
