package kv

import (
	"context"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/audit"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// writeAudited is like write for a put or delete of a write-back key, and records it in the audit log. Every
// change that a client makes under a URL passes through here: a rename is a put with a source, and a delete.
func (s *Service) writeAudited(
	ctx context.Context, p auth.Principal, ns *kvdv1.NamespaceInfo, key []byte, cmd *kvdv1.Command,
) (*kvdv1.WriteResponse, error) {
	caller := audit.CallerOf(ctx, p)
	if caller.Anonymous() {
		return s.write(ctx, key, cmd)
	}
	url := ObjectURL(ns, key)
	source := ObjectURL(ns, cmd.GetPut().GetSourceKey())
	if err := s.cfg.Audit.Admit(caller, audit.Changes, len(url)+len(source)); err != nil {
		return nil, err
	}
	resp, err := s.write(ctx, key, cmd)
	if rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_NOT_LEADER {
		return nil, err // the change has had no effect, and the leader will record it
	}
	action := "Put"
	if cmd.GetDelete() != nil {
		action = "Delete"
	}
	details := []any{"result", auditResult(resp, err), "url", url}
	if source != "" {
		details = append(details, "source", source)
	}
	s.cfg.Audit.Record(caller, action, details...)
	return resp, err
}

func auditResult(resp *kvdv1.WriteResponse, err error) string {
	switch {
	case err != nil:
		return "Unknown" // a proposal can commit after its client has stopped waiting
	case resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED:
		return "OK"
	}
	return strings.TrimPrefix(resp.GetOutcome().String(), "WRITE_OUTCOME_")
}

// ObjectURL returns the URL of the object that a key stands for, or "" if that is not one of the write-back keys
// of ns, which may be nil.
func ObjectURL(ns *kvdv1.NamespaceInfo, key []byte) string {
	name, ok := strings.CutPrefix(string(key), string(layout.WriteBackKey(ns.GetId(), nil)))
	if !ok || len(key) > layout.MaxKeySize {
		return ""
	}
	return ns.GetOrigin() + name
}
