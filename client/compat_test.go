package client

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/test/framework/memnet"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// An unversionedNode accepts any client, and states no protocol.
type unversionedNode struct {
	kvdv1.UnimplementedClusterServer
	kvdv1.UnimplementedAccessServer
}

func (unversionedNode) Status(context.Context, *kvdv1.StatusRequest) (*kvdv1.StatusResponse, error) {
	return &kvdv1.StatusResponse{ClusterId: "old"}, nil
}

func (unversionedNode) OpenSession(_ *kvdv1.OpenSessionRequest, stream kvdv1.Access_OpenSessionServer) error {
	return stream.Send(&kvdv1.SessionEvent{Event: &kvdv1.SessionEvent_Opened{Opened: &kvdv1.SessionOpened{}}})
}

func TestDialRefusesOldNodes(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var network memnet.Network
		server := grpc.NewServer()
		defer server.Stop()
		kvdv1.RegisterClusterServer(server, unversionedNode{})
		kvdv1.RegisterAccessServer(server, unversionedNode{})
		cfg := Config{Dialer: network.Dial, Transport: "grpc"}
		for range 2 { // With several endpoints, a client begins with another request.
			l, err := network.Listen("tcp", network.FreeAddr())
			require.NoError(t, err)
			go func() { _ = server.Serve(l) }()
			cfg.Endpoints = append(cfg.Endpoints, l.Addr().String())

			began := time.Now()
			_, err = Dial(t.Context(), cfg)
			require.ErrorIs(t, err, ErrIncompatible)
			require.ErrorContains(t, err, "has protocol 0, but this client supports")
			require.Zero(t, time.Since(began), "the client must not retry")
		}
	})
}
