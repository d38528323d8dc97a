package client

import (
	"context"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// If a node failed to register a region, gets fall back to gRPC without repeatedly requesting it.
func TestUnregisteredRegion(t *testing.T) {
	var calls atomic.Int64
	c := newFakeCluster(t, fakeOptions{nodes: 3, shards: 1, server: []grpc.ServerOption{
		grpc.ChainUnaryInterceptor(func(ctx context.Context, req any, info *grpc.UnaryServerInfo, h grpc.UnaryHandler) (any, error) {
			resp, err := h(ctx, req)
			if strings.HasSuffix(info.FullMethod, "/Regions") && err == nil {
				calls.Add(1)
				r := resp.(*kvdv1.RegionsResponse)
				r.Regions = slices.DeleteFunc(r.Regions, func(r *kvdv1.Region) bool { return r.GetId() == 1 })
			}
			return resp, err
		}),
	}})
	f := &fixture{fakeCluster: c}
	f.net = &fakeNet{c: c, name: "fake"}
	f.c = f.dial(t, f.net, nil)
	f.ready(t)
	f.put("a", "1")
	f.want(t, "a", "1")
	calls.Store(0)
	const gets = 20
	for range gets {
		f.want(t, "a", "1")
	}
	require.LessOrEqual(t, calls.Load(), int64(2*gets))
}

// If only the leader allows one-sided reads, confirmation is impossible. Gets fall back to gRPC
// without repeatedly refreshing the route.
func TestOnlyTheLeaderCanBeRead(t *testing.T) {
	c := newFakeCluster(t, fakeOptions{nodes: 3, shards: 1})
	c.nodes[1].grpcOnly, c.nodes[2].grpcOnly = true, true
	f := &fixture{fakeCluster: c}
	f.net = &fakeNet{c: c, name: "fake"}
	f.c = f.dial(t, f.net, nil)
	f.ready(t)
	f.put("a", "1")
	f.want(t, "a", "1")
	routes := func() (n int) { f.locked(func() { n = f.fakeCluster.routes }); return n }
	before := routes()
	const gets = 20
	for range gets {
		f.want(t, "a", "1")
	}
	require.LessOrEqual(t, routes()-before, gets, "too many route refreshes")
}
