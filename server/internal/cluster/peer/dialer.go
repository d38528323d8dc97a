package peer

import (
	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/raft"
)

// A Dialer connects to the other members of the cluster. [Transport] implements it.
type Dialer interface {
	// ConnTo returns the shared connection to a member. The caller must not close it.
	ConnTo(raft.NodeID) (grpc.ClientConnInterface, error)
}

// DialerFunc adapts a function to the Dialer interface.
type DialerFunc func(raft.NodeID) (grpc.ClientConnInterface, error)

// ConnTo implements Dialer.
func (f DialerFunc) ConnTo(node raft.NodeID) (grpc.ClientConnInterface, error) { return f(node) }
