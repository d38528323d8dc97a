package integrity

import (
	"context"
	"errors"
	"fmt"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/shared/proposal"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
)

const (
	// catchUpTimeout is how long Hash waits for the replica to apply the log entry at which
	// replicas are compared.
	catchUpTimeout = 10 * time.Second
	maxReasonBytes = 1024
)

// Scrub implements kvdv1.IntegrityServer.
func (m *Monitor) Scrub(ctx context.Context, _ *kvdv1.ScrubRequest) (*kvdv1.ScrubResponse, error) {
	switch err := m.cfg.Engine.Scrub(ctx, nil); {
	case errors.Is(err, engine.ErrCorrupt):
		return &kvdv1.ScrubResponse{Damage: err.Error()}, nil
	case err != nil:
		return nil, rpcerr.FromEngine(err)
	}
	damaged, err := m.cfg.Copies.Scrub(ctx)
	if damaged == 0 {
		return &kvdv1.ScrubResponse{}, err
	}
	damage := fmt.Sprintf("damaged copies of pieces: %d; each is being replaced if another copy is intact", damaged)
	return &kvdv1.ScrubResponse{Damage: damage}, nil
}

// PrepareHash implements kvdv1.IntegrityServer.
func (m *Monitor) PrepareHash(ctx context.Context, req *kvdv1.PrepareHashRequest) (*kvdv1.PrepareHashResponse, error) {
	g, _ := m.cfg.Replicas.Group(raft.GroupID(req.GetShard()))
	if g == nil {
		return nil, rpcerr.NoReplica(req.GetShard())
	}
	cmd := &kvdv1.Command{Op: &kvdv1.Command_PrepareHash{PrepareHash: &kvdv1.PrepareHashOp{}}}
	_, index, err := proposal.Submit(ctx, m.cfg.Life, req.GetShard(), g, cmd)
	if err != nil {
		return nil, err
	}
	return &kvdv1.PrepareHashResponse{Index: index, Voters: g.Status().Conf.GetVoters()}, nil
}

// Hash implements kvdv1.IntegrityServer.
func (m *Monitor) Hash(ctx context.Context, req *kvdv1.HashRequest) (*kvdv1.HashResponse, error) {
	g, sm := m.cfg.Replicas.Group(raft.GroupID(req.GetShard()))
	if g == nil {
		return nil, rpcerr.NoReplica(req.GetShard())
	}
	wait, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	var s *engine.Snapshot
	if sm.WaitApplied(wait, req.GetIndex()) == nil {
		s = sm.TakePrepared(req.GetIndex())
	}
	if s == nil {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
			"cannot hash the replica, because it has not kept its state at the requested log index: "+
				"the replica is lagging, or another verification is running; retry later")
	}
	hash, err := s.Hash(ctx)
	if err = errors.Join(err, s.Close()); err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	return &kvdv1.HashResponse{Hash: hash}, nil
}

// Halt implements kvdv1.IntegrityServer.
func (m *Monitor) Halt(_ context.Context, req *kvdv1.HaltRequest) (*kvdv1.HaltResponse, error) {
	if self := m.cfg.Members.Self(); req.GetClusterId() != self.GetClusterId() || req.GetNodeId() != self.GetNodeId() {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_WRONG_CLUSTER,
			"cannot halt a replica of another node: this is node %d of cluster %s", self.GetNodeId(), self.GetClusterId())
	}
	if n := len(req.GetReason()); n == 0 || n > maxReasonBytes {
		return nil, rpcerr.Invalid("reason for halting the replica has %d bytes, want 1 to %d", n, maxReasonBytes)
	}
	if err := m.halt(req.GetShard(), req.GetReason()); err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	return &kvdv1.HaltResponse{}, nil
}
