package server

import (
	"context"

	"github.com/zeebo/xxh3"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/store/fsm"
)

// minCacheID is above all node IDs, which name the shares of servers.
const minCacheID = 1 << 62

func (c Config) isCache() bool { return c.Role == kvdv1.Role_ROLE_CACHE }

// cacheID returns the share of chunks that a cache node asks for, or zero for a server. It depends on
// neither the data directory nor the cluster, so a host keeps owning what is on its drives. Two nodes
// on one host differ in where they listen.
func (c Config) cacheID() uint64 {
	if !c.isCache() {
		return 0
	}
	return xxh3.HashString(c.Host+" "+c.ListenAddr)>>2 | minCacheID
}

// openMeta creates what fills the caches in state: the meta group's state machine on a server, and a
// mirror on a cache node.
func (n *Node) openMeta(state meta.State) {
	if n.cfg.isCache() {
		n.openMirror(state)
		return
	}
	state.Store = n.engine.Group(0)
	n.meta = fsm.New(0, state.Store, state)
}

func (n *Node) openMirror(state meta.State) {
	n.mirror = meta.NewMirror(meta.MirrorConfig{
		State:   state,
		Members: n.members,
		Dial:    n.peers.ConnTo,
		Rejoin:  func(ctx context.Context) error { return n.registrar.Rejoin(ctx) },
		FS:      n.cfg.FS,
		Dir:     n.cfg.DataDir,
		Logger:  n.log,
	})
	n.mirror.Load()
}

// attachMeta gives c this node's view of the meta group.
func (n *Node) attachMeta(c *meta.Client) {
	if n.cfg.isCache() {
		c.Group = n.mirror
		c.Machine = n.mirror
		return
	}
	c.Group = n.host.Group(0)
	c.Machine = n.meta
	c.Store = n.meta.Store
}

// wouldKnowToken reports whether this node would have the token with the given ID if it existed.
func (n *Node) wouldKnowToken(id string) bool {
	if n.cfg.isCache() {
		return n.mirror.WouldKnowToken(id)
	}
	return n.metaIsCurrent()
}

// metaIsCurrent reports whether the meta group has a leader, and this node has its latest state as far
// as it can tell without waiting.
func (n *Node) metaIsCurrent() bool {
	if n.cfg.isCache() {
		return n.mirror.IsCurrent()
	}
	group := n.host.Group(0)
	if group == nil { // the node is stopping
		return false
	}
	st := group.Status()
	return st.Leader != 0 && n.meta.AppliedIndex() >= max(st.Commit, st.LastIndex)
}
