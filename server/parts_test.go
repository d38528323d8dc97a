package server

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/datadir"
	"github.com/kvd-io/kvd/server/internal/meta"
)

func TestConfigIsChecked(t *testing.T) {
	good := Config{NodeID: 1, DataDir: "d", Peers: []PeerConfig{{1, "a:1"}, {2, "b:1"}, {3, "c:1"}}}
	require.NoError(t, good.Validate())
	require.NoError(t, Config{NodeID: 1, DataDir: "d"}.Validate())
	for what, spoil := range map[string]func(c *Config){
		"no id": func(c *Config) { c.NodeID = 0 }, "no directory": func(c *Config) { c.DataDir = "" },
		"shards": func(c *Config) { c.Shards = datadir.MaxShards + 1 }, "even": func(c *Config) { c.Replication = 2 },
		"too many": func(c *Config) { c.Replication = 9 }, "value": func(c *Config) { c.MaxValueBytes = MaxValueLimit + 1 },
		"negative value": func(c *Config) { c.MaxValueBytes = -1 }, "chunk": func(c *Config) { c.MaxRegionBytes = 1 << 40 },
		"election": func(c *Config) { c.ElectionTicks = 2 }, "tick": func(c *Config) { c.TickInterval = time.Microsecond },
		"peer 0":     func(c *Config) { c.Peers[1].NodeID = 0 },
		"no address": func(c *Config) { c.Peers[1].Address = "" },
		"same id":    func(c *Config) { c.Peers[1].NodeID = 1 }, "same address": func(c *Config) { c.Peers[1].Address = "a:1" },
		"not a peer": func(c *Config) { c.NodeID = 4 },
	} {
		c := good
		c.Peers = slices.Clone(good.Peers)
		spoil(&c)
		require.ErrorIs(t, c.Validate(), ErrConfig, what)
	}
}

// Shards are spread over the nodes, each on as many as its replication; group 0 is
// everywhere.
func TestPlacement(t *testing.T) {
	for nodes := 1; nodes <= 9; nodes++ {
		m := &kvdv1.Manifest{Shards: 64, Replication: min(3, meta.OddAtMost(uint32(nodes)))}
		for i := range nodes {
			m.Nodes = append(m.Nodes, &kvdv1.NodeRecord{NodeId: uint64(10 + i)})
		}
		held := map[uint64]int{}
		for g := uint64(1); g <= 64; g++ {
			voters, learners := meta.InitialPlacement(m, g)
			require.Empty(t, learners)
			require.Len(t, voters, int(m.GetReplication()))
			require.True(t, slices.IsSorted(voters))
			require.Len(t, slices.Compact(slices.Clone(voters)), len(voters))
			for _, v := range voters {
				held[v]++
			}
		}
		require.Len(t, held, nodes)
		for _, n := range held {
			require.InDelta(t, 64*int(m.GetReplication())/nodes, n, 3)
		}
		voters, learners := meta.InitialPlacement(m, 0)
		require.Len(t, append(slices.Clone(voters), learners...), nodes)
		require.Equal(t, 1, len(voters)%2)
		require.LessOrEqual(t, len(voters), 5)
	}
}
