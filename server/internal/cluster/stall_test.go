package cluster_test

import (
	"context"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
)

// A blackHoleConn is stuck from its first large packet on, for as long as the fault lasts.
type blackHoleConn struct {
	net.Conn
	faulty func() bool
	closed atomic.Bool
}

func (c *blackHoleConn) Write(p []byte) (int, error) {
	for len(p) > 1500 && c.faulty() && !c.closed.Load() {
		time.Sleep(100 * time.Millisecond)
	}
	return c.Conn.Write(p)
}

func (c *blackHoleConn) Close() error {
	c.closed.Store(true)
	return c.Conn.Close()
}

func TestLeaderThatSendsOnlySmallPacketsIsReplaced(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		var victim atomic.Uint64
		defer victim.Store(0)
		c := servertest.LargeValueFixture{Cluster: servertest.Start(t, 3, 1, func(cfg *server.Config) {
			id := uint64(servertest.FounderID(cfg))
			cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
				conn, err := servertest.Dial(ctx, addr)
				if err != nil {
					return nil, err
				}
				return &blackHoleConn{Conn: conn, faulty: func() bool { return victim.Load() == id }}, nil
			}
		})}
		c.ClientConfig = core.Config{Config: kvd.Config{Endpoints: []string{c.Nodes[0].Address()}, Dialer: servertest.Dial}}
		sdk := c.Dial()
		leader := c.LeaderOf(1)
		victim.Store(uint64(leader + 1))
		put := func() {
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			defer cancel()
			_, err := sdk.Put(ctx, []byte("key"), []byte(strings.Repeat("x", 8<<10)))
			require.NoError(t, err)
		}
		for range 4 { // while its connections time out and are replaced
			put()
			require.Zero(t, c.Nodes[leader].Replica(1).ServedTerm())
			time.Sleep(10 * time.Second)
		}

		victim.Store(0)
		time.Sleep(5 * time.Second)
		c.StopNode((leader + 1) % 3)
		put() // needs the former leader
	})
}
