package kv

import (
	"cmp"
	"context"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/proposal"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// maxTTLMs caps a TTL so that the expiry time cannot overflow.
const maxTTLMs = 1 << 50

// Put writes a key. A failed precondition is reported as an outcome, not as an error.
func (s *Service) Put(ctx context.Context, p auth.Principal, req *kvdv1.PutRequest) (*kvdv1.WriteResponse, error) {
	release, err := s.admit(p, len(req.GetKey())+len(req.GetValue())+len(req.GetAttributes()))
	if err != nil {
		return nil, err
	}
	defer release()
	trace := logutil.StartTrace("check")
	now := s.nowMs()
	ns, op, err := s.checkPut(ctx, p, req)
	if err != nil {
		return nil, err
	}
	resp, err := s.put(ctx, p, ns, op, now, &trace)
	if concernsEvictor(ns, resp) {
		acknowledged := syncutil.NewSignal()
		s.cfg.Evictor.NoteWrite(ns, req.GetKey(), acknowledged.Notify)
		<-acknowledged
	}
	return resp, err
}

// StartPut is like Put but adds the write to batch b instead of waiting for it to commit. Unless
// StartPut returns an error, the done callback receives the outcome; see raft.Batch.Add. StartPut
// blocks only if the namespace is unknown to this node or has a storage quota and does not evict. It
// must not be used for a namespace that writes to an origin, because acknowledging such a write may
// have to wait.
func (s *Service) StartPut(
	ctx context.Context, p auth.Principal, req *kvdv1.PutRequest, b *raft.Batch, done func(*kvdv1.WriteResponse, error),
) (_ *raft.Proposal, err error) {
	now := s.nowMs()
	release, err := s.admit(p, len(req.GetKey())+len(req.GetValue())+len(req.GetAttributes()))
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			release()
		}
	}()
	ns, op, err := s.checkPut(ctx, p, req)
	if err != nil {
		return nil, err
	}
	size := writtenBytes(ns, op)
	return s.startWrite(b, op.GetKey(), putCommand(op, now), func(resp *kvdv1.WriteResponse, err error) {
		release()
		s.countPut(ns, size, resp)
		if concernsEvictor(ns, resp) {
			s.cfg.Evictor.NoteWrite(ns, op.GetKey(), func() { done(resp, err) })
		} else {
			done(resp, err)
		}
	})
}

// startWrite adds a command for the key's shard to b.
func (s *Shards) startWrite(
	b *raft.Batch, key []byte, cmd *kvdv1.Command, done func(*kvdv1.WriteResponse, error),
) (*raft.Proposal, error) {
	shard := s.ShardOf(key)
	g, err := s.writableGroup(shard, cmd)
	if err != nil {
		return nil, err
	}
	return proposal.Add(b, s.life, shard, g, cmd, func(result any, index uint64, err error) {
		done(s.writeResponse(shard, result, index, err))
	})
}

// checkPut authorizes and validates a put request, and returns its namespace and the PutOp to
// propose.
func (s *Service) checkPut(
	ctx context.Context, p auth.Principal, req *kvdv1.PutRequest,
) (*kvdv1.NamespaceInfo, *kvdv1.PutOp, error) {
	ns, err := s.checkWritable(ctx, p, req)
	if err != nil {
		return nil, nil, err
	}
	op, err := s.newPutOp(p, ns, req)
	if err != nil {
		return nil, nil, err
	}
	if err := s.checkContents(ns, req); err != nil {
		return nil, nil, err
	}
	write := layout.Write{Key: req.GetKey(), Value: req.GetValue(), Manifest: req.GetManifest()}
	if err := s.checkQuota(ns, []layout.Write{write}, req.GetAttributes()); err != nil {
		return nil, nil, err
	}
	op.Key = write.Key
	op.Value = write.Value
	op.Manifest = write.Manifest
	op.ReservedBy = req.GetReservedBy()
	if op.GetEvictable() && op.GetManifest() {
		op.Value = s.bindManifest(op, write)
	}
	if req.GetIncrement() != nil {
		op.Increment = req.GetIncrement()
		if err := s.checkIncrement(ctx, p, req); err != nil {
			return nil, nil, err
		}
	}
	if req.GetSource() != nil {
		op.Source = req.GetSource()
		if err := s.checkSource(ctx, p, ns, req); err != nil {
			return nil, nil, err
		}
	}
	if layout.IsWriteBackKey(op.GetKey()) {
		op.LastRollback = req.GetTimeline().GetLastRollback()
		op.Gateway = req.GetTimeline().GetGateway()
		op.SourceKey = sourceKeyOf(req)
		change := &kvdv1.Change{Key: req.GetKey(), Directory: req.GetDirectory(), SourceKey: op.GetSourceKey()}
		if err := s.checkLosses(ns, req.GetTimeline(), change); err != nil {
			return nil, nil, err
		}
		if err := checkDirectory(req.GetDirectory(), req.GetKey()); err != nil {
			return nil, nil, err
		}
		if err := s.checkLinks(ctx, ns, op.GetKey(), origin.PutChange); err != nil {
			return nil, nil, err
		}
		op.Hierarchical = origin.IsHierarchical(ns.GetOrigin())
		op.Generation = s.cfg.Permits.Generation()
		op.Arrival = limitArrival(s.arrival(op.GetKey()), req.GetOrderedAfter())
		op.Directory = req.GetDirectory()
		op.Log = req.GetLog()
		if !req.GetOrderedByCommit() {
			op.Opened = s.opened(op)
		}
		return ns, op, s.checkWriteBackPut(ns, op)
	}
	return ns, op, nil
}

// limitArrival applies the ordered_after of a request to its arrival, which may be nil.
func limitArrival(arrival *kvdv1.Arrival, orderedAfter uint64) *kvdv1.Arrival {
	if arrival != nil && orderedAfter != 0 {
		arrival.Commit = min(arrival.Commit, orderedAfter)
	}
	return arrival
}

// newPutOp validates the options of a put, and returns a PutOp that has them, but no key or value.
func (s *Service) newPutOp(p auth.Principal, ns *kvdv1.NamespaceInfo, req *kvdv1.PutRequest) (*kvdv1.PutOp, error) {
	if pre := req.GetPrecondition(); pre.GetIfAbsent() && pre.GetIfVersion() != 0 {
		return nil, rpcerr.Invalid("a put can be conditional on absence or on a version, but not on both")
	}
	if err := checkWriter(req.GetWriter()); err != nil {
		return nil, err
	}
	attributes, err := checkAttributes(req)
	if err != nil {
		return nil, err
	}
	// The ETag of an origin's object is not derived from the value, so a copy has to pass it on.
	isCopy := layout.IsWriteBackKey(req.GetKey()) && layout.IsWriteBackKey(req.GetSourceKey())
	if attributes.ETag != "" && !isCopy {
		return nil, rpcerr.Invalid("a put cannot set the ETag, which is derived from the value")
	}
	op := &kvdv1.PutOp{
		NamespaceId:    ns.GetId(),
		Precondition:   req.GetPrecondition(),
		Writer:         req.GetWriter(),
		Immutable:      ns.GetImmutable(),
		Evictable:      ns.GetEvict(),
		Owner:          p.Owner(),
		Attributes:     s.storedAttributes(req, attributes),
		ModifiedUnixMs: req.GetModifiedUnixMs(),
		LockedAt:       req.GetLockedAt(),
	}
	if ttl := cmp.Or(req.GetTtlMs(), ns.GetDefaultTtlMs()); ttl > 0 {
		op.ExpiresUnixMs = s.deadlineMs(int64(min(ttl, maxTTLMs)))
	}
	if req.GetExpiresUnixMs() != 0 {
		op.ExpiresUnixMs = max(req.GetExpiresUnixMs(), 0)
	}
	return op, nil
}

func putCommand(op *kvdv1.PutOp, nowMs int64) *kvdv1.Command {
	return &kvdv1.Command{LeaderUnixMs: nowMs, Op: &kvdv1.Command_Put{Put: op}}
}

func (s *Service) put(
	ctx context.Context, p auth.Principal, ns *kvdv1.NamespaceInfo, op *kvdv1.PutOp, nowMs int64, trace *logutil.Trace,
) (*kvdv1.WriteResponse, error) {
	size := writtenBytes(ns, op)
	resp, err := s.change(ctx, p, ns, op, putCommand(op, nowMs), trace)
	s.countPut(ns, size, resp)
	return resp, err
}

// Delete removes a key. A missing key or failed precondition is reported in the response's outcome,
// not as an error.
func (s *Service) Delete(
	ctx context.Context, p auth.Principal, req *kvdv1.DeleteRequest,
) (*kvdv1.WriteResponse, error) {
	release, err := s.admit(p, len(req.GetKey()))
	if err != nil {
		return nil, err
	}
	defer release()
	trace := logutil.StartTrace("check")
	ns, cmd, err := s.checkDelete(ctx, p, req)
	if err != nil {
		return nil, err
	}
	return s.change(ctx, p, ns, cmd.GetDelete(), cmd, &trace)
}

// StartDelete is to Delete what StartPut is to Put.
func (s *Service) StartDelete(
	ctx context.Context, p auth.Principal, req *kvdv1.DeleteRequest, b *raft.Batch,
	done func(*kvdv1.WriteResponse, error),
) (_ *raft.Proposal, err error) {
	release, err := s.admit(p, len(req.GetKey()))
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			release()
		}
	}()
	_, cmd, err := s.checkDelete(ctx, p, req)
	if err != nil {
		return nil, err
	}
	return s.startWrite(b, req.GetKey(), cmd, func(resp *kvdv1.WriteResponse, err error) {
		release()
		done(resp, err)
	})
}

// checkDelete authorizes and validates a delete request, and returns its namespace and the command to
// propose.
func (s *Service) checkDelete(
	ctx context.Context, p auth.Principal, req *kvdv1.DeleteRequest,
) (*kvdv1.NamespaceInfo, *kvdv1.Command, error) {
	ns, err := s.checkWritable(ctx, p, req)
	if err != nil {
		return nil, nil, err
	}
	op, err := newDeleteOp(p, ns, req)
	if err != nil {
		return nil, nil, err
	}
	op.Key = req.GetKey()
	cmd := &kvdv1.Command{LeaderUnixMs: s.nowMs(), Op: &kvdv1.Command_Delete{Delete: op}}
	if layout.IsWriteBackKey(op.GetKey()) {
		op.LastRollback = req.GetTimeline().GetLastRollback()
		op.Gateway = req.GetTimeline().GetGateway()
		change := &kvdv1.Change{Key: req.GetKey(), Directory: req.GetDirectory(), Delete: true}
		if err := s.checkLosses(ns, req.GetTimeline(), change); err != nil {
			return nil, nil, err
		}
		if err := checkDirectory(req.GetDirectory(), req.GetKey()); err != nil {
			return nil, nil, err
		}
		if err := s.checkLinks(ctx, ns, op.GetKey(), origin.DeleteChange); err != nil {
			return nil, nil, err
		}
		op.Generation = s.cfg.Permits.Generation()
		op.Arrival = limitArrival(s.arrival(op.GetKey()), req.GetOrderedAfter())
		op.Directory = req.GetDirectory()
	}
	return ns, cmd, nil
}

// newDeleteOp validates the options of a delete, and returns a DeleteOp that has them, but no key.
func newDeleteOp(p auth.Principal, ns *kvdv1.NamespaceInfo, req *kvdv1.DeleteRequest) (*kvdv1.DeleteOp, error) {
	if req.GetPrecondition().GetIfAbsent() {
		return nil, rpcerr.Invalid("a delete cannot be conditional on absence")
	}
	if err := checkWriter(req.GetWriter()); err != nil {
		return nil, err
	}
	return &kvdv1.DeleteOp{
		NamespaceId:  ns.GetId(),
		Precondition: req.GetPrecondition(),
		Writer:       req.GetWriter(),
		Immutable:    ns.GetImmutable(),
		Owner:        p.Owner(),
		LockedAt:     req.GetLockedAt(),
	}, nil
}

// OpenWriter allocates a writer ID, which lets a shard deduplicate the retried writes of principal
// p.
func (s *Service) OpenWriter(
	ctx context.Context, p auth.Principal, req *kvdv1.OpenWriterRequest,
) (*kvdv1.OpenWriterResponse, error) {
	release, err := s.admit(p, 0)
	if err != nil {
		return nil, err
	}
	defer release()
	if err := p.RequireAnywhere(meta.RightWrite); err != nil {
		return nil, err
	}
	r, err := s.replica(req.GetShard())
	if err != nil {
		return nil, err
	}
	term, err := readBarrier(ctx, r, kvdv1.Consistency_CONSISTENCY_LINEARIZABLE)
	if err != nil {
		return nil, err
	}
	id := term<<32 | uint64(s.openedWriters.Add(1)) // no other process leads the shard in this term
	return &kvdv1.OpenWriterResponse{WriterId: id, OpenedAt: r.AppliedIndex()}, nil
}

// checkIncrement authorizes and validates a put that has an increment.
func (s *Service) checkIncrement(ctx context.Context, p auth.Principal, req *kvdv1.PutRequest) error {
	ns, err := p.AuthorizeID(ctx, s.cfg.Namespaces, meta.RightRead, req.GetNamespaceId()) // the sum reveals the value
	switch {
	case err != nil:
		return err
	case ns.GetOrigin() != "" || ns.GetImmutable():
		return rpcerr.Invalid("%s cannot hold counters; use a namespace that has no origin and is not immutable",
			ns.GetName())
	case len(req.GetValue()) > 0 || req.GetSource() != nil:
		return rpcerr.Invalid("a put with an increment can have no value or source")
	}
	return nil
}

// checkQuota applies the storage quota to the puts of one log entry, which have the given attributes.
// Only the leader does so, because it knows the size of the values being replaced. Other replicas can
// skip the check, because they reject the puts anyway.
func (s *Service) checkQuota(ns *kvdv1.NamespaceInfo, puts []layout.Write, attributes []byte) error {
	if ns.GetStorageQuotaBytes() == 0 {
		return nil
	}
	r := s.replicas.Get(s.ShardOf(puts[0].Key))
	if r == nil || r.ServedTerm() == 0 {
		return nil
	}
	var size int64
	for _, w := range puts {
		size += chargedSize(w, attributes)
	}
	if ns.GetEvict() {
		return s.cfg.Evictor.CheckPut(ns, size)
	}
	// Looking up the replaced values reads the disk, and matters only near the quota.
	if s.cfg.Quotas.Check(ns, size, 0) == nil {
		return nil
	}
	var replaced int64
	for _, w := range puts {
		// A put may conflict and free nothing, so what it replaces must not make room for the others.
		replaced += min(r.UsageOf(ns.GetId(), w.Key), chargedSize(w, attributes))
	}
	return s.cfg.Quotas.Check(ns, size, replaced)
}

// chargedSize returns the bytes that a put counts for against the storage quota.
func chargedSize(w layout.Write, attributes []byte) int64 {
	size := int64(len(w.Key) + len(w.Value) + len(attributes))
	if w.Manifest {
		m, _ := layout.DecodeManifest(w.Value) // validated by checkContents
		size += m.OwnBytes()
	}
	return size
}

func checkWriter(w *kvdv1.WriterStamp) error {
	if w.GetWriterId() != 0 && w.GetSequence() == 0 {
		return rpcerr.Invalid("write from writer %d has no sequence number; numbers start at 1", w.GetWriterId())
	}
	return nil
}

func (s *Service) checkValue(value []byte) error {
	if len(value) > s.cfg.MaxInlineBytes {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_VALUE_TOO_LARGE,
			"value of %d bytes exceeds the limit of %d; write it as a blob, as the SDK does",
			len(value), s.cfg.MaxInlineBytes)
	}
	return nil
}

func (s *Shards) write(ctx context.Context, key []byte, cmd *kvdv1.Command) (*kvdv1.WriteResponse, error) {
	return s.writeShard(ctx, s.ShardOf(key), cmd)
}

func (s *Shards) writeShard(ctx context.Context, shard uint32, cmd *kvdv1.Command) (*kvdv1.WriteResponse, error) {
	result, index, err := s.propose(ctx, shard, cmd)
	return s.writeResponse(shard, result, index, err)
}

// writeResponse converts the result of a Raft proposal to a WriteResponse.
func (s *Shards) writeResponse(shard uint32, result any, index uint64, err error) (*kvdv1.WriteResponse, error) {
	if err != nil {
		return nil, err
	}
	w, ok := appliedResult(result, index)
	if !ok {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN,
			"shard %d: the result of the write in log entry %d is unknown because this node received it as part of a snapshot",
			shard, index)
	}
	resp := &kvdv1.WriteResponse{Outcome: w.Outcome, Version: w.Version, Sum: w.Sum, Batch: w.Batch, Page: w.Page}
	if w.Resident {
		resp.Location = s.location(w.Location)
	}
	return resp, nil
}

// appliedResult returns the state machine's result for a write that was proposed at a Raft log
// index, and whether there is such a result. Without one, the write must not be reported as
// applied, because another leader's entry may have taken that index.
func appliedResult(result any, index uint64) (fsm.WriteResult, bool) {
	w, ok := result.(fsm.WriteResult)
	if !ok && chaos.Broken(chaos.OldTermAcknowledged) {
		return fsm.WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, Version: index}, true
	}
	return w, ok
}

// propose submits a client's command if there is enough disk space.
func (s *Shards) propose(ctx context.Context, shard uint32, cmd *kvdv1.Command) (result any, index uint64, err error) {
	g, err := s.writableGroup(shard, cmd)
	if err != nil {
		return nil, 0, err
	}
	return proposal.Submit(ctx, s.life, shard, g, cmd)
}

// writableGroup returns a shard's Raft group if there is enough disk space for cmd.
func (s *Shards) writableGroup(shard uint32, cmd *kvdv1.Command) (*raft.Group, error) {
	r, err := s.replica(shard)
	if err != nil {
		return nil, err
	}
	// When disk space is low, reject only puts, because deletes free space. Those are accepted until
	// space is critically low.
	if cmd.GetPut() != nil || cmd.GetBatch().GetPut() != nil || s.disk.Critical() {
		// Only a leader reports its full disk. On a follower, Submit redirects the client to the
		// leader, which may have space.
		if reason := s.disk.ReadOnlyReason(); reason != "" && r.Raft.Status().Leading {
			return nil, readOnlyError(reason, len(r.Raft.Status().Conf.Voters))
		}
	}
	return r.Raft, nil
}

// readOnlyError returns the error with which a leader that is low on disk space rejects a write. It
// asks the client to retry only if the shard has another voter, which may take over.
func readOnlyError(reason string, voters int) error {
	if voters == 1 {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_READ_ONLY, "%s", reason)
	}
	return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_READ_ONLY, time.Second, "%s", reason)
}
