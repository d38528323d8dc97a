package server

import (
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/gossip"
)

// What a node is started without it does not forget: its zone and rack are those that are
// recorded, for the leader's plans and in gossip, until others are given, or explicitly none.
func TestDomainsAreKept(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 1)
	by := c.grow(c.nodes[0].Address())
	log := &syncBuffer{}
	c.cfgs[by].Logger = slog.New(slog.NewTextHandler(log, nil))
	c.cfgs[by].Gossip = GossipConfig{Listen: "127.0.1.2:0", Timing: gossip.Loopback()}
	type place struct{ zone, rack, host string }
	recorded := func() place {
		r := c.members(0).GetMembers()[1].GetNode()
		return place{r.GetZone(), r.GetRack(), r.GetHost()}
	}
	const kept, moves = "stays in those in which it was", "is in other failure domains than before"
	for _, x := range []struct {
		name   string
		change func(cfg *Config)
		want   place
		says   []string // of the words above
	}{
		{"joins", func(cfg *Config) { cfg.Zone, cfg.Rack, cfg.Host = "a", "r1", "h" }, place{"a", "r1", "h"}, nil},
		{"with nothing said", func(cfg *Config) { cfg.Zone, cfg.Rack, cfg.Host = "", "", "" }, place{"a", "r1", "h"}, []string{kept}},
		{"in another zone and of another host", func(cfg *Config) { cfg.Zone, cfg.Host = "b", "g" }, place{"b", "r1", "g"}, []string{kept, moves}},
		{"in no rack", func(cfg *Config) { cfg.Zone, cfg.NoRack, cfg.Host = "", true, "" }, place{"b", "", "g"}, []string{kept, moves}},
		{"in none", func(cfg *Config) { cfg.NoZone = true }, place{"", "", "g"}, []string{moves}},
		{"with nothing said of none", func(cfg *Config) { cfg.NoZone, cfg.NoRack = false, false }, place{"", "", "g"}, nil},
	} {
		c.stopNode(by)
		x.change(&c.cfgs[by])
		before := len(log.String())
		require.NoError(t, c.start(by), x.name)
		eventually(t, x.name, func() bool {
			return recorded() == x.want && c.members(0).GetMembers()[1].GetNode().GetState() == kvdv1.NodeState_NODE_STATE_ACTIVE
		})
		// Whatever it tells the cluster it has told: the leader hears the same again.
		c.nodes[by].announce(testContext(t))
		require.Equal(t, x.want, recorded(), x.name)
		l := c.liveness(by, 2)
		require.Equal(t, x.want, place{l.GetZone(), l.GetRack(), l.GetHost()}, x.name)
		for _, words := range []string{kept, moves} {
			said := log.String()[before:]
			if len(x.says) > 0 && x.says[0] == words {
				require.Contains(t, said, words, x.name)
				x.says = x.says[1:]
			} else {
				require.NotContains(t, said, words, x.name)
			}
		}
	}
	c.cfgs[by].Zone, c.cfgs[by].NoZone = "a", true
	require.ErrorIs(t, c.cfgs[by].Validate(), ErrConfig)
}

// Before a node joins, drains or leaves group 0 records no domains, as an older version
// could not follow it then. They are kept and shown all the same, and the leader plans by
// them; and they are all recorded before what the registry is begun for.
func TestDomainsBeforeTheRegistry(t *testing.T) {
	t.Parallel()
	at := []domains{{Zone: "a", Rack: "r1"}, {Zone: "a", Rack: "r2"}, {Zone: "b"}, {Zone: "c"}}
	c := startCluster(t, len(at), 1, func(cfg *Config) {
		d := at[cfg.NodeID-1]
		cfg.Zone, cfg.Rack, cfg.Host = d.Zone, d.Rack, d.Host
	})
	shown := func(by int) (all []domains) {
		for _, m := range c.members(by).GetMembers() {
			all = append(all, domains{Zone: m.GetNode().GetZone(), Rack: m.GetNode().GetRack(), Host: m.GetNode().GetHost()})
		}
		return all
	}
	eventually(t, "all are shown", func() bool { return slices.Equal(shown(0), at) })
	again := func(i int, change func(cfg *Config)) {
		c.stopNode(i)
		change(&c.cfgs[i])
		require.NoError(t, c.start(i))
		eventually(t, "as they are now", func() bool { return slices.Equal(shown(1-min(i, 1)), at) })
	}
	without := func(cfg *Config) { cfg.Zone, cfg.Rack = "", "" }
	for i := range at {
		again(i, without)
	}
	at[2] = domains{Rack: "r3", Host: "h"}
	again(2, func(cfg *Config) { cfg.NoZone, cfg.Rack, cfg.Host = true, "r3", "h" })
	again(2, func(cfg *Config) { without(cfg); cfg.NoZone, cfg.Host = false, "" })
	at[2] = domains{Zone: "b", Rack: "r3", Host: "h"}
	again(2, func(cfg *Config) { cfg.Zone = "b" })

	eventually(t, "nothing has moved", func() bool { return slices.Equal(c.replicasOf(1), []uint64{1, 2, 3}) })
	eventually(t, "the plan spreads them over three zones", func() bool {
		r, err := c.cluster(0).Rebalance(testContext(t), &kvdv1.RebalanceRequest{DryRun: true})
		require.NoError(t, err)
		return slices.ContainsFunc(r.GetMoves(), func(m *kvdv1.PlannedMove) bool { return m.GetAdd() == 4 && m.GetRemove() < 3 })
	})
	for i, n := range c.nodes {
		require.False(t, n.registry.Written(), "an older version can follow node %d", i+1)
	}

	const by = 0
	c.leadMeta(by)
	require.NoError(t, c.nodes[by].metaBarrier(testContext(t)))
	require.NoError(t, c.nodes[by].beginRegistry(testContext(t), 0))
	for i, d := range at {
		r := c.nodes[by].registry.Find(uint64(i + 1))
		require.Equal(t, d, domains{Zone: r.GetZone(), Rack: r.GetRack(), Host: r.GetHost()}, "node %d", i+1)
	}
}

// What a node that made a cluster by itself was started with is recorded once another joins.
func TestDomainsOfTheFirstNode(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, testConfigs(t, 1, 1))
	c.cfgs[0].NodeID, c.cfgs[0].Peers, c.cfgs[0].Zone = 0, nil, "a"
	require.NoError(t, c.start(0))
	eventually(t, "it is shown", func() bool { return c.member(1).GetNode().GetZone() == "a" })
	c.stopNode(0)
	c.cfgs[0].Zone = ""
	require.NoError(t, c.start(0))
	by := c.grow(c.nodes[0].Address())
	require.NoError(t, c.start(by))
	r := c.nodes[by].registry.Find(1)
	require.Equal(t, "a", r.GetZone(), "it was recorded before the other was let in")
}

// A file that can not be read is no reason to stay away, unless a newer version wrote it.
func TestDomainsFileOfAnother(t *testing.T) {
	t.Parallel()
	log := &syncBuffer{}
	c := newTestCluster(t, testConfigs(t, 1, 1))
	c.cfgs[0].Zone, c.cfgs[0].Logger = "a", slog.New(slog.NewTextHandler(log, nil))
	require.NoError(t, c.start(0))
	c.stopNode(0)
	c.cfgs[0].Zone = ""
	path := filepath.Join(c.cfgs[0].DataDir, domainsFile)
	newer := []byte(`{"format":2,"realm":"x"}`)
	require.NoError(t, os.WriteFile(path, newer, 0o600))
	err := c.start(0)
	require.ErrorIs(t, err, ErrDataDir)
	require.ErrorContains(t, err, "domains.json has format 2")
	left, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, newer, left)
	for _, damaged := range []string{"", "{", "{}"} {
		require.NoError(t, os.WriteFile(path, []byte(damaged), 0o600))
		before := len(log.String())
		require.NoError(t, c.start(0), "%q", damaged)
		require.Contains(t, log.String()[before:], "can not be read", "%q", damaged)
		c.stopNode(0)
	}
}
