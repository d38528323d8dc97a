package grpcapi

import (
	"net"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// ServeFullDisk serves l in place of a node that has stopped because its disk is full, until stop
// is called. It fails every request with the given message, so that health checks can tell the node
// from a dead one. It does not authenticate callers.
func ServeFullDisk(l net.Listener, creds credentials.TransportCredentials, message string) (stop func()) {
	s := grpc.NewServer(grpc.Creds(creds), grpc.ConnectionTimeout(handshakeTimeout),
		grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
			// REASON_NOT_READY makes a client retry on another node.
			reason := kvdv1.ErrorDetail_REASON_NOT_READY
			if method, _ := grpc.MethodFromServerStream(stream); method == kvdv1.Cluster_Status_FullMethodName {
				reason = kvdv1.ErrorDetail_REASON_READ_ONLY
			}
			return rpcerr.New(reason, "%s", message)
		}))
	done := make(chan struct{})
	go func() {
		defer close(done)
		// This server only explains why the node has stopped. If serving fails, the node merely
		// looks dead, so the error is ignored.
		_ = s.Serve(l)
	}()
	return func() {
		s.Stop()
		<-done
	}
}
