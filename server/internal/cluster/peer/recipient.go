package peer

import (
	"context"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// recipientKey is the metadata key that names the node that an RPC is intended for.
const recipientKey = "kvd-to"

func recipient(cluster string, id, incarnation uint64) string {
	return fmt.Sprintf("%s/%d/%016x", cluster, id, incarnation)
}

type memberConn struct {
	grpc.ClientConnInterface
	to string
}

func (c memberConn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	ctx = metadata.AppendToOutgoingContext(ctx, recipientKey, c.to)
	return c.ClientConnInterface.Invoke(ctx, method, args, reply, opts...)
}

func (c memberConn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	ctx = metadata.AppendToOutgoingContext(ctx, recipientKey, c.to)
	return c.ClientConnInterface.NewStream(ctx, desc, method, opts...)
}

// ConnTo returns a connection whose RPCs only the given member accepts.
func (t *Transport) ConnTo(node uint64) grpc.ClientConnInterface {
	c, err := t.uncheckedConn(raft.NodeID(node))
	if err != nil {
		return FailedConn{err}
	}
	incarnation := t.cfg.Members.Node(node).GetIncarnation()
	return memberConn{c, recipient(t.cfg.Members.Self().GetClusterId(), node, incarnation)}
}

// CheckRecipient returns a retryable error if the incoming RPC names a recipient other than this
// node.
func CheckRecipient(ctx context.Context, self *kvdv1.Identity) error {
	for _, to := range metadata.ValueFromIncomingContext(ctx, recipientKey) {
		if me := recipient(self.GetClusterId(), self.GetNodeId(), self.GetIncarnation()); to != me {
			return rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
				"request for node %s reached node %s instead (nodes are shown as cluster ID/node ID/incarnation)", to, me)
		}
	}
	return nil
}
