package peer

import (
	"context"

	"google.golang.org/grpc"
)

// A Dialer connects to the other members of the cluster. [Transport] implements it.
type Dialer interface {
	// ConnTo returns the shared connection to a member. The caller must not close it. If the member
	// cannot be dialed, the connection's RPCs say why, as they do if it is down.
	ConnTo(node uint64) grpc.ClientConnInterface
}

// DialerFunc adapts a function to the Dialer interface.
type DialerFunc func(node uint64) grpc.ClientConnInterface

// ConnTo implements Dialer.
func (f DialerFunc) ConnTo(node uint64) grpc.ClientConnInterface { return f(node) }

// A FailedConn is a connection that could not be made. All of its RPCs fail with Err.
type FailedConn struct{ Err error }

// Invoke implements grpc.ClientConnInterface.
func (c FailedConn) Invoke(context.Context, string, any, any, ...grpc.CallOption) error { return c.Err }

// NewStream implements grpc.ClientConnInterface.
func (c FailedConn) NewStream(
	context.Context, *grpc.StreamDesc, string, ...grpc.CallOption,
) (grpc.ClientStream, error) {
	return nil, c.Err
}
