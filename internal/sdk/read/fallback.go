package read

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/owner"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// overGRPC performs the read as an RPC to the leader or, for a Stale read, to any replica.
// why is recorded as the fallback reason.
func (r *readCall) overGRPC(why reason) error {
	r.ensureDeadline()
	r.why = why
	r.g = r.g.nextAttempt() // other gets must not wait for this attempt's batches
	sh := r.g.sh
	req := &kvdv1.GetRequest{
		NamespaceId: r.cluster.Namespace().ID,
		Key:         r.key,
		Fallback:    why.String(),
		OmitValue:   r.OmitValue,
	}
	var resp *kvdv1.GetResponse
	var from *session.Node
	rpc := func(ctx context.Context, n *session.Node, rem *conn.Remote) (err error) {
		resp, err = rem.KV.Get(ctx, req)
		from = n
		return conn.FromRPC(rem.Addr, err)
	}
	var err error
	if r.Consistency == Linearizable {
		req.Consistency = kvdv1.Consistency_CONSISTENCY_LINEARIZABLE
		call := session.LeaderCall{Cluster: r.cluster, Shard: sh, Op: "get"}
		err = call.Run(r.ctx, rpc)
	} else {
		req.Consistency = kvdv1.Consistency_CONSISTENCY_STALE
		err = r.callReplicas(rpc)
	}
	if err != nil {
		return err
	}
	if err := from.CheckRDMA(); err != nil {
		return err
	}
	r.refreshStaleRoute(sh, from, r.Consistency, why)
	return r.acceptResponse(sh, r.g.hash, from, resp)
}

// acceptResponse counts a get that fell back to gRPC for the reason r.why, and sets r.record from
// its response.
func (r *readCall) acceptResponse(
	sh *session.Shard, h layout.KeyHash, from *session.Node, resp *kvdv1.GetResponse,
) error {
	if !r.Unreported && !layout.IsMetadataKey(r.key) {
		from.NoteRPCBytes(len(resp.GetValue()))
	}
	r.count.fallbacks[r.why].Add(1)
	r.count.gets[r.Consistency][session.ViaGRPC].Add(1)
	if !resp.GetFound() {
		return kvd.ErrNotFound
	}
	r.NoteLocation(sh, h, from, resp.GetLocation(), resp.GetVersion())
	expiry := resp.GetExpiresUnixMs()
	if expiry != 0 && expiry <= r.now().UnixMilli() {
		return kvd.ErrNotFound
	}
	r.record = Record{Version: resp.GetVersion(), Expiry: expiry, ModTime: resp.GetModifiedUnixMs()}
	if r.Attributes {
		r.record.Attributes = string(resp.GetAttributes())
	}
	if m := resp.GetManifest(); len(m) > 0 {
		return r.record.SetManifest(m)
	}
	if digest := resp.GetDigest(); r.OmitValue && len(digest) > 0 {
		r.record.Omitted = &Summary{Size: int64(resp.GetSize())}
		copy(r.record.Omitted.Digest[:], digest)
		return nil
	}
	value := resp.GetValue()
	switch {
	case cap(r.dst) < len(value):
		r.record.Data = value // the response is ours, so no copy is needed
	case r.dst == nil:
		r.record.Data = []byte{}
	default:
		r.record.Data = append(r.dst[:0], value...)
	}
	return nil
}

// refreshStaleRoute refreshes the route in the background after a gRPC read, unless the response
// shows that the route is current and usable, or one-sided reads are disabled. gRPC reads check no
// control records, so the client could otherwise miss a new leader that supports one-sided reads.
func (rd *Reader) refreshStaleRoute(sh *session.Shard, from *session.Node, c Consistency, why reason) {
	switch why {
	case reasonForced, reasonTwoSided:
		return // one-sided reads are disabled, so a new route would not help
	}
	rt := sh.Route()
	if rt == nil || c != Linearizable || why == reasonQuorumSize || from.ID != rt.Leader.NodeID {
		rd.cluster.Routes.RefreshAsync(sh, rt)
	}
}

// callReplicas sends a Stale read to the replicas until one answers. It starts at the leader if the
// key was not in memory, because only the leader loads large values. Other reads are spread by key.
func (r *readCall) callReplicas(rpc session.RPC) error {
	rank := func() []*session.Node {
		return r.cluster.Routes.Replicas(r.g.sh, r.g.hash.Lo, r.why == reasonIncomplete)
	}
	replicas := rank()
	score := func(_ *owner.State, n *session.Node) float64 {
		if i := slices.Index(replicas, n); i >= 0 {
			return float64(len(replicas) - i)
		}
		return 0
	}
	var request owner.State
	failures := 0
	send := func(ctx context.Context, _ []*owner.State) {
		limit := r.cluster.RPCTimeout(failures / len(replicas))
		request.Err = owner.FromReplica(request.Node.TryWithTimeout(ctx, limit, rpc))
		if request.Err != nil {
			failures++
			replicas = rank()
		}
	}
	err := owner.Run(r.ctx, r.cluster, "get", owner.Wait, []*owner.State{&request}, score, send)
	if err != nil || request.Err == nil {
		return err
	}
	return cmp.Or(r.checkDone(), fmt.Errorf("get: %w", request.Err))
}

// NoteLocation remembers where an RPC response says that a key is stored. The next read validates it.
func (rd *Reader) NoteLocation(
	sh *session.Shard, h layout.KeyHash, n *session.Node, l *kvdv1.Location, version uint64,
) {
	s := n.Live()
	if l == nil || s == nil || s.Conn == nil || l.GetBootId() != s.BootID {
		return
	}
	at := layout.Place{Region: l.GetRegion(), Offset: l.GetOffset()}
	if at.Region == 0 || at.Region > layout.MaxRegion || at.Offset%layout.Unit != 0 ||
		l.GetLength() <= layout.HeaderSize || l.GetLength() > layout.MaxObjectSize {
		return
	}
	rd.locations.Put(h, s.Incarnation, location{
		Place:   at,
		Length:  l.GetLength(),
		Version: version,
		Gen:     l.GetLayoutGen(),
	})
	s.PrefetchRegion(at)
	if info := s.Replica(sh.ID).Info(); info == nil || info.TableGen < l.GetLayoutGen() {
		s.RefreshTableAsync(sh)
	}
}
