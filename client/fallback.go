package client

import (
	"context"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/loccache"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// overGRPC performs the read as an RPC to the leader or, for weaker consistency, to any
// sufficiently up-to-date replica. why is recorded as the fallback reason.
func (r *readCall) overGRPC(why reason) error {
	if r.c.Origin() != "" && r.consistency == Linearizable {
		// Let the caller fetch the manifest with a Resolve RPC, which handles many keys at once and
		// creates missing manifests.
		r.c.count.fallbacks[why].Add(1)
		r.c.count.gets[r.consistency][session.ViaGRPC].Add(1)
		return errUnresolved
	}
	r.ensureDeadline()
	r.why = why
	r.g = r.g.nextAttempt() // other gets must not wait for this attempt's batches
	sh := r.g.sh
	req := &kvdv1.GetRequest{NamespaceId: r.c.cluster.Namespace().ID, Key: r.key, Fallback: why.String()}
	var resp *kvdv1.GetResponse
	var from *session.Node
	rpc := func(ctx context.Context, n *session.Node, rem *conn.Remote) (err error) {
		resp, err = rem.KV.Get(ctx, req)
		from = n
		return conn.FromRPC(rem.Addr, err)
	}
	var err error
	if r.consistency == Linearizable {
		req.Consistency = kvdv1.Consistency_CONSISTENCY_LINEARIZABLE
		call := session.LeaderCall{Cluster: r.c.cluster, Shard: sh, Op: "get"}
		err = call.Run(r.ctx, rpc)
	} else {
		err = r.callReplicas(req, rpc)
	}
	if err != nil {
		return err
	}
	r.refreshStaleRoute(from)
	r.c.count.fallbacks[why].Add(1)
	r.c.count.gets[r.consistency][session.ViaGRPC].Add(1)
	if !resp.GetFound() {
		sh.Observe(resp.GetApplied())
		return ErrNotFound
	}
	sh.Observe(resp.GetVersion())
	r.c.cacheLocation(sh, r.g.hash, from, resp.GetLocation(), resp.GetVersion())
	data, expiry := resp.GetValue(), resp.GetExpiresUnixMs()
	if expiry != 0 && expiry <= r.c.cfg.Clock.Now().UnixMilli() {
		return ErrNotFound
	}
	attributes := storedAttributes{resp.GetModifiedUnixMs(), string(resp.GetAttributes())}
	if r.attributes {
		r.value.attributes = attributes
	}
	if m := resp.GetManifest(); len(m) > 0 {
		return foundManifest(r.key, m, resp.GetVersion(), expiry, attributes)
	}
	r.borrow = cap(r.dst) < len(data) // return the response's slice rather than allocate a copy
	return r.deliver(data, resp.GetVersion(), expiry)
}

// refreshStaleRoute refreshes the route in the background after a gRPC read, unless the response
// shows that the route is current and usable, or one-sided reads are disabled. gRPC reads check no
// control records, so the client could otherwise miss a new leader that supports one-sided reads.
func (r *readCall) refreshStaleRoute(from *session.Node) {
	switch r.why {
	case reasonForced, reasonTwoSided:
		return // one-sided reads are disabled, so a new route would not help
	}
	rt := r.g.sh.Route()
	if rt == nil || r.consistency != Linearizable || r.why == reasonQuorumSize || from.ID != rt.Leader.NodeID {
		r.c.cluster.RefreshRouteAsync(r.g.sh, rt)
	}
}

// callReplicas tries each replica in turn until one succeeds, an error is permanent or the call
// times out.
func (r *readCall) callReplicas(req *kvdv1.GetRequest, rpc session.RPC) error {
	req.Consistency = kvdv1.Consistency_CONSISTENCY_STALE
	if r.consistency == Session {
		req.Consistency = kvdv1.Consistency_CONSISTENCY_SESSION
	}
	backoff := r.c.cluster.NewBackoff(r.g.sh.ID)
	for round := 0; ; round++ {
		// Recompute the minimum applied index on each retry, since concurrent calls may raise it.
		req.MinApplied = minApplied(r.g.sh, r.consistency)
		for _, n := range r.replicaNodes() {
			if err := r.checkDone(); err != nil {
				return err
			}
			err := n.TryWithTimeout(r.ctx, r.c.cluster.RPCTimeout(round), rpc)
			if err == nil {
				return nil
			}
			if r.last = err; r.c.cluster.Permanent(err) {
				return fmt.Errorf("get: %w", err)
			}
		}
		if err := r.checkDone(); err != nil {
			return err
		}
		r.c.cluster.Pause(r.ctx, max(backoff.Next(), conn.RetryAfter(r.last)))
	}
}

// Replicas returns the replicas to try, in order. A read starts at the leader if it needs a
// minimum applied index. It also starts there for a chunk or a key that was not in memory, because
// only the leader loads large values into memory. Other reads are spread over the replicas by key.
func (r *readCall) replicaNodes() []*session.Node {
	leaderFirst := r.consistency == Session || r.borrow || r.why == reasonIncomplete
	return r.c.cluster.Replicas(r.g.sh, r.g.hash.Lo, leaderFirst)
}

// cacheLocation caches a location from an RPC response. The next read validates it.
func (c *Client) cacheLocation(sh *session.Shard, h layout.KeyHash, n *session.Node, l *kvdv1.Location, version uint64) {
	s := n.Live()
	if l == nil || s == nil || s.Conn == nil || l.GetBootId() != s.BootID {
		return
	}
	at := layout.Place{Region: l.GetRegion(), Offset: l.GetOffset()}
	if at.Region == 0 || at.Region > layout.MaxRegion || at.Offset%layout.Unit != 0 ||
		l.GetLength() <= layout.HeaderSize || l.GetLength() > layout.MaxObjectSize {
		return
	}
	c.cache.Put(h, s.Epoch, loccache.Location{
		Place: at, Length: l.GetLength(), Version: version, Gen: l.GetLayoutGen(),
	})
	c.cluster.PrefetchRegion(s, at)
	if info := s.Replica(sh.ID).Info(); info == nil || info.TableGen < l.GetLayoutGen() {
		c.cluster.RefreshTableAsync(sh, s)
	}
}
