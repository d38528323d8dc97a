package grpcapi

import (
	"bytes"
	"encoding/json"
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/server/internal/access/audit"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

func TestAudit(t *testing.T) {
	var out bytes.Buffer
	log := slog.New(slog.NewJSONHandler(&out, &slog.HandlerOptions{Level: slog.LevelError}))
	s := New(Config{Clock: clock.System, Logger: log, Audit: audit.NewLog(log, clock.System)})
	token := &kvdv1.TokenRecord{Info: &kvdv1.TokenInfo{Id: "42", Name: "alice"}, SecretSha256: []byte("digest")}
	req := &kvdv1.ImportClusterRequest{Tokens: []*kvdv1.TokenRecord{token}}
	ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs(meta.ForwardedKey, "1"))
	const method = kvdv1.Backup_ImportCluster_FullMethodName

	s.audit(ctx, auth.Principal{Peer: true}, method, req, nil)
	require.Empty(t, out.String())

	// A client cannot avoid the audit log by marking its request as forwarded by a peer.
	s.audit(ctx, auth.Principal{Token: &meta.Token{Record: token}}, method, req, status.Error(codes.Aborted, ""))
	var record map[string]string
	require.NoError(t, json.Unmarshal(out.Bytes(), &record))
	require.Subset(t, record, map[string]string{
		"action": "ImportCluster", "principal": "alice", "token_id": "42", "result": "Aborted",
	})
	require.Contains(t, record["request"], "alice")
	require.NotContains(t, record["request"], "digest")
	require.NotEmpty(t, token.GetSecretSha256(), "the request must not be modified")
}
