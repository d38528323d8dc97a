package server_test

import (
	"bytes"
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
)

func TestOneNode(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 1, 4)
		for i := range 100 {
			key, value := fmt.Sprintf("key-%d", i), fmt.Sprintf("value-%d", i)
			r, err := c.Put(key, value, nil)
			require.NoError(t, err)
			require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, r.GetOutcome())
			g, err := c.Get(key)
			require.NoError(t, err)
			require.Equal(t, value, string(g.GetValue()))
			require.NotNil(t, g.GetLocation())
		}
		c.StopNode(0)
		require.NoError(t, c.StartNode(0))
		for i := range 100 {
			g, err := c.Get(fmt.Sprintf("key-%d", i))
			require.NoError(t, err)
			require.Equal(t, fmt.Sprintf("value-%d", i), string(g.GetValue()))
			require.NotNil(t, g.GetLocation(), "after a restart the arena is reloaded from disk")
		}
	})
}

func TestThreeNodes(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 8)
		big := bytes.Repeat([]byte("x"), 300_000)
		for i := range 50 {
			_, err := c.Put(fmt.Sprintf("key-%d", i), string(big[:i*5000]), nil)
			require.NoError(t, err)
		}
		// Every replica that keeps a value in memory publishes the same version.
		for i := range 50 {
			key := []byte(fmt.Sprintf("key-%d", i))
			g, err := c.Get(string(key))
			require.NoError(t, err)
			require.Len(t, g.GetValue(), i*5000)
			shard := layout.HashKey(c.Nodes[0].Cluster.Members.Spec().GetHashSeed(), key).Shard(8)
			for _, n := range c.Nodes {
				sh := n.Replica(shard)
				ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
				require.NoError(t, sh.WaitApplied(ctx, g.GetVersion()))
				cancel()
				loc, resident := sh.Space(1).Lookup(key)
				require.Equal(t, sh.KeepsInMemory(len(g.GetValue())), resident)
				if resident {
					require.Equal(t, g.GetVersion(), loc.Version)
				}
				require.GreaterOrEqual(t, sh.Record.Load().Applied, g.GetVersion())
			}
		}
	})
}
