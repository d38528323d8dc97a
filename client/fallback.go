package client

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/loccache"
	"github.com/kvd-io/kvd/storage/layout"
)

// overGRPC performs the read as an RPC to the leader or, for weaker consistency, to any
// sufficiently up-to-date replica. why is recorded as the fallback reason.
func (r *readCall) overGRPC(why reason) error {
	if r.c.Origin() != "" && r.consistency == Linearizable {
		// Let the caller fetch the manifest with a Resolve RPC, which handles many keys at once and
		// creates missing manifests.
		r.c.count.fallbacks[why].Add(1)
		r.c.count.gets[r.consistency][viaGRPC].Add(1)
		return errUnresolved
	}
	r.ensureDeadline()
	r.why = why
	r.g = r.g.nextAttempt() // an in-flight READ must not overwrite the response in a Buffer
	sh := r.g.sh
	req := &kvdv1.GetRequest{NamespaceId: r.c.cluster().namespace, Key: r.key, Fallback: why.String()}
	var resp *kvdv1.GetResponse
	var from *node
	rpc := func(ctx context.Context, n *node, rem *conn.Remote) (err error) {
		resp, err = rem.KV.Get(ctx, req)
		from = n
		return conn.FromRPC(rem.Addr, err)
	}
	var err error
	if r.consistency == Linearizable {
		req.Consistency = kvdv1.Consistency_CONSISTENCY_LINEARIZABLE
		call := leaderCall{c: r.c, sh: sh, op: "get"}
		err = call.run(r.ctx, rpc)
	} else {
		err = r.callReplicas(req, rpc)
	}
	if err != nil {
		return err
	}
	r.refreshStaleRoute(from)
	r.c.count.fallbacks[why].Add(1)
	r.c.count.gets[r.consistency][viaGRPC].Add(1)
	if !resp.GetFound() {
		storeMax(&sh.index, resp.GetApplied())
		return ErrNotFound
	}
	storeMax(&sh.index, resp.GetVersion())
	r.c.cacheLocation(sh, r.g.hash, from, resp.GetLocation(), resp.GetVersion())
	data, expiry := resp.GetValue(), resp.GetExpiresUnixMs()
	if expiry != 0 && expiry <= r.c.cfg.Clock.Now().UnixMilli() {
		return ErrNotFound
	}
	if m := resp.GetManifest(); len(m) > 0 {
		return foundManifest(r.key, m, resp.GetVersion(), expiry)
	}
	r.borrow = r.buf == nil && cap(r.dst) < len(data) // return the response's slice rather than allocate a copy
	return r.deliver(data, resp.GetVersion(), expiry)
}

// refreshStaleRoute refreshes the route in the background after a gRPC read, unless the response
// shows that the route is current and usable, or one-sided reads are disabled. gRPC reads check no
// control records, so the client could otherwise miss a new leader that supports one-sided reads.
func (r *readCall) refreshStaleRoute(from *node) {
	switch r.why {
	case reasonForced, reasonTwoSided:
		return // one-sided reads are disabled, so a new route would not help
	}
	rt := r.g.sh.route.Load()
	if rt == nil || r.consistency != Linearizable || r.why == reasonQuorumSize || from.id != rt.leader.nodeID {
		r.c.refreshRouteAsync(r.g.sh, rt)
	}
}

// callReplicas tries each replica in turn until one succeeds, an error is permanent or the call
// times out.
func (r *readCall) callReplicas(req *kvdv1.GetRequest, rpc rpcFunc) error {
	backoff := r.c.newBackoff(r.g.sh.id)
	for round := 0; ; round++ {
		// Recompute the minimum applied index on each retry, since concurrent calls may raise it.
		if req.Consistency = kvdv1.Consistency_CONSISTENCY_STALE; r.consistency == Session || r.lag.set {
			// The server has no lag option, so a read with WithMaxLag is also sent as a Session
			// read with a minimum applied index.
			req.Consistency, req.MinApplied = kvdv1.Consistency_CONSISTENCY_SESSION, r.minApplied()
		}
		for _, n := range r.replicaNodes() {
			if err := r.checkDone(); err != nil {
				return err
			}
			err := n.tryWithTimeout(r.ctx, n.c.rpcTimeout(round), rpc)
			if err == nil {
				return nil
			}
			if r.last = err; r.c.permanent(err) {
				return fmt.Errorf("get: %w", err)
			}
		}
		if err := r.checkDone(); err != nil {
			return err
		}
		r.c.pauseFor(r.ctx, max(backoff.Next(), conn.RetryAfter(r.last)))
	}
}

// replicaNodes returns the replicas to try, in order. A read starts at the leader if it needs a
// minimum applied index. It also starts there if the key was not in memory, because only the leader
// loads large values into memory. Other reads are spread over the replicas by key.
func (r *readCall) replicaNodes() []*node {
	return r.c.replicaNodes(r.g.sh, r.g.hash.Lo, r.consistency == Session || r.lag.set || r.why == reasonIncomplete)
}

// replicaNodes returns the nodes that hold the shard. If leaderFirst is set, the list starts at the
// leader. Otherwise the spread parameter selects the first node, which balances load. Unresponsive
// nodes come last.
func (c *Client) replicaNodes(sh *shard, spread uint64, leaderFirst bool) []*node {
	var leader uint64
	var list []*node
	nodes := c.sortedNodes()
	for _, n := range nodes {
		s := n.live()
		if s == nil {
			continue
		}
		info := s.replicas[sh.id].info.Load()
		if info == nil || !info.local {
			continue
		}
		list = append(list, n)
		if leader == 0 {
			leader = info.leader
		}
	}
	if rt := sh.route.Load(); rt != nil {
		leader = rt.leader.nodeID
	}
	if len(list) == 0 {
		list = nodes // the client has no connection to any replica, so try every node
	}
	if len(list) == 0 {
		return nil
	}
	first := int(spread % uint64(len(list)))
	if i := slices.IndexFunc(list, func(n *node) bool { return n.id == leader }); i >= 0 && leaderFirst {
		first = i
	}
	list = slices.Concat(list[first:], list[:first])
	slices.SortStableFunc(list, func(a, b *node) int { return cmp.Compare(a.penalty(), b.penalty()) })
	return list
}

// cacheLocation caches a location from an RPC response. The next read validates it.
func (c *Client) cacheLocation(sh *shard, h layout.KeyHash, n *node, l *kvdv1.Location, version uint64) {
	s := n.live()
	if l == nil || s == nil || s.conn == nil || l.GetBootId() != s.bootID {
		return
	}
	at := layout.Place{Region: l.GetRegion(), Offset: l.GetOffset()}
	if at.Region == 0 || at.Region > layout.MaxRegion || at.Offset%layout.Unit != 0 ||
		l.GetLength() <= layout.HeaderSize || l.GetLength() > layout.MaxObjectSize {
		return
	}
	c.cache.Put(h, s.epoch, loccache.Location{
		Place: at, Length: l.GetLength(), Version: version, Gen: l.GetLayoutGen(),
	})
	c.prefetchRegion(s, at)
	if info := s.replicas[sh.id].info.Load(); info == nil || info.tableGen < l.GetLayoutGen() {
		c.refreshTableAsync(sh, s)
	}
}
