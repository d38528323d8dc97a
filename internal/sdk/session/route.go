package session

import (
	"cmp"
	"context"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
)

// Shard holds the Cluster's state for one shard.
type Shard struct {
	ID    uint32
	route atomic.Pointer[Route] // may be nil or stale
	// hint is the leader named by the latest NOT_LEADER response, or zero.
	hint        atomic.Uint64
	refreshedAt atomic.Int64 // time of the last route refresh, from Env.Nanos
	near        atomic.Pointer[replicaOrder]
	used        atomic.Bool // see Routes.Use
}

// Route returns the latest route, which may be nil or stale.
func (sh *Shard) Route() *Route { return sh.route.Load() }

// SetHint names the node that Routes.Leader should try first. Zero clears the hint.
func (sh *Shard) SetHint(node uint64) { sh.hint.Store(node) }

// SetNearest sets the result of Routes.Nearest for a short period that starts at the given time.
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

// Routes follows the leader and the replicas of each shard, from what the sessions have learned. It
// is safe for concurrent use.
type Routes struct {
	env      *Env
	members  sessionList
	inflight singleflight.Group // deduplicates concurrent refreshes
}

// sessionList is what Routes needs of Members.
type sessionList interface {
	All() []*Node
	Node(id uint64) *Node
	Session(id uint64) *Session
	Sessions() []*Session
}

// Use connects to the shard's replicas in the background, and from now on to those that it gains.
func (rs *Routes) Use(sh *Shard) {
	if !sh.used.Load() {
		rs.connectReplicas(sh)
	}
}

// connectReplicas starts to connect to the shard's replicas, and returns them. If the sessions name
// none, as just after the cluster has formed, any server may be one.
func (rs *Routes) connectReplicas(sh *Shard) []*Node {
	sessions := rs.members.Sessions()
	if len(sessions) == 0 {
		return nil // see Members.keepInTouch
	}
	var replicas []*Node
	for _, s := range sessions {
		info := s.replicas[sh.ID].info.Load()
		if info == nil {
			continue
		}
		for _, id := range slices.Concat(info.voters, info.outgoing) {
			if n := rs.members.Node(id); n != nil && !slices.Contains(replicas, n) {
				replicas = append(replicas, n)
			}
		}
	}
	if len(replicas) == 0 {
		isCache := func(n *Node) bool { return n.Member().GetRole() == kvdv1.Role_ROLE_CACHE }
		replicas = slices.DeleteFunc(slices.Clone(rs.members.All()), isCache)
	}
	for _, n := range replicas {
		n.need()
	}
	sh.used.Store(true)
	return replicas
}

// awaitReplicas connects to the shard's replicas. It returns when the client can read from the leader
// and a quorum, when each replica has been tried, or after refreshTimeout.
func (rs *Routes) awaitReplicas(ctx context.Context, sh *Shard) {
	settled := func() bool {
		connecting := slices.ContainsFunc(rs.connectReplicas(sh), (*Node).connecting)
		return !connecting || rs.reachesQuorum(rs.bestRoute(sh))
	}
	if settled() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, refreshTimeout)
	defer cancel()
	for changed := rs.env.changed.Changed(); !settled(); changed = rs.env.changed.Changed() {
		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
	}
}

// reachesQuorum reports whether there are sessions with a quorum of the voters of r, which may be nil.
func (rs *Routes) reachesQuorum(r *Route) bool {
	if r == nil {
		return false
	}
	var connected uint8
	for i, id := range r.Voters {
		if rs.members.Session(id) != nil {
			connected |= 1 << i
		}
	}
	return r.Quorum.Reached(connected)
}

// reachable reports whether the client has a session with a node, or has yet to find out that it cannot.
func (rs *Routes) reachable(id uint64) bool {
	n := rs.members.Node(id)
	return n != nil && (n.Live() != nil || n.untried())
}

// bestRoute returns the route with the highest term known to any session, or nil.
func (rs *Routes) bestRoute(sh *Shard) *Route {
	var best *Route
	for _, n := range rs.members.All() {
		s := n.Live()
		if s == nil {
			continue
		}
		info := s.replicas[sh.ID].info.Load()
		if info == nil || !info.local || (best != nil && info.record.ServedTerm <= best.Term) {
			continue
		}
		if r := info.route(s); r != nil {
			best = r
		}
	}
	return best
}

// Term returns the latest term in which the shard is known to have had a leader, or zero.
func (rs *Routes) Term(sh *Shard) uint64 {
	if r := rs.bestRoute(sh); r != nil {
		return r.Term
	}
	return 0
}

// setRoute replaces the shard's route, and tells those who wait for another leader.
func (rs *Routes) setRoute(sh *Shard, r *Route) {
	if old := sh.route.Swap(r); old == nil || old.Term < r.Term {
		rs.env.changed.Notify()
	}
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
func (rs *Routes) reroute(old *Session) {
	k := rs.env.Namespace()
	for i := range k.shardState {
		sh := &k.shardState[i]
		if r := sh.route.Load(); r != nil && r.Leader == old {
			if next := rs.bestRoute(sh); next != nil && next.Term >= r.Term {
				sh.route.CompareAndSwap(r, next)
			}
		}
	}
}

// forget discards all routes, because terms start over in a successor cluster.
func (rs *Routes) forget() {
	k := rs.env.Namespace()
	for i := range k.shardState {
		sh := &k.shardState[i]
		sh.route.Store(nil)
		sh.near.Store(nil)
		sh.hint.Store(0)
	}
}

// Electing reports whether the shard is likely to have a usable leader soon. That is the case if a
// connected replica knows no leader, or names a leader that the client can reach.
func (rs *Routes) Electing(sh *Shard) bool {
	for _, s := range rs.members.Sessions() {
		info := s.replicas[sh.ID].info.Load()
		if info != nil && info.local && (info.leader == 0 || rs.reachable(info.leader)) {
			return true
		}
	}
	return false
}

// refreshTimeout bounds one request for routes or regions.
const refreshTimeout = time.Second

// Refresh returns a route other than the given stale one, querying the nodes if necessary. It
// returns nil if there is none.
func (rs *Routes) Refresh(ctx context.Context, sh *Shard, stale *Route) *Route {
	if r := sh.route.Load(); r != nil && r != stale && !r.Leader.ended.Load() {
		return r
	}
	rs.awaitReplicas(ctx, sh)
	if r := rs.bestRoute(sh); r != nil && !r.same(stale) {
		rs.setRoute(sh, r)
		return r
	}
	result := rs.inflight.DoChan("route "+strconv.FormatUint(uint64(sh.ID), 10), func() (any, error) {
		return rs.fetchRoute(sh, stale), nil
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
func (rs *Routes) RefreshedRecently(sh *Shard) bool {
	return rs.env.steady.Nanos()-sh.refreshedAt.Load() < int64(routeRefreshInterval)
}

// RefreshAsync starts a rate-limited route refresh in the background.
func (rs *Routes) RefreshAsync(sh *Shard, stale *Route) {
	have := sh.refreshedAt.Load()
	now := rs.env.steady.Nanos()
	if now-have >= int64(routeRefreshInterval) && sh.refreshedAt.CompareAndSwap(have, now) {
		rs.env.tasks.Go(func() { rs.Refresh(rs.env.ctx, sh, stale) })
	}
}

// fetchRoute queries all connected nodes concurrently and stores the resulting route. It returns as soon as
// it finds a route other than the given stale one.
func (rs *Routes) fetchRoute(sh *Shard, stale *Route) *Route {
	sh.refreshedAt.Store(rs.env.steady.Nanos())
	ctx, cancel := context.WithTimeout(rs.env.ctx, refreshTimeout)
	sessions := rs.members.Sessions()
	responses := make(chan struct{}, len(sessions))
	started := 0
	for _, s := range sessions {
		if rs.env.tasks.Go(func() {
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
		if !rs.env.tasks.Go(func() {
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
		if r := rs.bestRoute(sh); r != nil && !r.same(stale) {
			rs.setRoute(sh, r)
			return r
		}
	}
	r := rs.bestRoute(sh)
	sh.route.Store(r)
	return r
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
func (rs *Routes) Nearest(sh *Shard, now time.Time) []*Session {
	if l := sh.near.Load(); l != nil && now.Sub(l.created) < replicaOrderTTL && l.usable() {
		return l.sessions
	}
	rs.Use(sh)
	var sessions []*Session
	leader := sh.route.Load()
	for _, s := range rs.members.Sessions() {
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

// advance switches to the best known route if it is newer than the current one.
func (rs *Routes) advance(sh *Shard) {
	if sh.used.Load() {
		rs.connectReplicas(sh)
	}
	for {
		have := sh.route.Load()
		next := rs.bestRoute(sh)
		if next == nil || (have != nil && !next.newer(have)) {
			return
		}
		if sh.route.CompareAndSwap(have, next) {
			sh.hint.Store(0)
			rs.env.changed.Notify() // wake calls that are waiting for a leader
			return
		}
	}
}

// newer reports whether r has a later term than o, or the same term and a later configuration.
func (r *Route) newer(o *Route) bool {
	return cmp.Or(cmp.Compare(r.Term, o.Term), cmp.Compare(r.ConfigID, o.ConfigID)) > 0
}

// Leader returns the shard's most likely leader. The tries parameter counts earlier attempts;
// after repeated failures, the other nodes are returned in turn.
func (rs *Routes) Leader(sh *Shard, tries int) *Node {
	rs.Use(sh)
	if n := rs.members.Node(sh.hint.Load()); n != nil && !n.silent() {
		return n
	}
	if r := sh.route.Load(); r != nil && !r.Leader.ended.Load() && tries%3 != 2 {
		if n := rs.members.Node(r.Leader.NodeID); n != nil && !n.silent() {
			return n
		}
	}
	sessions := rs.members.Sessions()
	if tries%3 != 2 {
		for _, s := range sessions {
			info := s.replicas[sh.ID].info.Load()
			if info == nil || info.leader == 0 || !rs.reachable(info.leader) {
				continue
			}
			if n := rs.members.Node(info.leader); n != nil && !n.silent() {
				return n
			}
		}
	}
	// No known leader is usable, so try another node, which can redirect the call. Prefer
	// responsive nodes to avoid waiting for a timeout.
	all := rs.members.All()
	for i := range all {
		if n := all[(tries+i)%len(all)]; n.Live() != nil && !n.silent() {
			return n
		}
	}
	for i := range all {
		if n := all[(tries+i)%len(all)]; n.Live() != nil {
			return n
		}
	}
	if len(all) > 0 {
		return all[tries%len(all)]
	}
	return nil
}

// Replicas returns the nodes that hold the shard. If leaderFirst is set, the list starts at the
// leader. Otherwise the spread parameter selects the first node, which balances load. Unhealthy
// nodes come last.
func (rs *Routes) Replicas(sh *Shard, spread uint64, leaderFirst bool) []*Node {
	var leader uint64
	var list []*Node
	nodes := rs.members.All()
	voters := rs.connectReplicas(sh)
	for _, n := range nodes {
		if n.connecting() && slices.Contains(voters, n) {
			list = append(list, n)
			continue
		}
		s := n.Live()
		if s == nil {
			continue
		}
		info := s.replicas[sh.ID].info.Load()
		if info == nil || !info.local {
			continue
		}
		list = append(list, n)
		if leader == 0 {
			leader = info.leader
		}
	}
	if rt := sh.route.Load(); rt != nil {
		leader = rt.Leader.NodeID
	}
	if len(list) == 0 {
		list = nodes // the client has no connection to any replica, so try every node
	}
	if len(list) == 0 {
		return nil
	}
	first := int(spread % uint64(len(list)))
	if i := slices.IndexFunc(list, func(n *Node) bool { return n.ID == leader }); i >= 0 && leaderFirst {
		first = i
	}
	list = slices.Concat(list[first:], list[:first])
	slices.SortStableFunc(list, func(a, b *Node) int { return cmp.Compare(a.health.State(), b.health.State()) })
	return list
}
