package writeback

import (
	"context"
	"errors"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
)

const (
	// transferAfter is how long a namespace's uploads must have been failing before its shard's
	// leader looks for a voter that can write to the origin. It is also the interval between those
	// checks.
	transferAfter = 15 * time.Second
	probeTimeout  = 4 * time.Second
)

// transferBlockedQueues transfers the leadership of each shard with failing uploads whose origin
// another voter can write to while this node cannot. Only a leader completes uploads, so one node's
// missing mount or expired credentials would otherwise stop all of a namespace's uploads.
func (s *Service) transferBlockedQueues(ctx context.Context) {
	for _, ns := range s.cfg.Namespaces.List() {
		b := s.LedBacklog(ns)
		if b.GetError() == nil || b.GetAgeMs() < transferAfter.Milliseconds() {
			continue
		}
		if reason := blockedReason(b.GetError()); reason == "conflict" || reason == "lost" {
			continue
		}
		r := s.localReplica(ns)
		if r == nil || s.probe(ctx, ns) == nil {
			continue
		}
		req := &kvdv1.ProbeOriginRequest{NamespaceId: ns.GetId()}
		st := r.Raft.Status()
		for _, voter := range st.Conf.GetVoters() {
			if voter == s.cfg.NodeID || !st.CaughtUp(voter) {
				continue
			}
			if _, err := s.probeAt(ctx, voter, req); err != nil {
				continue
			}
			if err := r.Raft.TransferLeader(ctx, raft.NodeID(voter)); err == nil {
				s.cfg.Logger.Warn("handed uploads to another node, because this one cannot write to the origin",
					"namespace", ns.GetName(), "node", voter, "err", b.GetError().GetMessage())
				break
			}
		}
	}
}

func (s *Service) probeAt(
	ctx context.Context, node uint64, req *kvdv1.ProbeOriginRequest,
) (*kvdv1.ProbeOriginResponse, error) {
	conn := s.cfg.Dialer.ConnTo(node)
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	return kvdv1.NewWriteBackClient(conn).Probe(ctx, req)
}

// Probe implements kvdv1.WriteBackServer. It checks that this node can write to a namespace's
// origin. If req.MarkOnly is set, it only looks for the origin's marks.
func (s *Service) Probe(ctx context.Context, req *kvdv1.ProbeOriginRequest) (*kvdv1.ProbeOriginResponse, error) {
	ns, err := s.cfg.Meta.NamespaceByID(ctx, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	if req.GetMarkOnly() {
		// The announcement of a mark can overtake the metadata that says where it is.
		marked := s.cfg.Meta.Latest(ctx, ns).GetOwnership().GetMarked()
		isKnown := func() bool { return slices.Equal(s.cfg.Namespaces.ByID(ns.GetId()).GetOwnership().GetMarked(), marked) }
		if err := s.cfg.Meta.Await(ctx, isKnown); err != nil {
			return nil, err
		}
		err := s.checkMark(ctx, ns)
		if errors.Is(err, origin.ErrMisconfigured) && !s.cfg.SeenMarks.hasAny(s.marksName(ns.GetId())) {
			return &kvdv1.ProbeOriginResponse{MarkUnknown: true}, nil
		}
		return &kvdv1.ProbeOriginResponse{}, readthrough.ToStatus(err)
	}
	return &kvdv1.ProbeOriginResponse{}, readthrough.ToStatus(s.probe(ctx, ns))
}

func (s *Service) probe(ctx context.Context, ns *kvdv1.NamespaceInfo) error {
	o, err := s.origin(ns)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	return o.ProbeWrite(ctx)
}
