package grpcapi

import (
	"context"
	"fmt"
	"path"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/audit"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/kv"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// maxAuditChars limits the length of a request in the audit log.
const maxAuditChars = 1024

// admitAudited returns a status error unless p may now send a request that gets an audit record.
func (s *Server) admitAudited(ctx context.Context, p auth.Principal) error {
	return s.cfg.Audit.Admit(audit.CallerOf(ctx, p), audit.Requests, maxAuditChars)
}

// audit logs an administrative request that was admitted, with its outcome.
func (s *Server) audit(ctx context.Context, p auth.Principal, method string, req any, err error) {
	if r, ok := req.(*kvdv1.RebalanceRequest); ok && r.GetDryRun() {
		return // a dry run changes nothing, and every health check sends one
	}
	if p.Peer && meta.IsForwarded(ctx) {
		return // the forwarding node logs the request, because it knows the original caller
	}
	details := []any{"result", status.Code(err).String()}
	if m, ok := req.(proto.Message); ok {
		details = append(details, "request", formatRequest(m))
	}
	s.cfg.Audit.Record(audit.CallerOf(ctx, p), path.Base(method), details...)
}

// A keyRequest concerns one key.
type keyRequest interface {
	GetNamespaceId() uint32
	GetKey() []byte
}

// auditDenial logs a request, which may be nil, if err denies it to the holder of a valid token.
func (s *Server) auditDenial(ctx context.Context, p auth.Principal, method string, req any, err error) {
	if err == nil || p.Token == nil || rpcerr.ReasonOf(err) != kvdv1.ErrorDetail_REASON_DENIED {
		return
	}
	details := []any{"result", status.Code(err).String()}
	// Other requests are not logged in full, because they can contain data.
	if m, ok := req.(proto.Message); ok && rules[method].audited {
		details = append(details, "request", formatRequest(m))
	}
	if r, ok := req.(keyRequest); ok && s.backend() != nil {
		ns := s.backend().Meta.Namespaces.ByID(r.GetNamespaceId())
		if url := kv.ObjectURL(ns, r.GetKey()); url != "" {
			details = append(details, "url", url)
		}
	}
	details = append(details, "err", fmt.Sprintf("%.*s", maxAuditChars, status.Convert(err).Message()))
	s.cfg.Audit.RecordDenial(audit.CallerOf(ctx, p), path.Base(method), details...)
}

// An auditedSession is the stream of a client's session, which it logs before the client can use it. That record is
// the only trace of the client's one-sided reads.
type auditedSession struct {
	grpc.ServerStream
	log    *audit.Log
	caller audit.Caller
	client string // the name that the client gives itself
}

// auditSession admits a request for a session, and returns the stream on which to serve it.
func (s *Server) auditSession(ss grpc.ServerStream, p auth.Principal) (grpc.ServerStream, error) {
	caller := audit.CallerOf(ss.Context(), p)
	if p.Peer || caller.Anonymous() {
		return ss, nil
	}
	return &auditedSession{ServerStream: ss, log: s.cfg.Audit, caller: caller}, s.admitAudited(ss.Context(), p)
}

func (s *auditedSession) RecvMsg(m any) error {
	err := s.ServerStream.RecvMsg(m)
	s.client = m.(*kvdv1.OpenSessionRequest).GetClientName()
	return err
}

func (s *auditedSession) SendMsg(m any) error {
	if o := m.(*kvdv1.SessionEvent).GetOpened(); o != nil {
		s.log.Record(s.caller, "OpenSession", "result", "OK", "url", o.GetOrigin()+o.GetPrefix(),
			"namespace", o.GetNamespace(), "writable", o.GetWritable(), "client", s.client)
	}
	return s.ServerStream.SendMsg(m)
}

func formatRequest(m proto.Message) string {
	m = proto.Clone(m)
	redact(m.ProtoReflect())
	return fmt.Sprintf("%.*s", maxAuditChars, prototext.MarshalOptions{}.Format(m))
}

// redact recursively clears the fields of m that are derived from secrets.
func redact(m protoreflect.Message) {
	m.SetUnknown(nil)
	for field, v := range m.Range {
		switch name := string(field.Name()); {
		case strings.Contains(name, "secret"), strings.Contains(name, "proof"), field.IsMap():
			m.Clear(field)
		case field.Message() == nil:
		case field.IsList():
			for i := range v.List().Len() {
				redact(v.List().Get(i).Message())
			}
		default:
			redact(v.Message())
		}
	}
}

// isBootstrapPoll reports whether resp tells a joining node that no cluster exists yet. That admits nobody,
// and each founding server asks the others several times per second.
func isBootstrapPoll(resp any) bool {
	join, _ := resp.(*kvdv1.JoinResponse)
	return join.GetCandidate() != nil
}
