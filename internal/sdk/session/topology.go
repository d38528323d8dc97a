package session

import (
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// Nodes push route and membership changes on their session streams. Updates from different nodes
// may arrive in any order, so routes are ordered by term and configuration ID, and member lists by
// the meta group's log index. A client may have a session with each of hundreds of nodes, so those
// announce only the version of a new member list, and the client fetches the list from one of them.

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
func (c *connector) applyTopology(first *Session, t *kvdv1.Topology) {
	defer c.topologyUpdates.Add(1)
	s := first
	if n := first.Node(); n != nil {
		if now := n.sess.Load(); now != nil && now.stream == first.stream {
			s = now
		}
	}
	for _, r := range t.GetRoutes() {
		if s.applyRoute(r, 0) {
			c.routes.advance(c.Namespace().Shard(r.GetShard()))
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
func (c *connector) applyPendingMembers(st *stream) {
	if t := st.pendingMembers.Swap(nil); t != nil {
		c.applyMembers(st, t.GetMembers(), t.GetMembersVersion())
	}
}

// applyMembers acts on what a stream has said about the members, which may be only a version.
func (c *connector) applyMembers(st *stream, members []*kvdv1.Member, version uint64) {
	if len(members) == 0 {
		c.members.catchUp(st.opened.GetNodeId(), version)
		return
	}
	c.members.applyFrom(st.remote, members, version)
}
