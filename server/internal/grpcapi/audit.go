package grpcapi

import (
	"context"
	"fmt"
	"log/slog"
	"path"
	"strings"

	"google.golang.org/grpc/credentials"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

// maxAuditChars limits the length of a request in the audit log.
const maxAuditChars = 1024

// audit logs an administrative request of an authenticated caller, with its outcome.
func (s *Server) audit(ctx context.Context, p auth.Principal, method string, req any, err error) {
	if r, ok := req.(*kvdv1.RebalanceRequest); ok && r.GetDryRun() {
		return // a dry run changes nothing, and every health check sends one
	}
	principal := "anonymous"
	switch {
	case p.Token != nil:
		principal = p.Token.Name()
	case p.Peer && meta.IsForwarded(ctx):
		return // the forwarding node logs the request, because it knows the original caller
	case p.Peer:
		principal = "node"
	case !p.Unrestricted:
		return // unauthenticated callers must not be able to flood the log
	}
	record := slog.NewRecord(s.cfg.Clock.Now(), slog.LevelInfo, "audit", 0)
	record.Add("action", path.Base(method), "principal", principal, "token_id", p.ID())
	if from, ok := grpcpeer.FromContext(ctx); ok {
		record.Add("from", from.Addr.String())
		if info, ok := from.AuthInfo.(credentials.TLSInfo); ok && len(info.State.PeerCertificates) > 0 {
			record.Add("certificate", info.State.PeerCertificates[0].Subject.CommonName)
		}
	}
	record.Add("result", status.Code(err).String())
	if m, ok := req.(proto.Message); ok {
		m = proto.Clone(m)
		redact(m.ProtoReflect())
		record.Add("request", fmt.Sprintf("%.*s", maxAuditChars, prototext.MarshalOptions{}.Format(m)))
	}
	// Call the handler directly, so that the log level cannot disable auditing.
	_ = s.cfg.Logger.Handler().Handle(ctx, record)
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
