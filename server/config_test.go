package server

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
)

func TestConfigValidate(t *testing.T) {
	valid := func() Config {
		return Config{DataDir: "d", Join: []string{"a"}, BootstrapExpect: 3}
	}
	require.NoError(t, valid().Validate())
	require.NoError(t, Config{DataDir: "d", Join: []string{"a", "a:1", "::1", "[::1]:1"}}.Validate())
	for name, mutate := range map[string]func(*Config){
		"no directory":           func(c *Config) { c.DataDir = "" },
		"too many shards":        func(c *Config) { c.Shards = datadir.MaxShards + 1 },
		"even replication":       func(c *Config) { c.Replication = 2 },
		"too many replicas":      func(c *Config) { c.Replication = 9 },
		"value limit too high":   func(c *Config) { c.MaxInlineBytes = MaxInlineLimit + 1 },
		"negative value limit":   func(c *Config) { c.MaxInlineBytes = -1 },
		"region too large":       func(c *Config) { c.MaxRegionBytes = 1 << 40 },
		"short election timeout": func(c *Config) { c.ElectionTicks = 2 },
		"short tick":             func(c *Config) { c.TickInterval = time.Microsecond },
		"malformed join address": func(c *Config) { c.Join = []string{"a:b:c"} },
		"bootstrap without join": func(c *Config) { c.Join = nil },
		"negative cluster size":  func(c *Config) { c.BootstrapExpect = -1 },
		"wildcard advertised":    func(c *Config) { c.AdvertiseAddr = "0.0.0.0" },
		"long zone":              func(c *Config) { c.Zone = strings.Repeat("z", 300) },
		"zone set and cleared":   func(c *Config) { c.Zone, c.NoZone = "a", true },
		"messages in errors":     func(c *Config) { c.Stores = []origin.Store{{MessagesInErrors: true}} },
		"gossip without port":    func(c *Config) { c.Gossip.Listen = "127.0.0.1" },
	} {
		c := valid()
		mutate(&c)
		require.ErrorIs(t, c.Validate(), ErrConfig, name)
	}
}
