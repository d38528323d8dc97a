package session

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/internal/nodehealth"
	"github.com/kvd-io/kvd/storage/layout"
)

// Shard holds the Cluster's state for one shard.
type Shard struct {
	ID    uint32
	route atomic.Pointer[Route] // may be nil or stale
	// hint is the leader named by the latest NOT_LEADER response, or zero.
	hint        atomic.Uint64
	refreshedAt atomic.Int64 // time of the last route refresh, from Cluster.steady
	near        atomic.Pointer[replicaOrder]
}

// Route returns the latest route, which may be nil or stale.
func (sh *Shard) Route() *Route { return sh.route.Load() }

// SetHint names the node that Cluster.Leader should try first. Zero clears the hint.
func (sh *Shard) SetHint(node uint64) { sh.hint.Store(node) }

// SetNearest sets the result of Cluster.Nearest for a short period that starts at the given time.
func (sh *Shard) SetNearest(sessions []*Session, at time.Time) {
	sh.near.Store(&replicaOrder{created: at, sessions: sessions})
}

// A Route identifies a shard's leader and the voters that can confirm its leadership. A route is
// immutable.
//
// Invariant: the leader's control record was observed with ServedTerm == term before the route was
// created. The read protocol requires that observation to precede every READ that uses the route.
type Route struct {
	Leader   *Session
	Slot     uint32
	Term     uint64
	ConfigID uint64
	Voters   []uint64 // node IDs; voters[i] is bit i in quorum
	Quorum   quorum
	Self     uint8 // the leader's bit in the voter bitmask, or zero if it is not a voter
}

// same reports whether r and o are equivalent.
func (r *Route) same(o *Route) bool {
	return o != nil && r.Leader == o.Leader && r.Slot == o.Slot && r.Term == o.Term && r.ConfigID == o.ConfigID
}

// bestRoute returns the route with the highest term known to any session, or nil.
func (c *Cluster) bestRoute(sh *Shard) *Route {
	var best *Route
	for _, n := range *c.nodes.Load() {
		s := n.Live()
		if s == nil {
			continue
		}
		info := s.replicas[sh.ID].info.Load()
		if info == nil || !info.local || best != nil && info.record.ServedTerm <= best.Term {
			continue
		}
		if r := info.route(s); r != nil {
			best = r
		}
	}
	return best
}

// route returns a route to s, or nil if its node is not serving as leader.
func (info *ReplicaInfo) route(s *Session) *Route {
	rec := &info.record
	if rec.ServedTerm == 0 || rec.Term > rec.ServedTerm || rec.ConfigID != info.configID {
		return nil
	}
	r := &Route{Leader: s, Slot: info.slot, Term: rec.ServedTerm, ConfigID: rec.ConfigID}
	var ok bool
	r.Voters, r.Quorum, ok = makeQuorum(info.voters, info.outgoing)
	if !ok {
		// A one-sided quorum check is impossible with this configuration, but the route still
		// identifies the leader for RPCs.
		r.Voters, r.Quorum = nil, quorum{}
		return r
	}
	if i := slices.Index(r.Voters, s.NodeID); i >= 0 {
		r.Self = 1 << i
	}
	return r
}

// reroute updates the routes that still use the given session, which has been replaced. Otherwise
// the next read on each route would have to fail once to discover the change.
func (c *Cluster) reroute(old *Session) {
	k := c.Namespace()
	for i := range k.shardState {
		sh := &k.shardState[i]
		if r := sh.route.Load(); r != nil && r.Leader == old {
			if next := c.bestRoute(sh); next != nil && next.Term >= r.Term {
				sh.route.CompareAndSwap(r, next)
			}
		}
	}
}

// Electing reports whether the shard is likely to have a usable leader soon. That is the case if a
// connected replica knows no leader, or names a leader that the client is connected to.
func (c *Cluster) Electing(sh *Shard) bool {
	for _, s := range c.Sessions() {
		info := s.replicas[sh.ID].info.Load()
		if info != nil && info.local && (info.leader == 0 || c.Session(info.leader) != nil) {
			return true
		}
	}
	return false
}

// refreshTimeout bounds one request for routes or regions.
const refreshTimeout = time.Second

// RefreshRoute returns a route other than the given stale one, querying the nodes if necessary. It
// returns nil if there is none.
func (c *Cluster) RefreshRoute(ctx context.Context, sh *Shard, stale *Route) *Route {
	if r := sh.route.Load(); r != nil && r != stale && !r.Leader.ended.Load() {
		return r
	}
	if r := c.bestRoute(sh); r != nil && !r.same(stale) {
		sh.route.Store(r)
		return r
	}
	result := c.inflight.DoChan("route "+strconv.FormatUint(uint64(sh.ID), 10), func() (any, error) {
		return c.fetchRoute(sh, stale), nil
	})
	select {
	case <-ctx.Done():
		return nil
	case r := <-result:
		if r := r.Val.(*Route); r != nil && !r.same(stale) {
			return r
		}
		return nil
	}
}

// routeRefreshInterval rate-limits route refreshes triggered by gRPC fallbacks.
const routeRefreshInterval = 250 * time.Millisecond

// RefreshedRecently reports whether the route was refreshed within routeRefreshInterval.
func (c *Cluster) RefreshedRecently(sh *Shard) bool {
	return c.steady.Nanos()-sh.refreshedAt.Load() < int64(routeRefreshInterval)
}

// RefreshRouteAsync starts a rate-limited route refresh in the background.
func (c *Cluster) RefreshRouteAsync(sh *Shard, stale *Route) {
	have := sh.refreshedAt.Load()
	now := c.steady.Nanos()
	if now-have >= int64(routeRefreshInterval) && sh.refreshedAt.CompareAndSwap(have, now) {
		c.tasks.Go(func() { c.RefreshRoute(c.ctx, sh, stale) })
	}
}

// fetchRoute queries all nodes concurrently and stores the resulting route. It returns as soon as
// it finds a route other than the given stale one.
func (c *Cluster) fetchRoute(sh *Shard, stale *Route) *Route {
	sh.refreshedAt.Store(c.steady.Nanos())
	ctx, cancel := context.WithTimeout(c.ctx, refreshTimeout)
	sessions := c.Sessions()
	responses := make(chan struct{}, len(sessions))
	started := 0
	for _, s := range sessions {
		if c.tasks.Go(func() {
			// On failure the session keeps its previously fetched routes.
			_ = s.FetchRoutes(ctx, []uint32{sh.ID})
			responses <- struct{}{}
		}) {
			started++
		}
	}
	// Let the remaining requests finish in the background.
	rest := started
	defer func() {
		if !c.tasks.Go(func() {
			for range rest {
				<-responses
			}
			cancel()
		}) {
			cancel()
		}
	}()
	for rest > 0 {
		<-responses
		rest--
		if r := c.bestRoute(sh); r != nil && !r.same(stale) {
			sh.route.Store(r)
			return r
		}
	}
	r := c.bestRoute(sh)
	sh.route.Store(r)
	return r
}

// RefreshTable fetches the address of the shard's index table from the session's node.
func (c *Cluster) RefreshTable(ctx context.Context, sh *Shard, s *Session) {
	select {
	case <-ctx.Done():
	case <-c.RefreshTableAsync(sh, s):
	}
}

// RefreshTableAsync is like RefreshTable but does not wait.
func (c *Cluster) RefreshTableAsync(sh *Shard, s *Session) <-chan singleflight.Result {
	return c.once(fmt.Sprintf("table %d %d", s.serial, sh.ID), func(ctx context.Context) error {
		return s.FetchRoutes(ctx, []uint32{sh.ID})
	})
}

// LoadRegion makes a memory region readable in a session that has a connection.
func (c *Cluster) LoadRegion(ctx context.Context, s *Session, region uint32) {
	select {
	case <-ctx.Done():
	case <-c.loadRegionAsync(s, region):
	}
}

// loadRegionAsync is like LoadRegion but does not wait.
func (c *Cluster) loadRegionAsync(s *Session, region uint32) <-chan singleflight.Result {
	return c.once(fmt.Sprintf("region %d %d", s.serial, region), func(ctx context.Context) error {
		return s.regions.load(ctx, region)
	})
}

// PrefetchRegion starts fetching the descriptor of the memory region that contains the given
// address. It does nothing if the region is already known or was recently unavailable.
func (c *Cluster) PrefetchRegion(s *Session, at layout.Place) {
	if s.BytesAt(at.Region, at.Offset) == 0 && !s.RegionUnavailable(at.Region) {
		c.loadRegionAsync(s, at.Region)
	}
}

// once runs f in the background unless a call with the same key is in flight.
func (c *Cluster) once(key string, f func(ctx context.Context) error) <-chan singleflight.Result {
	return c.inflight.DoChan(key, func() (any, error) {
		result := make(chan error, 1)
		if !c.tasks.Go(func() {
			ctx, cancel := context.WithTimeout(c.ctx, refreshTimeout)
			defer cancel()
			result <- f(ctx)
		}) {
			return nil, conn.ErrClosed
		}
		return nil, <-result
	})
}

// Sessions returns the usable sessions, sorted by node ID.
func (c *Cluster) Sessions() []*Session {
	var list []*Session
	for _, n := range c.Nodes() {
		if s := n.Live(); s != nil {
			list = append(list, s)
		}
	}
	return list
}

// Nodes returns all known members, sorted by ID.
func (c *Cluster) Nodes() []*Node {
	var list []*Node
	for _, n := range *c.nodes.Load() {
		list = append(list, n)
	}
	slices.SortFunc(list, func(a, b *Node) int { return cmp.Compare(a.ID, b.ID) })
	return list
}

// Session returns a node's usable session, or nil.
func (c *Cluster) Session(id uint64) *Session {
	n := (*c.nodes.Load())[id]
	if n == nil {
		return nil
	}
	return n.Live()
}

// SlotOn returns the slot of the shard's control record. ok is false if the slot is unknown or the
// node cannot be read one-sided.
func (s *Session) SlotOn(shard uint32) (slot uint32, ok bool) {
	info := s.replicas[shard].info.Load()
	if info == nil || !info.local || s.Conn == nil || s.ended.Load() {
		return 0, false
	}
	return info.slot, true
}

// replicaOrder caches a shard's replicas sorted by latency.
type replicaOrder struct {
	created  time.Time
	sessions []*Session
}

// replicaOrderTTL is how long a replicaOrder is reused. The order affects only performance.
const replicaOrderTTL = time.Second

// Nearest returns the sessions to the shard's replicas that can be read one-sided, nearest first,
// for use by reads without a quorum check. The caller must not modify the result.
func (c *Cluster) Nearest(sh *Shard, now time.Time) []*Session {
	if l := sh.near.Load(); l != nil && now.Sub(l.created) < replicaOrderTTL && l.usable() {
		return l.sessions
	}
	var sessions []*Session
	leader := sh.route.Load()
	for _, s := range c.Sessions() {
		if _, ok := s.SlotOn(sh.ID); ok {
			sessions = append(sessions, s)
		}
	}
	slices.SortStableFunc(sessions, func(a, b *Session) int {
		if d := cmp.Compare(a.Distance(), b.Distance()); d != 0 {
			return d
		}
		// Prefer the leader on ties. Write responses report where the value is in the leader's
		// memory, so those locations are the most likely to be cached.
		if leader != nil && leader.Leader == a {
			return -1
		}
		if leader != nil && leader.Leader == b {
			return 1
		}
		return cmp.Compare(a.NodeID, b.NodeID)
	})
	sh.SetNearest(sessions, now)
	return sessions
}

// usable reports whether any session in the list is still open.
func (l *replicaOrder) usable() bool {
	return slices.ContainsFunc(l.sessions, func(s *Session) bool { return !s.ended.Load() })
}

// Distance is a sort key that ranks shared memory first and other sessions by batch latency.
func (s *Session) Distance() int64 {
	if s.Sync {
		return -1
	}
	if s.Health.State() != nodehealth.Healthy {
		return 1 << 62
	}
	return s.latency.Load() / int64(100*time.Microsecond)
}
