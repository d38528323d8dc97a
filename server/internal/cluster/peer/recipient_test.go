package peer

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
)

// checkingConn accepts or rejects RPCs as the node with the given identity would.
type checkingConn struct{ self *kvdv1.Identity }

func (c checkingConn) Invoke(ctx context.Context, _ string, _, _ any, _ ...grpc.CallOption) error {
	md, _ := metadata.FromOutgoingContext(ctx)
	return CheckRecipient(metadata.NewIncomingContext(ctx, md), c.self)
}

func (c checkingConn) NewStream(
	ctx context.Context, _ *grpc.StreamDesc, method string, _ ...grpc.CallOption,
) (grpc.ClientStream, error) {
	return nil, c.Invoke(ctx, method, nil, nil)
}

// A node that has taken over a member's address must not respond in its place. For example, another
// cluster would report every blob as unknown, and the caller would delete live chunks.
func TestConnToReachesOnlyTheMember(t *testing.T) {
	for name, listener := range map[string]*kvdv1.Identity{
		"member":            {ClusterId: "a", NodeId: 2, Incarnation: 7},
		"other cluster":     {ClusterId: "b", NodeId: 2, Incarnation: 7},
		"other node":        {ClusterId: "a", NodeId: 3, Incarnation: 7},
		"other incarnation": {ClusterId: "a", NodeId: 2, Incarnation: 8},
	} {
		transport := New(Config{
			Members:  fakeMembers{self: &kvdv1.Identity{ClusterId: "a", NodeId: 1}, incarnation: 7},
			DialNode: func(raft.NodeID) (grpc.ClientConnInterface, error) { return checkingConn{listener}, nil },
		})
		t.Cleanup(transport.Close)
		conn := transport.ConnTo(2)
		_, err := kvdv1.NewBlobsClient(conn).FindReleased(t.Context(), &kvdv1.BlobSet{})
		require.Equal(t, name == "member", err == nil, "unary RPC to %s: %v", name, err)
		_, err = conn.NewStream(t.Context(), nil, "")
		require.Equal(t, name == "member", err == nil, "stream to %s: %v", name, err)
	}
}
