package server

import (
	"context"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/chaos"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/server/internal/proposal"
	"github.com/kvd-io/kvd/server/internal/replica"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	listDefaultLimit = 1000
	listMaxLimit     = 10_000
	listMaxBytes     = 4 << 20
)

// replica finds the shard of a key and this node's replica of it.
func (n *Node) replica(key []byte) (*replica.Replica, *raft.Group, error) {
	m := n.identity.Load().Manifest
	return n.replicaOf(layout.HashKey(m.GetHashSeed(), key).Shard(m.GetShards()))
}

func (n *Node) replicaOf(number uint32) (*replica.Replica, *raft.Group, error) {
	sh := n.shard(number)
	if sh == nil {
		return nil, nil, rpcerr.NoReplica(number)
	}
	return sh, sh.Raft, nil
}

// check looks at what every call on a key has: the node is up, the key is one, the
// namespace exists.
func (n *Node) check(ctx context.Context, namespace uint32, key []byte) (*kvdv1.NamespaceInfo, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	switch {
	case len(key) == 0:
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY, "the key is empty: want 1 to %d bytes", layout.MaxKeySize)
	case len(key) > layout.MaxKeySize:
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY, "the key has %d bytes: want at most %d", len(key), layout.MaxKeySize)
	}
	return n.metaClient.NamespaceByID(ctx, namespace)
}

// Get implements kvdv1.KVServer.
func (n *Node) Get(ctx context.Context, req *kvdv1.GetRequest) (*kvdv1.GetResponse, error) {
	if _, err := n.check(ctx, req.GetNamespaceId(), req.GetKey()); err != nil {
		return nil, err
	}
	sh, g, err := n.replica(req.GetKey())
	if err != nil {
		return nil, err
	}
	n.metrics.gets.WithLabelValues("grpc", levelName(req.GetConsistency())).Inc()
	term, err := n.readBarrier(ctx, sh, g, req.GetConsistency(), req.GetMinApplied())
	if err != nil {
		return nil, err
	}
	v, ok, err := sh.Get(req.GetNamespaceId(), req.GetKey())
	if err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	if err := stillServed(sh, g, term); err != nil {
		return nil, err
	}
	n.metrics.fallbacks.add(req.GetFallback())
	r := &kvdv1.GetResponse{Applied: sh.MaxVisibleIndex()}
	if !ok || v.Expiry != 0 && v.Expiry <= n.cfg.Clock.Now().UnixMilli() {
		return r, nil
	}
	r.Found, r.Value, r.Version, r.ExpiresUnixMs = true, v.Data, v.Version, v.Expiry
	if loc, ok := sh.Readmit(req.GetNamespaceId(), req.GetKey(), v); ok {
		r.Location = n.location(loc)
	}
	return r, nil
}

// sessionWait bounds how long a session read waits for the replica to catch up;
// another replica is the better choice then. It also keeps such a read from holding
// up the node's end.
const sessionWait = time.Second

// readBarrier returns once the engine may be read at the level. Only the leader
// answers linearizable reads, and what it answers its arena shows already, because
// applying shows it there first. It returns the term that the leader serves, for
// stillServed; 0 at the other levels.
func (n *Node) readBarrier(ctx context.Context, sh *replica.Replica, g *raft.Group, level kvdv1.Consistency, minApplied uint64) (term uint64, err error) {
	if relaxed := level == kvdv1.Consistency_CONSISTENCY_STALE || level == kvdv1.Consistency_CONSISTENCY_SESSION; relaxed && sh.AppliedIndex() == 0 {
		return 0, rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "the replica of shard %d was just made here and has nothing yet: ask another", sh.Number)
	}
	switch level {
	case kvdv1.Consistency_CONSISTENCY_STALE:
		return 0, nil
	case kvdv1.Consistency_CONSISTENCY_SESSION:
		ctx, cancel := context.WithTimeout(ctx, sessionWait)
		defer cancel()
		if err := sh.WaitApplied(ctx, minApplied); err != nil {
			return 0, rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "shard %d is at index %d here, the session needs %d: ask another replica", sh.Number, sh.AppliedIndex(), minApplied)
		}
		return 0, nil
	}
	if term = sh.ServedTerm(); term == 0 {
		if g.Status().Leading {
			return 0, rpcerr.FromRaft(raft.ErrNotReady, sh.Number, g)
		}
		return 0, rpcerr.NotLeader(sh.Number, g)
	}
	index, err := g.ReadIndex(ctx)
	if err != nil {
		return 0, rpcerr.FromRaft(err, sh.Number, g)
	}
	if err := sh.WaitApplied(ctx, index); err != nil {
		return 0, rpcerr.FromRaft(err, sh.Number, g)
	}
	return term, nil
}

// stillServed is asked between a read of the engine and its answer. Once another node
// leads, this one may apply an entry before the leader does; who then went to the
// leader's memory with what was answered here would find it missing. While the term
// is served, everything in the engine was applied by its leader, memory first.
func stillServed(sh *replica.Replica, g *raft.Group, term uint64) error {
	if sh.Retired() { // and what was read may have been half of it
		return rpcerr.NoReplica(sh.Number)
	}
	if term != 0 && sh.ServedTerm() != term {
		return rpcerr.NotLeader(sh.Number, g)
	}
	return nil
}

func levelName(l kvdv1.Consistency) string {
	switch l {
	case kvdv1.Consistency_CONSISTENCY_SESSION:
		return "session"
	case kvdv1.Consistency_CONSISTENCY_STALE:
		return "stale"
	}
	return "linearizable"
}

func (n *Node) location(l arena.Location) *kvdv1.Location {
	return &kvdv1.Location{
		BootId: n.bootID, LayoutGen: l.LayoutGen, Region: l.Place.Region, Offset: l.Place.Offset, Length: uint32(l.Length),
	}
}

// checkWrite looks at what every write has.
func (n *Node) checkWrite(ctx context.Context, namespace uint32, key []byte, p *kvdv1.Precondition, w *kvdv1.WriterStamp) (*kvdv1.NamespaceInfo, error) {
	ns, err := n.check(ctx, namespace, key)
	if err != nil {
		return nil, err
	}
	if p.GetIfAbsent() && p.GetIfVersion() != 0 {
		return nil, rpcerr.Invalid("a write can be conditional on absence or on a version, not on both")
	}
	if w.GetWriterId() != 0 && w.GetSequence() == 0 {
		return nil, rpcerr.Invalid("the write is stamped by writer %d without a sequence: want one from 1 on, a new one for each write", w.GetWriterId())
	}
	return ns, nil
}

// checkRoom refuses writes where the disk is full, if this node leads the group. Another is
// told who does instead: that one may have room. deletes: it is a delete, or what one needs.
func (n *Node) checkRoom(g *raft.Group, deletes bool) error {
	if deletes && !n.disk.Critical() {
		return nil
	}
	if why := n.disk.ReadOnlyReason(); why != "" && g.Status().Leading {
		return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_READ_ONLY, time.Second, "%s", why)
	}
	return nil
}

// Put implements kvdv1.KVServer.
func (n *Node) Put(ctx context.Context, req *kvdv1.PutRequest) (*kvdv1.WriteResponse, error) {
	ns, err := n.checkWrite(ctx, req.GetNamespaceId(), req.GetKey(), req.GetPrecondition(), req.GetWriter())
	if err != nil {
		return nil, err
	}
	if len(req.GetValue()) > n.cfg.MaxValueBytes {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_VALUE_TOO_LARGE, "the value has %d bytes, the limit is %d: split it, or raise max-value-bytes on every node", len(req.GetValue()), n.cfg.MaxValueBytes)
	}
	now := n.cfg.Clock.Now().UnixMilli()
	op := &kvdv1.PutOp{
		NamespaceId: req.GetNamespaceId(), Key: req.GetKey(), Value: req.GetValue(),
		Precondition: req.GetPrecondition(), Writer: req.GetWriter(), Immutable: ns.GetImmutable(), Owner: callerOf(ctx).owner(),
	}
	ttl := req.GetTtlMs()
	if ttl == 0 {
		ttl = ns.GetDefaultTtlMs()
	}
	if ttl > 0 {
		op.ExpiresUnixMs = now + int64(min(ttl, uint64(1)<<50))
	}
	return n.write(ctx, req.GetKey(), &kvdv1.Command{LeaderUnixMs: now, Op: &kvdv1.Command_Put{Put: op}})
}

// Delete implements kvdv1.KVServer.
func (n *Node) Delete(ctx context.Context, req *kvdv1.DeleteRequest) (*kvdv1.WriteResponse, error) {
	ns, err := n.checkWrite(ctx, req.GetNamespaceId(), req.GetKey(), req.GetPrecondition(), req.GetWriter())
	if err != nil {
		return nil, err
	}
	if req.GetPrecondition().GetIfAbsent() {
		return nil, rpcerr.Invalid("a delete can not be conditional on absence")
	}
	op := &kvdv1.DeleteOp{
		NamespaceId: req.GetNamespaceId(), Key: req.GetKey(), Precondition: req.GetPrecondition(),
		Writer: req.GetWriter(), Immutable: ns.GetImmutable(), Owner: callerOf(ctx).owner(),
	}
	return n.write(ctx, req.GetKey(), &kvdv1.Command{LeaderUnixMs: n.cfg.Clock.Now().UnixMilli(), Op: &kvdv1.Command_Delete{Delete: op}})
}

func (n *Node) write(ctx context.Context, key []byte, cmd *kvdv1.Command) (*kvdv1.WriteResponse, error) {
	sh, g, err := n.replica(key)
	if err != nil {
		return nil, err
	}
	if err := n.checkRoom(g, cmd.GetDelete() != nil); err != nil {
		return nil, err
	}
	result, index, err := proposal.Submit(ctx, n.life, sh.Number, g, cmd)
	if err != nil {
		return nil, err
	}
	w, ok := result.(fsm.WriteResult)
	if !ok && chaos.Broken(chaos.OldTermAcknowledged) {
		w, ok = fsm.WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, Version: index}, true
	}
	if !ok {
		// The entry lay below a snapshot: it was applied, but not here.
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN, "shard %d: entry %d was applied by way of a snapshot, its result is not known here", sh.Number, index)
	}
	r := &kvdv1.WriteResponse{Outcome: w.Outcome, Version: w.Version, Applied: index}
	if w.Resident {
		r.Location = n.location(w.Location)
	}
	return r, nil
}

// OpenWriter implements kvdv1.KVServer.
func (n *Node) OpenWriter(ctx context.Context, req *kvdv1.OpenWriterRequest) (*kvdv1.OpenWriterResponse, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	sh, g, err := n.replicaOf(req.GetShard())
	if err != nil {
		return nil, err
	}
	if err := n.checkRoom(g, true); err != nil { // a delete needs a writer
		return nil, err
	}
	cmd := &kvdv1.Command{LeaderUnixMs: n.cfg.Clock.Now().UnixMilli(), Op: &kvdv1.Command_OpenWriter{OpenWriter: &kvdv1.OpenWriterOp{Owner: callerOf(ctx).owner()}}}
	_, index, err := proposal.Submit(ctx, n.life, sh.Number, g, cmd)
	if err != nil {
		return nil, err
	}
	return &kvdv1.OpenWriterResponse{WriterId: index, TtlMs: uint64(n.cfg.WriterTTL.Milliseconds())}, nil
}

// List implements kvdv1.KVServer.
func (n *Node) List(ctx context.Context, req *kvdv1.ListRequest) (*kvdv1.ListResponse, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	if _, err := n.metaClient.NamespaceByID(ctx, req.GetNamespaceId()); err != nil {
		return nil, err
	}
	sh, g, err := n.replicaOf(req.GetShard())
	if err != nil {
		return nil, err
	}
	term, err := n.readBarrier(ctx, sh, g, req.GetConsistency(), 0)
	if err != nil {
		return nil, err
	}
	limit := min(int(req.GetLimit()), listMaxLimit)
	if limit == 0 {
		limit = listDefaultLimit
	}
	items, more, err := sh.Store.List(req.GetNamespaceId(), engine.ListOptions{
		Prefix: req.GetPrefix(), StartAfter: req.GetStartAfter(),
		Limit: limit, MaxBytes: listMaxBytes, KeysOnly: req.GetKeysOnly(),
	})
	if err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	if err := stillServed(sh, g, term); err != nil {
		return nil, err
	}
	r := &kvdv1.ListResponse{Applied: sh.MaxVisibleIndex()}
	now := n.cfg.Clock.Now().UnixMilli()
	for _, it := range items {
		if it.Value.Expiry != 0 && it.Value.Expiry <= now {
			continue
		}
		r.Items = append(r.Items, &kvdv1.ListResponse_Item{
			Key: it.Key, Value: it.Value.Data, Version: it.Value.Version, Size: uint64(it.Size), ExpiresUnixMs: it.Value.Expiry,
		})
	}
	r.More = more
	if len(items) > 0 {
		r.LastKey = items[len(items)-1].Key
	}
	return r, nil
}
