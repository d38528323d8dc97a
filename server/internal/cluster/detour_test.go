package cluster_test

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A firewall stands between a client and one node, which the client may also know by an alias.
type firewall struct {
	node, alias string
	rejects     bool // it resets connections instead of dropping their packets
	closed      atomic.Bool
	conns       sync.Map
}

func (f *firewall) dial(ctx context.Context, addr string) (net.Conn, error) {
	if addr != f.node && addr != f.alias {
		return servertest.Dial(ctx, addr)
	}
	if f.closed.Load() && f.rejects {
		return nil, syscall.ECONNREFUSED
	}
	if f.closed.Load() {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	c, err := servertest.Dial(ctx, f.node)
	if err != nil {
		return nil, err
	}
	f.conns.Store(c, nil)
	return filteredConn{c, f}, nil
}

func (f *firewall) close() {
	f.closed.Store(true)
	if f.rejects {
		for c := range f.conns.Range {
			_ = c.(net.Conn).Close()
		}
	}
}

// A filteredConn loses what it carries while the firewall is closed.
type filteredConn struct {
	net.Conn
	firewall *firewall
}

func (c filteredConn) Read(p []byte) (int, error) {
	for {
		if n, err := c.Conn.Read(p); err != nil || !c.firewall.closed.Load() {
			return n, err
		}
	}
}

func (c filteredConn) Write(p []byte) (int, error) {
	if c.firewall.closed.Load() {
		return len(p), nil
	}
	return c.Conn.Write(p)
}

func TestRunningClientTakesDetour(t *testing.T) {
	const batchKeys = 32 // enough for every shard
	for name, test := range map[string]struct{ rejects, alias, writes, concurrent bool }{
		"dropped reads":             {},
		"dropped writes":            {writes: true},
		"rejected":                  {rejects: true, writes: true},
		"its only endpoint's alias": {alias: true, writes: true},
		// One of many callers fetches the member list between two sessions, which replaces the alias.
		"an alias and many callers": {alias: true, writes: true, concurrent: true},
	} {
		t.Run(name, func(t *testing.T) {
			servertest.WithWritable(t, 3, 0, func(t *testing.T, w *servertest.WritableFixture) {
				leader := w.Nodes[w.LeaderOf(1)]
				wall := &firewall{node: leader.Address(), alias: "localhost:1", rejects: test.rejects}
				w.ClientConfig.Dialer = wall.dial
				if test.alias {
					w.ClientConfig.Endpoints = []string{wall.alias}
				}
				sdk := w.Dial("default")
				var keys [][]byte
				for i := range batchKeys {
					keys = append(keys, fmt.Append(nil, "key", i))
				}
				batch := func(writes bool) {
					var puts errgroup.Group
					if !test.concurrent {
						puts.SetLimit(1)
					}
					for _, key := range keys {
						if writes {
							puts.Go(func() error {
								_, err := sdk.Put(w.Ctx, key, key)
								return err
							})
						}
					}
					require.NoError(t, puts.Wait())
					for i, r := range sdk.GetMany(w.Ctx, core.Items(keys...), nil) {
						require.NoError(t, r.Err)
						require.Equal(t, keys[i], r.Value.Data)
					}
				}
				isRelayed := func() bool {
					return slices.ContainsFunc(leader.Access.Sessions.Clients(), func(c *kvdv1.ClientActivity) bool {
						return c.GetNamespace() == "default" && c.GetFallbackReason() != ""
					})
				}
				batch(true)

				wall.close()
				began := time.Now()
				batch(test.writes)
				require.Less(t, time.Since(began), 5*time.Second)
				testutil.Eventually(t, "the node knows that the client is relayed", isRelayed)
				batch(true)

				wall.closed.Store(false)
				testutil.Eventually(t, "the client is back on the direct path", func() bool { return !isRelayed() })
				batch(true)
			})
		})
	}
}

// A cluster with thousands of clients must not be flooded with requests for tunnels to a node that is down.
func TestClientRarelyAsksForNodeThatIsDown(t *testing.T) {
	servertest.WithWritable(t, 3, 0, func(t *testing.T, w *servertest.WritableFixture) {
		var log servertest.LogBuffer
		w.ClientConfig.Logger = slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug}))
		for _, p := range w.Dial("default").ProbeTransports(w.Ctx, 1) { // which connects to every node
			require.Empty(t, p.Error)
		}
		w.StopNode(2)
		time.Sleep(time.Minute)
		tunnels := log.Count("failed to open tunnel")
		require.Positive(t, tunnels)
		require.Less(t, tunnels, 10)
	})
}
