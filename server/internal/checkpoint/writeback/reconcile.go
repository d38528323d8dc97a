package writeback

import (
	"bytes"
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/layout"
)

// Reconcile implements kvdv1.WriteBackServer. Clients that read revisions must not use it, because they
// would find something older than the removed records.
func (s *Service) Reconcile(ctx context.Context, req *kvdv1.ReconcileRequest) (*kvdv1.ReconcileResponse, error) {
	ns, err := s.authorize(ctx, meta.RightWrite, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	if !s.cfg.FollowsOrigins {
		return nil, rpcerr.Invalid("namespace %s does not follow its origin; run kvctl refresh", ns.GetName())
	}
	resp := &kvdv1.ReconcileResponse{}
	return resp, s.asLeader(ctx, ns, func(ctx context.Context, l *leader) (err error) {
		resp.Removed, err = l.reconcile(ctx, req.GetKeys())
		return err
	})
}

// reconcile removes the records that the origin contradicts, and reports which those are. A key that
// has been written again since the client saw it keeps its new record.
func (l *leader) reconcile(ctx context.Context, keys []*kvdv1.ReconcileRequest_Key) (removed []bool, err error) {
	var outdated []obsoleteRecord
	for _, k := range keys {
		state, err := l.uploader.queue.OriginState(layout.WrittenKey(l.ns.GetId(), k.GetKey()))
		if err != nil {
			return nil, rpcerr.FromEngine(err)
		}
		// The cluster must remember a key until its stray requests have expired.
		settled := state.GetUnsettledUntilUnixMs() <= l.cfg.Clock.Now().UnixMilli()
		if settled && (state == nil || !bytes.Equal(state.GetVersion(), k.GetOriginVersion())) {
			outdated = append(outdated, obsoleteRecord{
				name:     string(k.GetKey()),
				version:  k.GetVersion(),
				uploaded: string(state.GetVersion()),
				listed:   string(k.GetOriginVersion()),
			})
		}
	}
	forgotten, err := l.forget(ctx, outdated)
	if err != nil {
		return nil, err
	}
	for _, k := range keys {
		removed = append(removed, forgotten[string(k.GetKey())])
	}
	return removed, nil
}
