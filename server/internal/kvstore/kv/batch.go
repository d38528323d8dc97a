package kv

import (
	"cmp"
	"context"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// This is the leader's part in batches and prefix deletes. batch.go in package fsm has the overview.

// writeOverhead estimates the memory that one write of a batch or page takes besides its key and value.
const writeOverhead = 256

// maxPageKeyBytes limits the size of the keys in a page of a prefix delete. Config.MaxInlineBytes
// limits it too.
const maxPageKeyBytes = 256 << 10

// A batch is a kvdv1.BatchRequest that has been admitted, authorized and validated.
type batch struct {
	ns      *kvdv1.NamespaceInfo
	writes  []layout.Write
	cmd     *kvdv1.Command
	release func() // ends the admission
}

// WriteBatch puts or deletes several keys of one shard with one log entry. The response has the
// outcome of each key. An error concerns all of them.
func (s *Service) WriteBatch(
	ctx context.Context, p auth.Principal, req *kvdv1.BatchRequest,
) (*kvdv1.WriteResponse, error) {
	trace := logutil.StartTrace("check")
	b, err := s.admitBatch(ctx, p, req)
	if err != nil {
		return nil, err
	}
	shard := s.ShardOf(b.writes[0].Key)
	trace.Enter("raft")
	resp, err := s.writeShard(ctx, shard, b.cmd)
	s.logIfSlow(b.ns, shard, &trace)
	acknowledged := syncutil.NewSignal()
	s.finishBatch(b, resp, acknowledged.Notify)
	<-acknowledged
	return resp, err
}

// StartBatch is to WriteBatch what StartPut is to Put.
func (s *Service) StartBatch(
	ctx context.Context, p auth.Principal, req *kvdv1.BatchRequest, proposals *raft.Batch,
	done func(*kvdv1.WriteResponse, error),
) (*raft.Proposal, error) {
	b, err := s.admitBatch(ctx, p, req)
	if err != nil {
		return nil, err
	}
	proposal, err := s.startWrite(proposals, b.writes[0].Key, b.cmd, func(resp *kvdv1.WriteResponse, err error) {
		s.finishBatch(b, resp, func() { done(resp, err) })
	})
	if err != nil {
		b.release()
	}
	return proposal, err
}

// admitBatch returns the batch to propose. The caller must call finishBatch or batch.release.
func (s *Service) admitBatch(ctx context.Context, p auth.Principal, req *kvdv1.BatchRequest) (*batch, error) {
	writes, err := layout.DecodeWrites(req.GetWrites())
	if err != nil {
		return nil, rpcerr.Invalid("%v", err)
	}
	size := len(req.GetWrites()) + len(writes)*(len(req.GetPut().GetAttributes())-layout.WriteHeaderSize)
	if size > layout.MaxBatchBytes {
		return nil, rpcerr.Invalid("batch of %d bytes exceeds the limit of %d; split it", size, layout.MaxBatchBytes)
	}
	b := &batch{writes: writes}
	if b.release, err = s.admit(p, size+len(writes)*writeOverhead); err != nil {
		return nil, err
	}
	if b.ns, b.cmd, err = s.checkBatch(ctx, p, req, writes); err != nil {
		b.release()
		return nil, err
	}
	return b, nil
}

// checkBatch authorizes and validates a request with the given writes, and returns its namespace and
// the command to propose.
func (s *Service) checkBatch(
	ctx context.Context, p auth.Principal, req *kvdv1.BatchRequest, writes []layout.Write,
) (*kvdv1.NamespaceInfo, *kvdv1.Command, error) {
	ns, err := s.authorizeBatch(ctx, p, cmp.Or(req.GetPut().GetNamespaceId(), req.GetDelete().GetNamespaceId()))
	if err != nil {
		return nil, nil, err
	}
	if len(writes) == 0 {
		return nil, nil, rpcerr.Invalid("batch has no writes")
	}
	if err := s.checkBatchKeys(s.ShardOf(writes[0].Key), writes); err != nil {
		return nil, nil, err
	}
	cmd := &kvdv1.Command{LeaderUnixMs: s.nowMs()}
	var op *kvdv1.BatchOp
	if req.GetPut() != nil {
		op, err = s.checkPuts(p, ns, req, writes)
	} else {
		op, err = checkDeletes(p, ns, req, writes)
	}
	cmd.Op = &kvdv1.Command_Batch{Batch: op}
	return ns, cmd, err
}

// authorizeBatch returns the namespace with the given ID if p may write several of its keys at once.
func (s *Service) authorizeBatch(ctx context.Context, p auth.Principal, id uint32) (*kvdv1.NamespaceInfo, error) {
	ns, err := p.AuthorizeID(ctx, s.cfg.Namespaces, meta.RightWrite, id)
	if err != nil {
		return nil, err
	}
	if ns.GetOrigin() != "" {
		return nil, rpcerr.Invalid("the order of writes to %s matters; write one key at a time", ns.GetOrigin())
	}
	return ns, nil
}

// checkBatchKeys returns an error unless all keys are valid and belong to the given shard.
func (s *Service) checkBatchKeys(shard uint32, writes []layout.Write) error {
	for _, w := range writes {
		if err := checkKeyLength(w.Key); err != nil {
			return err
		}
		if layout.IsReservedKey(w.Key) {
			return rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY, "key %.64q is reserved", w.Key)
		}
		if s.ShardOf(w.Key) != shard {
			return rpcerr.Invalid("the keys of a batch must belong to one shard")
		}
	}
	return nil
}

func (s *Service) checkPuts(
	p auth.Principal, ns *kvdv1.NamespaceInfo, req *kvdv1.BatchRequest, writes []layout.Write,
) (*kvdv1.BatchOp, error) {
	template := req.GetPut()
	hasContents := len(template.GetKey()) > 0 || len(template.GetValue()) > 0 || template.GetManifest()
	if hasContents || template.GetIncrement() != nil || template.GetSource() != nil || template.GetReservedBy() != 0 {
		return nil, rpcerr.Invalid("the template of a batch can have no key, value, increment, source or reservation")
	}
	put, err := s.newPutOp(p, ns, template)
	if err != nil {
		return nil, err
	}
	var contents kvdv1.PutRequest
	for _, w := range writes {
		if w.Manifest && !ns.GetEvict() {
			return nil, rpcerr.Invalid("a batch cannot commit a blob; put its manifest alone")
		}
		contents.Value, contents.Manifest = w.Value, w.Manifest
		if err := s.checkContents(ns, &contents); err != nil {
			return nil, err
		}
	}
	if err := s.checkQuota(ns, writes, put.GetAttributes()); err != nil {
		return nil, err
	}
	op := &kvdv1.BatchOp{Writes: req.GetWrites(), Template: &kvdv1.BatchOp_Put{Put: put}}
	if slices.ContainsFunc(writes, func(w layout.Write) bool { return w.Manifest }) {
		op.Writes = make([]byte, 0, len(req.GetWrites()))
		for _, w := range writes {
			if w.Manifest {
				w.Value = s.bindManifest(put, w)
			}
			op.Writes = layout.AppendWrite(op.Writes, w)
		}
	}
	return op, nil
}

func checkDeletes(
	p auth.Principal, ns *kvdv1.NamespaceInfo, req *kvdv1.BatchRequest, writes []layout.Write,
) (*kvdv1.BatchOp, error) {
	// Deletes are accepted on a disk that is nearly full, so they must not carry data into the log.
	hasValue := func(w layout.Write) bool { return len(w.Value) > 0 || w.Manifest }
	if len(req.GetDelete().GetKey()) > 0 || slices.ContainsFunc(writes, hasValue) {
		return nil, rpcerr.Invalid("a batch of deletes can have no values, and its template no key")
	}
	del, err := newDeleteOp(p, ns, req.GetDelete())
	if err != nil {
		return nil, err
	}
	return &kvdv1.BatchOp{Writes: req.GetWrites(), Template: &kvdv1.BatchOp_Delete{Delete: del}}, nil
}

// finishBatch accounts for a batch whose proposal has ended, with a nil response if it has failed. It
// calls acknowledge once the client may have the response, and does not block.
func (s *Service) finishBatch(b *batch, resp *kvdv1.WriteResponse, acknowledge func()) {
	b.release()
	outcomes := resp.GetBatch().GetOutcomes()
	// The numbers differ only if a client has used a sequence number for two different requests.
	if b.cmd.GetBatch().GetPut() == nil || len(outcomes) != len(b.writes) {
		acknowledge()
		return
	}
	var size int
	var lastKey []byte
	for i, w := range b.writes {
		if outcomes[i] != kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
			continue
		}
		lastKey = w.Key
		if !w.Manifest && !isMetadata(b.ns, w.Key) {
			size += len(w.Value)
		}
	}
	s.countPut(b.ns, size, resp)
	if b.ns.GetEvict() && lastKey != nil {
		s.cfg.Evictor.NoteWrite(b.ns, lastKey, acknowledge)
	} else {
		acknowledge()
	}
}

// DeletePage deletes the next keys of one shard that have a prefix, with one log entry. It needs the
// right to read as well, because the response reveals a key.
func (s *Service) DeletePage(
	ctx context.Context, p auth.Principal, req *kvdv1.DeletePageRequest,
) (*kvdv1.WriteResponse, error) {
	release, err := s.admit(p, maxPageKeyBytes+layout.MaxBatchWrites*writeOverhead)
	if err != nil {
		return nil, err
	}
	defer release()
	trace := logutil.StartTrace("check")
	ns, err := s.authorizeBatch(ctx, p, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	if _, err := p.AuthorizeID(ctx, s.cfg.Namespaces, meta.RightRead, ns.GetId()); err != nil {
		return nil, err
	}
	template, err := newDeleteOp(p, ns, &kvdv1.DeleteRequest{Writer: req.GetWriter(), LockedAt: req.GetLockedAt()})
	if err != nil {
		return nil, err
	}
	defer s.logIfSlow(ns, req.GetShard(), &trace)
	trace.Enter("list")
	op := &kvdv1.DeletePageOp{Template: template}
	if op.Writes, op.More, err = s.listPage(ctx, req); err != nil {
		return nil, err
	}
	trace.Enter("raft")
	cmd := &kvdv1.Command{LeaderUnixMs: s.nowMs(), Op: &kvdv1.Command_DeletePage{DeletePage: op}}
	return s.writeShard(ctx, req.GetShard(), cmd)
}

// listPage returns the encoded deletes of a page, and reports whether more keys follow.
func (s *Service) listPage(ctx context.Context, req *kvdv1.DeletePageRequest) (writes []byte, more bool, err error) {
	r, err := s.replica(req.GetShard())
	if err != nil {
		return nil, false, err
	}
	options := engine.ListOptions{
		Prefix:     req.GetPrefix(),
		StartAfter: req.GetStartAfter(),
		Before:     []byte(layout.ChunkPrefix),
		KeysOnly:   true,
		Limit:      layout.MaxBatchWrites,
		MaxBytes:   min(maxPageKeyBytes, s.cfg.MaxInlineBytes),
	}
	var items []engine.ListItem
	err = readLinearizable(ctx, r, func() (err error) {
		items, more, err = r.Store.List(req.GetNamespaceId(), options)
		return err
	})
	if err != nil {
		return nil, false, err
	}
	for _, it := range items {
		// No client can have written such a key, but an entry that contained it would stop the replicas.
		if layout.IsReservedKey(it.Key) {
			return nil, false, rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY, "key %.64q is reserved", it.Key)
		}
		writes = layout.AppendWrite(writes, layout.Write{Key: it.Key})
	}
	return writes, more, nil
}
