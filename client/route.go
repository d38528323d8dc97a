package client

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/kvd-io/kvd/client/internal/writer"
	"github.com/kvd-io/kvd/storage/layout"
)

// shard holds the Client's state for one shard.
type shard struct {
	id    uint32
	route atomic.Pointer[route] // may be nil or stale
	// index is the session index: the highest log index that this Client has observed. Session
	// reads never return older state.
	index atomic.Uint64
	// hint is the leader named by the latest NOT_LEADER response, or zero.
	hint        atomic.Uint64
	refreshedAt atomic.Int64 // time of the last route refresh, from Client.steady
	near        atomic.Pointer[replicaOrder]
	writer      writer.Sequencer
}

// A route identifies a shard's leader and the voters that can confirm its leadership. A route is
// immutable.
//
// Invariant: the leader's control record was observed with ServedTerm == term before the route was
// created. The read protocol requires that observation to precede every READ that uses the route.
type route struct {
	leader   *session
	slot     uint32
	term     uint64
	configID uint64
	voters   []uint64 // node IDs; voters[i] is bit i in quorum
	quorum   quorum
	self     uint8 // the leader's bit in the voter bitmask, or zero if it is not a voter
}

// same reports whether r and o are equivalent.
func (r *route) same(o *route) bool {
	return o != nil && r.leader == o.leader && r.slot == o.slot && r.term == o.term && r.configID == o.configID
}

// bestRoute returns the route with the highest term known to any session, or nil.
func (c *Client) bestRoute(sh *shard) *route {
	var best *route
	for _, n := range *c.nodes.Load() {
		s := n.live()
		if s == nil {
			continue
		}
		info := s.replicas[sh.id].info.Load()
		if info == nil || !info.local || best != nil && info.record.ServedTerm <= best.term {
			continue
		}
		if r := info.route(s); r != nil {
			best = r
		}
	}
	return best
}

// route returns a route to s, or nil if its node is not serving as leader.
func (info *replicaInfo) route(s *session) *route {
	rec := &info.record
	if rec.ServedTerm == 0 || rec.Term > rec.ServedTerm || rec.ConfigID != info.configID {
		return nil
	}
	r := &route{leader: s, slot: info.slot, term: rec.ServedTerm, configID: rec.ConfigID}
	var ok bool
	if r.voters, r.quorum, ok = makeQuorum(info.voters, info.outgoing); !ok {
		// A one-sided quorum check is impossible with this configuration, but the route still
		// identifies the leader for RPCs.
		r.voters, r.quorum = nil, quorum{}
		return r
	}
	if i := slices.Index(r.voters, s.nodeID); i >= 0 {
		r.self = 1 << i
	}
	return r
}

// reroute updates the routes that still use the given session, which has been replaced. Otherwise
// the next read on each route would have to fail once to discover the change.
func (c *Client) reroute(old *session) {
	k := c.cluster()
	for i := range k.shard {
		sh := &k.shard[i]
		if r := sh.route.Load(); r != nil && r.leader == old {
			if next := c.bestRoute(sh); next != nil && next.term >= r.term {
				sh.route.CompareAndSwap(r, next)
			}
		}
	}
}

// electing reports whether the shard is likely to have a usable leader soon. That is the case if a
// connected replica knows no leader, or names a leader that the client is connected to.
func (c *Client) electing(sh *shard) bool {
	for _, s := range c.liveSessions() {
		info := s.replicas[sh.id].info.Load()
		if info != nil && info.local && (info.leader == 0 || c.sessionOf(info.leader) != nil) {
			return true
		}
	}
	return false
}

// refreshTimeout bounds one request for routes or regions.
const refreshTimeout = time.Second

// refreshRoute returns a route other than the given stale one, querying the nodes if necessary. It
// returns nil if there is none.
func (c *Client) refreshRoute(ctx context.Context, sh *shard, stale *route) *route {
	if r := sh.route.Load(); r != nil && r != stale && !r.leader.ended.Load() {
		return r
	}
	if r := c.bestRoute(sh); r != nil && !r.same(stale) {
		sh.route.Store(r)
		return r
	}
	result := c.inflight.DoChan("route "+strconv.FormatUint(uint64(sh.id), 10), func() (any, error) {
		return c.fetchRoute(sh, stale), nil
	})
	select {
	case <-ctx.Done():
		return nil
	case r := <-result:
		if r := r.Val.(*route); r != nil && !r.same(stale) {
			return r
		}
		return nil
	}
}

// routeRefreshInterval rate-limits route refreshes triggered by gRPC fallbacks.
const routeRefreshInterval = 250 * time.Millisecond

// refreshedRecently reports whether the route was refreshed within routeRefreshInterval.
func (c *Client) refreshedRecently(sh *shard) bool {
	return c.steady.Nanos()-sh.refreshedAt.Load() < int64(routeRefreshInterval)
}

// refreshRouteAsync starts a rate-limited route refresh in the background.
func (c *Client) refreshRouteAsync(sh *shard, stale *route) {
	have, now := sh.refreshedAt.Load(), c.steady.Nanos()
	if now-have >= int64(routeRefreshInterval) && sh.refreshedAt.CompareAndSwap(have, now) {
		c.tasks.Go(func() { c.refreshRoute(c.ctx, sh, stale) })
	}
}

// fetchRoute queries all nodes concurrently and stores the resulting route. It returns as soon as
// it finds a route other than the given stale one.
func (c *Client) fetchRoute(sh *shard, stale *route) *route {
	sh.refreshedAt.Store(c.steady.Nanos())
	ctx, cancel := context.WithTimeout(c.ctx, refreshTimeout)
	sessions := c.liveSessions()
	responses := make(chan struct{}, len(sessions))
	started := 0
	for _, s := range sessions {
		if c.tasks.Go(func() {
			// On failure the session keeps its previously fetched routes.
			_ = s.fetchRoutes(ctx, []uint32{sh.id})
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

// refreshTable fetches the address of the shard's index table from the session's node.
func (c *Client) refreshTable(ctx context.Context, sh *shard, s *session) {
	select {
	case <-ctx.Done():
	case <-c.refreshTableAsync(sh, s):
	}
}

// refreshTableAsync is like refreshTable but does not wait.
func (c *Client) refreshTableAsync(sh *shard, s *session) <-chan singleflight.Result {
	return c.once(fmt.Sprintf("table %d %d", s.serial, sh.id), func(ctx context.Context) error {
		return s.fetchRoutes(ctx, []uint32{sh.id})
	})
}

// loadRegion fetches a memory region's descriptor and adds it to the session.
func (c *Client) loadRegion(ctx context.Context, s *session, region uint32) {
	select {
	case <-ctx.Done():
	case <-c.loadRegionAsync(s, region):
	}
}

// loadRegionAsync is like loadRegion but does not wait.
func (c *Client) loadRegionAsync(s *session, region uint32) <-chan singleflight.Result {
	return c.once(fmt.Sprintf("region %d %d", s.serial, region), func(ctx context.Context) error {
		return s.fetchRegions(ctx, []uint32{region})
	})
}

// prefetchRegion starts fetching the descriptor of the memory region that contains the given
// address. It does nothing if the region is already known or was recently unavailable.
func (c *Client) prefetchRegion(s *session, at layout.Place) {
	if s.bytesAt(at.Region, at.Offset) == 0 && !s.regionUnavailable(at.Region) {
		c.loadRegionAsync(s, at.Region)
	}
}

// once runs f in the background unless a call with the same key is in flight.
func (c *Client) once(key string, f func(ctx context.Context) error) <-chan singleflight.Result {
	return c.inflight.DoChan(key, func() (any, error) {
		result := make(chan error, 1)
		if !c.tasks.Go(func() {
			ctx, cancel := context.WithTimeout(c.ctx, refreshTimeout)
			defer cancel()
			result <- f(ctx)
		}) {
			return nil, ErrClosed
		}
		return nil, <-result
	})
}

// liveSessions returns the usable sessions, sorted by node ID.
func (c *Client) liveSessions() []*session {
	var list []*session
	for _, n := range c.sortedNodes() {
		if s := n.live(); s != nil {
			list = append(list, s)
		}
	}
	return list
}

func (c *Client) sortedNodes() []*node {
	var list []*node
	for _, n := range *c.nodes.Load() {
		list = append(list, n)
	}
	slices.SortFunc(list, func(a, b *node) int { return cmp.Compare(a.id, b.id) })
	return list
}

// sessionOf returns a node's usable session, or nil.
func (c *Client) sessionOf(id uint64) *session {
	n := (*c.nodes.Load())[id]
	if n == nil {
		return nil
	}
	return n.live()
}

// slotOn returns the slot of the shard's control record. ok is false if the slot is unknown or the
// node cannot be read one-sided.
func (s *session) slotOn(shard uint32) (slot uint32, ok bool) {
	info := s.replicas[shard].info.Load()
	if info == nil || !info.local || s.conn == nil || s.ended.Load() {
		return 0, false
	}
	return info.slot, true
}

// replicaOrder caches a shard's replicas sorted by latency.
type replicaOrder struct {
	created  time.Time
	sessions []*session
}

// replicaOrderTTL is how long a replicaOrder is reused. The order affects only performance.
const replicaOrderTTL = time.Second

// nearest returns the sessions to the shard's replicas that can be read one-sided, nearest first,
// for use by reads without a quorum check. The caller must not modify the result.
func (c *Client) nearest(sh *shard, now time.Time) []*session {
	if l := sh.near.Load(); l != nil && now.Sub(l.created) < replicaOrderTTL && l.usable() {
		return l.sessions
	}
	l := &replicaOrder{created: now}
	leader := sh.route.Load()
	for _, s := range c.liveSessions() {
		if _, ok := s.slotOn(sh.id); ok {
			l.sessions = append(l.sessions, s)
		}
	}
	slices.SortStableFunc(l.sessions, func(a, b *session) int {
		if d := cmp.Compare(a.distance(), b.distance()); d != 0 {
			return d
		}
		// Prefer the leader on ties. Write responses report where the value is in the leader's
		// memory, so those locations are the most likely to be cached.
		if leader != nil && leader.leader == a {
			return -1
		}
		if leader != nil && leader.leader == b {
			return 1
		}
		return cmp.Compare(a.nodeID, b.nodeID)
	})
	sh.near.Store(l)
	return l.sessions
}

// usable reports whether any session in the list is still open.
func (l *replicaOrder) usable() bool {
	return slices.ContainsFunc(l.sessions, func(s *session) bool { return !s.ended.Load() })
}

// distance is a sort key that ranks shared memory first and other sessions by batch latency.
func (s *session) distance() int64 {
	if s.sync {
		return -1
	}
	if s.slow.Load() {
		return 1 << 62
	}
	return s.latency.Load() / int64(100*time.Microsecond)
}

// hashKey returns the key's hash and shard.
func (k *cluster) hashKey(key []byte) (layout.KeyHash, *shard) {
	h := layout.HashKey(k.seed, key)
	return h, &k.shard[h.Shard(k.shards)]
}
