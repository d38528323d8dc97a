package writeback

import (
	"bytes"
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/layout"
)

// Reconcile implements kvdv1.WriteBackServer. A client calls it after finding that another program
// has changed uploaded keys in the origin. Reconcile removes the cluster's records of those keys,
// so that reads see the origin's objects. It is refused if clients read through a saved listing of
// the origin, because without the record they could get a listed object that predates the upload.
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

// reconcile removes the records of the keys for which the client saw another object in the origin
// than the cluster uploaded, and reports for each key whether it did. A key that has been written
// again since the client saw it keeps its new record.
func (l *leader) reconcile(ctx context.Context, keys []*kvdv1.ReconcileRequest_Key) (removed []bool, err error) {
	var outdated []obsoleteRecord
	for _, k := range keys {
		state, err := l.uploader.queue.OriginState(layout.WriteBackKey(l.ns.GetId(), k.GetKey()))
		if err != nil {
			return nil, rpcerr.FromEngine(err)
		}
		// If a request to the origin got no answer, the key's record holds the time until which
		// that request may still take effect. The record must stay until then, or the key's next
		// write would not wait, and the late request could undo it.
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
