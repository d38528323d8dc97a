package chunk

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// readReplicated reads parts of replicated chunks. Only the leader of a shard keeps chunks in
// memory, so one-sided READs go there.
func (r *Reader) readReplicated(ctx context.Context, parts []part) {
	if len(parts) == 0 {
		return
	}
	pending := make([]*part, len(parts))
	for i := range parts {
		p := &parts[i]
		p.key = layout.ChunkKey(p.ID, p.Index)
		hash, sh := r.cluster.HashKey(p.key)
		p.hash = hash
		p.shard = sh.ID
		pending[i] = p
	}
	fallback := r.readFromLeaders(ctx, pending)
	pending = slices.DeleteFunc(pending, (*part).succeeded)

	// Once a part has failed, skip the rest of its range. Each could take a whole CallTimeout.
	failed := make([]atomic.Bool, parts[len(parts)-1].request+1)
	inParallel(r, pending, func(p *part, _ func()) {
		if failed[p.request].Load() {
			p.err = nil // the range has a more telling error
			return
		}
		p.err = r.getFromReplicas(ctx, p, fallback)
		if p.err != nil {
			failed[p.request].Store(true)
		}
	})
}

// readFromLeaders reads the parts that their leaders can supply with one-sided READs. It returns the
// reason to report for reading the others over gRPC.
func (r *Reader) readFromLeaders(ctx context.Context, parts []*part) (fallback string) {
	if r.cluster.Config().Transport == session.TransportGRPC {
		return "configured"
	}
	if !r.cluster.Namespace().OneSided {
		return "two_sided_namespace"
	}
	r.awaitRoutes(ctx, parts)
	batches := makeBatches(parts, batchBytes, func(run []*part) *session.Session {
		if rt := r.cluster.Shard(run[0].shard).Route(); rt != nil {
			return rt.Leader
		}
		return nil
	})
	inParallel(r, batches, func(b *batch[*session.Session], _ func()) {
		if readable(b.node) && ctx.Err() == nil {
			r.readFromLeader(ctx, b.node, b.parts)
		}
	})
	return "chunk"
}

// awaitRoutes briefly waits for the leaders that are not known. A read does not depend on them.
func (r *Reader) awaitRoutes(ctx context.Context, parts []*part) {
	unknown := func(p *part) bool {
		sh := r.cluster.Shard(p.shard)
		rt := sh.Route()
		return (rt == nil || rt.Leader.Ended()) && !r.cluster.RefreshedRecently(sh)
	}
	if !slices.ContainsFunc(parts, unknown) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, session.AttemptTimeout)
	defer cancel()
	for _, p := range parts {
		if ctx.Err() == nil && unknown(p) {
			sh := r.cluster.Shard(p.shard)
			r.cluster.RefreshRoute(ctx, sh, sh.Route())
		}
	}
}

// readFromLeader reads the parts that are in the leader's memory, and then asks it to stage the rest.
// It leaves alone those that fail. It modifies the slice.
func (r *Reader) readFromLeader(ctx context.Context, s *session.Session, parts []*part) {
	n := s.Node()
	if n == nil || n.Slow() {
		return
	}
	ctx, stop := n.Watch(ctx)
	defer func() { _ = stop() }() // another replica is asked in any case
	outdated := r.readResident(ctx, s, parts)
	r.readResident(ctx, s, outdated)
	parts = slices.DeleteFunc(parts, (*part).succeeded)
	if ctx.Err() == nil && worthStaging(s, parts) {
		unread := r.fetch(ctx, n, s, kvdv1.FetchRequest_MODE_READ_REPLICATED, parts, func() {})
		r.count.stagingFailures.Add(uint64(len(unread)))
	}
}

// readResident makes one attempt at the parts. It returns those whose index table has turned out
// to be outdated; another attempt will fetch the current one.
//
// Each shard's control record is read together with the buckets. If its layout generation is still
// that of the table, the node does not reuse any address found there within session.AddressTTL.
func (r *Reader) readResident(ctx context.Context, s *session.Session, parts []*part) (outdated []*part) {
	if len(parts) == 0 {
		return nil
	}
	type shardIndex struct {
		info   *session.ReplicaInfo
		slot   uint32
		record []byte
	}
	indexes := map[uint32]*shardIndex{}
	var shards []uint32
	var indexed []*part
	for _, p := range parts {
		index, known := indexes[p.shard]
		if !known {
			info := r.currentIndex(ctx, s, p.shard)
			if slot, ok := s.SlotOn(p.shard); ok && info != nil {
				index = &shardIndex{info: info, slot: slot}
				shards = append(shards, p.shard)
			}
			indexes[p.shard] = index
		}
		if index != nil {
			p.table = &index.info.Table
			indexed = append(indexed, p)
		}
	}

	a := r.newAttempt(s)
	defer a.Release()
	for _, shard := range shards {
		index := indexes[shard]
		index.record = a.Add(layout.Place{Offset: uint64(index.slot) * layout.RecordSize}, layout.RecordSize)
	}
	r.count.recordReads.Add(uint64(len(shards)))
	found := a.locate(ctx, indexed)
	if a.Failed() {
		return nil
	}
	for _, shard := range shards {
		if !r.checkRecord(s, shard, indexes[shard].record, indexes[shard].info) {
			delete(indexes, shard)
		}
	}
	isOutdated := func(p *part) bool { return indexes[p.shard] == nil }
	a.read(ctx, slices.DeleteFunc(found, isOutdated))
	for _, p := range indexed {
		if isOutdated(p) {
			outdated = append(outdated, p)
		}
	}
	return outdated
}

// currentIndex returns the route that names the index table of the replica behind s, or nil if the
// table is not known. It first asks the node if the table is missing or known to be outdated.
func (r *Reader) currentIndex(ctx context.Context, s *session.Session, shard uint32) *session.ReplicaInfo {
	replica := s.Replica(shard)
	current := func() *session.ReplicaInfo {
		info := replica.Info()
		if info == nil || info.Table.ID == 0 || info.TableGen != replica.Gen() {
			return nil
		}
		return info
	}
	if info := current(); info != nil {
		return info
	}
	ctx, cancel := context.WithTimeout(ctx, session.AttemptTimeout)
	defer cancel()
	r.cluster.RefreshTable(ctx, r.cluster.Shard(shard), s)
	return current()
}

// checkRecord reports whether a control record shows that the index table in info is current.
func (r *Reader) checkRecord(s *session.Session, shard uint32, record []byte, info *session.ReplicaInfo) bool {
	rec, _ := layout.DecodeRecord(record)
	identified := s.Identifies(&rec, shard) && rec.Term != layout.RetiredTerm
	if !identified || rec.ServedTerm == 0 { // another node loads the shard's chunks from now on
		sh := r.cluster.Shard(shard)
		r.cluster.RefreshRouteAsync(sh, sh.Route())
	}
	if identified {
		s.Replica(shard).Observe(&rec, 0)
	}
	return identified && rec.LayoutGen == info.TableGen
}

// getFromReplicas reads a part over gRPC. Any replica's copy of a chunk is correct, but only the
// leader can confirm that one is missing.
func (r *Reader) getFromReplicas(ctx context.Context, p *part, fallback string) error {
	ctx, cancel := r.cluster.WithDeadline(ctx)
	defer cancel()
	sh := r.cluster.Shard(p.shard)
	req := &kvdv1.GetRequest{
		NamespaceId: r.cluster.Namespace().ID, Key: p.key, Range: p.byteRange(),
		Consistency: kvdv1.Consistency_CONSISTENCY_STALE, Fallback: fallback,
	}
	var resp *kvdv1.GetResponse
	get := func(ctx context.Context, _ *session.Node, remote *conn.Remote) (err error) {
		resp, err = remote.KV.Get(ctx, req)
		return conn.FromRPC(remote.Addr, err)
	}
	if err := r.callAnyReplica(ctx, sh, get); err != nil {
		return err
	}
	if !resp.GetFound() {
		req.Consistency = kvdv1.Consistency_CONSISTENCY_LINEARIZABLE
		call := session.LeaderCall{Cluster: r.cluster, Shard: sh, Op: "get"}
		if err := call.Run(ctx, get); err != nil {
			return err
		}
	}
	if !resp.GetFound() {
		return fmt.Errorf("get: %w: chunk %d no longer exists", conn.ErrChanged, p.Index)
	}
	if int(resp.GetChunkLength()) != p.ChunkLen || len(resp.GetValue()) != p.Length {
		return fmt.Errorf("get: %w: chunk %d has %d bytes, want %d", conn.ErrCorrupt, p.Index, resp.GetChunkLength(), p.ChunkLen)
	}
	copy(p.dst, resp.GetValue())
	p.tier = kvdv1.Tier_TIER_DISK
	if resp.GetChunkInMemory() {
		p.tier = kvdv1.Tier_TIER_MEMORY
	}
	r.count.addResponse(p.tier, p.Length)
	return nil
}

// callAnyReplica tries the shard's replicas in turn until one succeeds, an error is permanent or
// ctx is done. It starts with the leader, which then loads the chunk into memory.
func (r *Reader) callAnyReplica(ctx context.Context, sh *session.Shard, rpc session.RPC) error {
	backoff := r.cluster.NewBackoff(sh.ID)
	var last error
	for round := 0; ; round++ {
		for _, n := range slowLast(r.cluster.Replicas(sh, 0, true)) {
			if ctx.Err() != nil {
				break
			}
			last = n.TryWithTimeout(ctx, r.cluster.RPCTimeout(round), rpc)
			if last == nil {
				return nil
			}
			if r.cluster.Permanent(last) {
				return fmt.Errorf("get: %w", last)
			}
		}
		if !r.cluster.Pause(ctx, max(backoff.Next(), conn.RetryAfter(last))) || ctx.Err() != nil {
			return r.cluster.AbortError(ctx, "get", "reading chunks", last)
		}
	}
}

// slowLast returns the nodes in their order, except that the slow ones come last.
func slowLast(nodes []*session.Node) []*session.Node {
	var prompt, slow []*session.Node
	for _, n := range nodes {
		if n.Slow() {
			slow = append(slow, n)
		} else {
			prompt = append(prompt, n)
		}
	}
	return append(prompt, slow...)
}
