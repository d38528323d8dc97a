// Package sessiontest connects the tests of the layers above package session to a fake cluster.
package sessiontest

import (
	"context"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// Config returns the configuration for reading the fake cluster through net, with the defaults of
// package client.
func Config(fake *clienttest.Cluster, net rdma.Provider) session.Config {
	return session.Config{
		Config:       fake.ConnConfig(),
		Namespace:    "default",
		Transport:    session.TransportAuto,
		Providers:    []rdma.Provider{net},
		HostID:       "host",
		DialTimeout:  testutil.WaitTimeout,
		CallTimeout:  5 * time.Second,
		StallTimeout: 3 * time.Second,
		RetryMin:     2 * time.Millisecond,
		RetryMax:     200 * time.Millisecond,
		Jitter:       func(uint64) float64 { return rand.Float64() },
		Clock:        clock.System,
	}
}

// Dial returns a Cluster that is closed when the test ends.
func Dial(t testing.TB, cfg session.Config) *session.Cluster {
	c, err := session.Dial(context.Background(), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.Close()) })
	return c
}

// AwaitSessions connects c to every running node of the fake cluster.
func AwaitSessions(t testing.TB, c *session.Cluster, fake *clienttest.Cluster) {
	testutil.Eventually(t, "sessions with all nodes", func() bool {
		c.Members.ConnectAll(t.Context())
		alive := 0
		for _, n := range fake.Nodes {
			if !n.Dead() {
				alive++
			}
		}
		return len(c.Members.Sessions()) == alive
	})
}
