package grpcapi

import (
	"bytes"
	"context"
	"io"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// maxTunnels limits the client connections that a node relays to other nodes. Each holds a socket
// and a flow control window.
const maxTunnels = 512

// relayService implements kvdv1.RelayServer.
type relayService struct {
	kvdv1.UnimplementedRelayServer
	*Server
	tunnels *admission.Limiter
}

func newRelayService(s *Server) relayService {
	return relayService{Server: s, tunnels: admission.NewLimiter(admission.Cost{Streams: maxTunnels})}
}

// Tunnel relays a client's TCP connection to another node. It connects only to cluster members, so
// that the node cannot be used as a proxy to other services.
func (s relayService) Tunnel(stream kvdv1.Relay_TunnelServer) error {
	ctx := stream.Context()
	release, err := s.tunnels.Acquire(auth.FromContext(ctx).Account(), admission.Cost{Streams: 1})
	if err != nil {
		return err
	}
	defer release()
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	addr := first.GetAddress()
	members, _ := s.cfg.Members.Members()
	if !slices.ContainsFunc(members, func(m *kvdv1.Member) bool { return m.GetAddress() == addr }) {
		return rpcerr.Invalid("cannot relay the connection to %.256q: not the address of a member of this cluster", addr)
	}
	conn, err := s.cfg.Members.Transport().DialTCP(ctx, addr)
	if err != nil {
		return status.Errorf(codes.Unavailable, "relay the connection to %s: %v", addr, err)
	}
	// gRPC cancels ctx when the client goes away or this method returns. Close conn then, to
	// unblock any read or write that is relaying data on it.
	context.AfterFunc(ctx, func() { _ = conn.Close() })
	if err := stream.Send(&kvdv1.TunnelResponse{}); err != nil {
		return err
	}
	go func() {
		defer func() { _ = conn.Close() }()
		for {
			req, err := stream.Recv()
			if err != nil {
				return
			}
			if _, err := conn.Write(req.GetData()); err != nil {
				return
			}
		}
	}()
	_, err = io.Copy(tunnelWriter{stream}, conn)
	return err
}

type tunnelWriter struct{ stream kvdv1.Relay_TunnelServer }

func (w tunnelWriter) Write(p []byte) (int, error) {
	// Copy p, because the caller may reuse it while gRPC still refers to the message's bytes after
	// Send has returned.
	return len(p), w.stream.Send(&kvdv1.TunnelResponse{Data: bytes.Clone(p)})
}
