package server

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server/internal/datadir"
)

func TestConfigValidate(t *testing.T) {
	valid := func() Config {
		peers := []PeerConfig{{NodeID: 1, Address: "a:1"}, {NodeID: 2, Address: "b:1"}}
		return Config{NodeID: 1, DataDir: "d", Peers: peers}
	}
	require.NoError(t, valid().Validate())
	require.NoError(t, Config{DataDir: "d", Join: []string{"a", "a:1", "::1", "[::1]:1"}}.Validate())
	for name, mutate := range map[string]func(*Config){
		"no node ID":             func(c *Config) { c.NodeID = 0 },
		"no directory":           func(c *Config) { c.DataDir = "" },
		"too many shards":        func(c *Config) { c.Shards = datadir.MaxShards + 1 },
		"even replication":       func(c *Config) { c.Replication = 2 },
		"too many replicas":      func(c *Config) { c.Replication = 9 },
		"value limit too high":   func(c *Config) { c.MaxValueBytes = MaxValueLimit + 1 },
		"negative value limit":   func(c *Config) { c.MaxValueBytes = -1 },
		"region too large":       func(c *Config) { c.MaxRegionBytes = 1 << 40 },
		"short election timeout": func(c *Config) { c.ElectionTicks = 2 },
		"short tick":             func(c *Config) { c.TickInterval = time.Microsecond },
		"peer without ID":        func(c *Config) { c.Peers[1].NodeID = 0 },
		"peer without address":   func(c *Config) { c.Peers[1].Address = "" },
		"duplicate peer ID":      func(c *Config) { c.Peers[1].NodeID = 1 },
		"duplicate peer address": func(c *Config) { c.Peers[1].Address = "a:1" },
		"node not in peers":      func(c *Config) { c.NodeID = 4 },
		"join with peers":        func(c *Config) { c.Join = []string{"a"} },
		"malformed join address": func(c *Config) { c.Peers, c.Join = nil, []string{"a:b:c"} },
		"long zone":              func(c *Config) { c.Zone = strings.Repeat("z", 300) },
		"zone set and cleared":   func(c *Config) { c.Zone, c.NoZone = "a", true },
		"gossip key only":        func(c *Config) { c.Gossip.KeyFile = "key" },
		"gossip host name":       func(c *Config) { c.Gossip.Listen = "localhost:1" },
		"gossip without port":    func(c *Config) { c.Gossip.Listen = "127.0.0.1" },
	} {
		c := valid()
		mutate(&c)
		require.ErrorIs(t, c.Validate(), ErrConfig, name)
	}
}
