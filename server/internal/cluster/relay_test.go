package cluster_test

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// portForward simulates a network in which the client can reach the cluster only through one
// forwarded port.
type portForward struct {
	target   string
	drop     bool        // direct connections to the nodes hang instead of being refused
	open     atomic.Bool // direct connections to the nodes succeed
	warnings atomic.Int32
}

func (f *portForward) config() core.Config {
	const endpoint = "localhost:1"
	return core.Config{Config: kvd.Config{
		Endpoints: []string{endpoint},
		Logger:    slog.New(slog.NewTextHandler(f, &slog.HandlerOptions{Level: slog.LevelWarn})),
		Dialer: func(ctx context.Context, addr string) (net.Conn, error) {
			switch {
			case addr == endpoint:
				return servertest.Dial(ctx, f.target)
			case f.open.Load():
				return servertest.Dial(ctx, addr)
			case f.drop:
				<-ctx.Done()
				return nil, ctx.Err()
			}
			return nil, syscall.ECONNREFUSED
		},
	}}
}

func (f *portForward) Write(line []byte) (int, error) {
	f.warnings.Add(1)
	return len(line), nil
}

func TestRelay(t *testing.T) {
	testutil.Slow(t)
	for name, drop := range map[string]bool{"refused": false, "dropped": true} {
		t.Run(name, func(t *testing.T) {
			servertest.Virtual(t, func(t *testing.T) {
				// With five nodes, the reachable one has no replica of some shards.
				c := servertest.LargeValueFixture{Cluster: servertest.Start(t, 5, 3, func(cfg *server.Config) {
					cfg.MaxInlineBytes = servertest.ChunkSize
				})}
				forward := &portForward{target: c.Nodes[4].Address(), drop: drop}
				c.ClientConfig = forward.config()
				sdk := c.Dial()
				exerciseClient(t, sdk)
				require.EqualValues(t, 1, forward.warnings.Load())

				operator, err := admin.Dial(c.ClientConfig.Config)
				require.NoError(t, err)
				defer func() { _ = operator.Close() }()
				nodes, err := operator.Status(t.Context())
				require.NoError(t, err)
				require.Len(t, nodes, 5)
				for _, n := range nodes {
					require.NoError(t, n.Err)
				}

				// Once the network allows it, the client replaces each tunnel with a direct
				// connection.
				forward.open.Store(true)
				<-time.After(10 * time.Second)
				for _, p := range sdk.Stats().Peers {
					require.True(t, p.Connected)
					require.Equal(t, p.Address != c.ClientConfig.Endpoints[0], p.Sessions > 1, "node %d", p.NodeID)
				}
				exerciseClient(t, sdk)
			})
		})
	}
}

// exerciseClient writes, reads, lists and deletes inline and chunked values.
func exerciseClient(t *testing.T, sdk *core.Client) {
	ctx := t.Context()
	var keys [][]byte
	for i := range 8 {
		keys = append(keys, fmt.Append(nil, "key", i))
		_, err := sdk.Put(ctx, keys[i], servertest.RandomValue(1+i*servertest.ChunkSize/2))
		require.NoError(t, err)
	}
	for i, r := range sdk.GetMany(ctx, core.Items(keys...), nil) {
		require.NoError(t, r.Err)
		require.Equal(t, servertest.RandomValue(1+i*servertest.ChunkSize/2), r.Value.Data)
	}
	for item, err := range sdk.List(ctx, nil) {
		require.NoError(t, err)
		_, err = sdk.Delete(ctx, item.Key)
		require.NoError(t, err)
	}
	for _, key := range keys {
		_, err := sdk.Get(ctx, key)
		require.ErrorIs(t, err, kvd.ErrNotFound)
	}
}

func TestRelayRejectsNonMembers(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c, other := servertest.StartAlone(t, 1), servertest.StartAlone(t, 1)
		stream, err := kvdv1.NewRelayClient(c.Conns[0]).Tunnel(t.Context())
		require.NoError(t, err)
		require.NoError(t, stream.Send(&kvdv1.TunnelRequest{Address: other.Nodes[0].Address()}))
		_, err = stream.Recv()
		require.Equal(t, codes.InvalidArgument, status.Code(err))
	})
}
