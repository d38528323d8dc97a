package grpcapi

import (
	"bytes"
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func TestRecoverPanic(t *testing.T) {
	var log bytes.Buffer
	s := &Server{panicLog: slog.New(slog.NewTextHandler(&log, nil))}
	handler := func() error { panic("bug") }
	require.Equal(t, codes.Internal, status.Code(s.recoverPanic(kvdv1.Cache_Fetch_FullMethodName, handler)))
	require.Contains(t, log.String(), "TestRecoverPanic", "the log has the stack")
	require.Panics(t, func() { _ = s.recoverPanic(kvdv1.Peer_Raft_FullMethodName, handler) })
}
