package session

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// A cluster's successor is one that has started from its state, or that kvd recover has made of it. It
// keeps the hash seed, the cache namespaces and their revisions, so a client can go on with everything
// that it has cached about those. It also keeps the namespaces that evict, without their values. Node IDs
// and Raft terms start over, and the shards' log indexes are unrelated to the old ones.

// lineage is what a client knows about its place among clusters. It is safe for concurrent use.
type lineage struct {
	following sync.Mutex // held while the client moves on; acquired before mu

	mu        sync.Mutex
	current   *kvdv1.SessionOpened // from a node of the client's cluster
	unrelated bool                 // the latest node that answered is not of that cluster or a successor
	epoch     context.Context      // done once the client leaves that cluster; nil until it is needed
	endEpoch  context.CancelCauseFunc
}

var errSuccessor = errors.New("the cluster was replaced by its successor")

// WatchSuccessor returns a context that is done before the client moves on from its current cluster.
func (c *Cluster) WatchSuccessor() context.Context {
	l := &c.connector.lineage
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.epoch == nil {
		l.epoch, l.endEpoch = context.WithCancelCause(context.Background())
	}
	return l.epoch
}

// note records that a node of the client's cluster has opened a session.
func (l *lineage) note(o *kvdv1.SessionOpened) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.unrelated = false
	if l.current == nil {
		l.current = o
	}
}

// sameNamespace reports whether the sessions, which are with related clusters, have the same namespace.
func sameNamespace(next, previous *kvdv1.SessionOpened) bool {
	return next.GetShards() == previous.GetShards() &&
		next.GetNamespaceId() == previous.GetNamespaceId() &&
		next.GetOrigin() == previous.GetOrigin() &&
		next.GetEvict() == previous.GetEvict() &&
		next.GetWritable() == previous.GetWritable()
}

// follows reports whether the client would move on to a successor. The successor of a replicated
// namespace lacks its keys, and must not pass for it. A namespace that evicts may lose them at any time.
func (c *connector) follows() bool {
	ns := c.Namespace()
	return ns != nil && (ns.Origin != "" || ns.Evicts) && c.cfg.ClusterID == ""
}

// awaitsSuccessor reports whether a node of another cluster may yet turn out to be a successor's.
func (c *connector) awaitsSuccessor() bool {
	c.lineage.mu.Lock()
	defer c.lineage.mu.Unlock()
	return c.follows() && !c.lineage.unrelated
}

// followSuccessor is called when the node at r has rejected a session, because it belongs to another
// cluster. It moves the client there if that is a successor, and returns the attempt's error.
func (c *connector) followSuccessor(ctx context.Context, r *conn.Remote, rejection error) error {
	// Clusters that have only read the same state are not ordered, so a client never leaves a live one.
	if !c.follows() || slices.ContainsFunc(c.members.Sessions(), (*Session).withServer) {
		return rejection
	}
	var opened *kvdv1.SessionOpened
	st, err := c.startStream(ctx, ctx, r, r.AnyCluster(), c.sessionRequest())
	switch {
	case err == nil:
		st.stop()
		opened = st.opened
	case errors.Is(err, kvd.ErrIncompatible):
		return err
	case !conn.Permanent(err):
		return err // it may still be loading the state
	}

	c.lineage.following.Lock()
	defer c.lineage.following.Unlock()
	if r.Epoch == c.pool.Epoch() {
		previous := c.pool.ClusterID()
		if !c.lineage.advance(opened) {
			return rejection
		}
		c.cfg.Logger.Warn("the cluster was replaced; continuing with its successor",
			"namespace", c.cfg.Namespace, "previous", previous, "cluster", opened.GetClusterId())
		c.members.replace(opened)
		c.routes.forget()
		c.changed.Notify()
	}
	return fmt.Errorf("%w: node at %s belongs to the cluster's successor", kvd.ErrUnavailable, r.Addr)
}

// advance makes the cluster of o, which may be nil, the current one if it is a successor.
func (l *lineage) advance(o *kvdv1.SessionOpened) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.unrelated = !o.Ancestry().Succeeds(l.current.Ancestry()) || !sameNamespace(o, l.current)
	if l.unrelated {
		return false
	}
	l.current = o
	if l.epoch != nil {
		l.endEpoch(errSuccessor)
		l.epoch = nil
	}
	return true
}

func (s *Session) withServer() bool {
	n := s.Node()
	return n != nil && n.Member().GetRole() == kvdv1.Role_ROLE_SERVER
}
