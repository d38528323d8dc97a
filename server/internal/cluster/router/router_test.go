package router

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

type answer func(context.Context) error

func serves(context.Context) error { return nil }

func hangs(ctx context.Context) error {
	<-ctx.Done()
	return status.FromContextError(ctx.Err()).Err()
}

func fails(err error) answer { return func(context.Context) error { return err } }

func names(leader uint64) answer {
	detail := &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_NOT_LEADER, LeaderNode: leader}
	return fails(rpcerr.Detailed(detail, "not the leader"))
}

type nodeConn struct {
	grpc.ClientConnInterface
	node uint64
}

// route sends a request from node 1, and returns the nodes that were asked.
func route(t *testing.T, r *Router, route Route, nodes map[uint64]answer) (asked []uint64, err error) {
	r.NodeID = 1
	r.Dialer = peer.DialerFunc(func(node uint64) grpc.ClientConnInterface { return nodeConn{node: node} })
	ask := func(ctx context.Context, node uint64) error {
		asked = append(asked, node)
		return nodes[node](ctx)
	}
	local := func(ctx context.Context) error { return ask(ctx, 1) }
	remote := func(ctx context.Context, conn grpc.ClientConnInterface) error { return ask(ctx, conn.(nodeConn).node) }
	testutil.Bubble(t, func(t *testing.T) { err = r.Do(t.Context(), route, local, remote) })
	return asked, err
}

type fixedVoters []uint64

func (v fixedVoters) Voters(uint32) []uint64 { return v }

func withVoters(voters ...uint64) *Router {
	return &Router{Shards: fixedVoters(voters)}
}

var (
	refused   = status.Error(codes.Unavailable, "connection refused")
	noReplica = fails(rpcerr.NoReplica(1))
)

func TestFindsTheLeader(t *testing.T) {
	for name, nodes := range map[string]map[uint64]answer{
		"named by this node":       {1: names(4), 4: serves},
		"not yet in the shard map": {1: noReplica, 2: names(5), 3: names(5), 4: noReplica, 5: serves},
		"after an outdated hint":   {1: names(2), 2: fails(refused), 3: names(4), 4: serves},
		"beside a node that hangs": {1: noReplica, 2: hangs, 3: names(4), 4: serves},
	} {
		r := withVoters(2, 3, 4)
		for range 4 { // each request starts with another voter
			_, err := route(t, r, Route{Shard: 1, Timeout: 3 * time.Second}, nodes)
			require.NoError(t, err, name)
		}
	}
}

func TestGivesUpWithTheCause(t *testing.T) {
	nodes := map[uint64]answer{1: names(2), 2: fails(refused)}
	asked, err := route(t, withVoters(1, 2), Route{Shard: 1, Timeout: time.Second}, nodes)
	require.Equal(t, kvdv1.ErrorDetail_REASON_NOT_READY, rpcerr.ReasonOf(err))
	require.ErrorContains(t, err, "connection refused")
	require.Less(t, len(asked), 20, "attempts back off")

	_, err = route(t, withVoters(), Route{Unrepeatable: true}, nodes)
	require.Equal(t, refused, err, "the caller must learn that the request may have arrived")
}

func TestUnrepeatableRequestIsNotRepeated(t *testing.T) {
	unknown := rpcerr.New(kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN, "lost the leadership")
	for _, leader := range []answer{hangs, fails(unknown)} {
		asked, err := route(t, withVoters(), Route{Unrepeatable: true}, map[uint64]answer{1: names(2), 2: leader})
		require.Error(t, err)
		require.Equal(t, []uint64{1, 2}, asked)
	}
}

func TestUnrepeatableRequestFindsAReplica(t *testing.T) {
	_, err := route(t, withVoters(2), Route{Shard: 1, Unrepeatable: true}, map[uint64]answer{1: noReplica, 2: serves})
	require.NoError(t, err)
}

func TestCorruptionIsFinalWithoutAnotherReplica(t *testing.T) {
	nodes := map[uint64]answer{1: fails(rpcerr.New(kvdv1.ErrorDetail_REASON_CORRUPT, "wrong checksum")), 2: serves}
	_, err := route(t, withVoters(1), Route{Shard: 1}, nodes)
	require.Equal(t, kvdv1.ErrorDetail_REASON_CORRUPT, rpcerr.ReasonOf(err))
	_, err = route(t, withVoters(1, 2), Route{Shard: 1}, nodes)
	require.NoError(t, err)
}
