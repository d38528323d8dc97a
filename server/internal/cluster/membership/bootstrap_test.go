package membership

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
)

// startAfter starts each node after its delay and requires that they form one cluster.
func (e *env) startAfter(nodes []*node, delay func(i int) time.Duration) {
	var g errgroup.Group
	for i, n := range nodes {
		g.Go(func() error {
			time.Sleep(delay(i))
			return n.start()
		})
	}
	require.NoError(e.t, g.Wait())
	for _, n := range nodes {
		require.True(e.t, proto.Equal(nodes[0].Spec(), n.Spec()))
	}
}

// requireNoCluster requires that every node fails to start and is assigned no identity.
func (e *env) requireNoCluster(nodes ...*node) {
	errs := make(chan error, len(nodes))
	for _, n := range nodes {
		n.config.BootstrapTimeout = 3 * time.Second
		go func() { errs <- n.start() }()
	}
	for range nodes {
		require.ErrorIs(e.t, <-errs, ErrRefused)
	}
}

func TestBootstrap(t *testing.T) {
	run(t, "in any order", func(t *testing.T, e *env) {
		for _, delays := range [][]time.Duration{{0, 0, 0}, {2, 1, 0}, {0, 2, 1}} {
			nodes := e.newCluster(3)
			nodes[1].config.Zone = "a"
			e.startAfter(nodes, func(i int) time.Duration { return delays[i] * time.Second })
			for i, n := range nodes {
				require.EqualValues(t, i+1, n.NodeID(), "IDs follow the order of --join")
				require.Equal(t, "a", n.Node(2).GetZone())
			}
		}
	})
	run(t, "through a name whose records appear gradually", func(_ *testing.T, e *env) {
		nodes, start := e.newCluster(3), time.Now()
		for i, n := range nodes {
			n.addr, n.config.Join = fmt.Sprintf("[fd00::%d]:7400", i+1), []string{"kvd.test"}
			n.config.Lookup = func(context.Context, string) (ips []string, _ error) {
				for j := range min(3, int(time.Since(start)/time.Second)) {
					// Each node gets the addresses in a different order. Only the IPv6 addresses
					// have listeners.
					last := (i+j)%3 + 1
					ips = append(ips, fmt.Sprint("10.0.0.", last), fmt.Sprint("fd00::", last))
				}
				return ips, nil
			}
		}
		e.startAfter(nodes, func(int) time.Duration { return 0 })
	})
	run(t, "nodes outside the seeds join", func(t *testing.T, e *env) {
		nodes := e.newCluster(4)
		for _, n := range nodes {
			n.config.Join, n.config.BootstrapExpect = n.config.Join[:3], 3
		}
		e.startAfter(nodes, func(int) time.Duration { return 0 })
		require.Len(t, nodes[0].Spec().GetNodes(), 3)
	})
	run(t, "resumes after all nodes crash", func(t *testing.T, e *env) {
		nodes := e.newCluster(3)
		spec := specFor(nodes[0].config)
		for i, n := range nodes {
			require.NoError(t, n.listen())
			require.NoError(t, n.dir.WriteJSON(joinFile, spec.GetNodes()[i].GetIncarnation()))
		}
		nodes[1].writeIdentity(&datadir.Identity{Spec: spec, NodeID: 2})
		for i, n := range e.start(nodes...) {
			require.True(t, nodes[1].IsMember(n.Self(), uint64(i+1)))
		}
	})
	run(t, "canceled", func(t *testing.T, e *env) {
		n := e.newCluster(2)[0]
		n.config.BootstrapTimeout = 0
		require.NoError(t, n.listen())
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(time.Second, cancel)
		require.Error(t, n.Join(ctx, n.gossip, nil))
	})
}

func TestBootstrapBlocked(t *testing.T) {
	for name, change := range map[string]func(*env, *node){
		"different settings":   func(_ *env, n *node) { n.config.Shards++ },
		"no expected size":     func(_ *env, n *node) { n.config.BootstrapExpect = 0 },
		"too few seeds":        func(_ *env, n *node) { n.config.Join = n.config.Join[:2] },
		"unreachable seed":     func(e *env, n *node) { n.config.Join = append(n.config.Join, e.net.FreeAddr()) },
		"unresolved seed":      func(_ *env, n *node) { n.config.Join = append(n.config.Join, "missing.test") },
		"data was quarantined": func(_ *env, n *node) { n.previous = &datadir.Quarantine{} },
	} {
		run(t, name, func(_ *testing.T, e *env) {
			nodes := e.newCluster(3)
			change(e, nodes[0])
			e.requireNoCluster(nodes...)
		})
	}
	run(t, "the only node with data is down", func(t *testing.T, e *env) {
		nodes := e.startCluster(3)
		for _, n := range nodes {
			n.stop()
			n.path = t.TempDir()
		}
		extra := e.newNode()
		extra.config = nodes[0].config
		e.requireNoCluster(nodes[0], nodes[1], extra)
	})
}

func specFor(cfg Config) *kvdv1.ClusterSpec {
	var nodes []*kvdv1.NodeRecord
	for _, addr := range cfg.Join {
		nodes = append(nodes, &kvdv1.NodeRecord{Incarnation: RandomID(), Address: addr})
	}
	return NewSpec(cfg, nodes)
}

// A cluster starts with the largest odd replication factor that its nodes and its configuration allow.
// It has a target only if that is less than the configured factor.
func TestSpecReplication(t *testing.T) {
	for name, tc := range map[string]struct{ nodes, configured, initial, target uint32 }{
		"single node":             {nodes: 1, configured: 1, initial: 1, target: 0},
		"one node of three":       {nodes: 1, configured: 3, initial: 1, target: 3},
		"one node of five":        {nodes: 1, configured: 5, initial: 1, target: 5},
		"two nodes, unreplicated": {nodes: 2, configured: 1, initial: 1, target: 0},
		"two nodes of three":      {nodes: 2, configured: 3, initial: 1, target: 3},
		"three replicas":          {nodes: 3, configured: 3, initial: 3, target: 0},
		"three nodes of five":     {nodes: 3, configured: 5, initial: 3, target: 5},
		"spare node":              {nodes: 4, configured: 3, initial: 3, target: 0},
		"four nodes of five":      {nodes: 4, configured: 5, initial: 3, target: 5},
		"seven replicas":          {nodes: 7, configured: 7, initial: 7, target: 0},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := (&env{t: t}).newCluster(int(tc.nodes))[0].config
			cfg.Replication = tc.configured
			m := specFor(cfg)
			require.NoError(t, (&datadir.Identity{Spec: m, NodeID: 1}).Validate())
			require.Equal(t, []uint32{tc.initial, tc.target}, []uint32{m.GetReplication(), m.GetTargetReplication()})
		})
	}
}

func TestEmptySeedsWaitForExistingCluster(t *testing.T) {
	// survivor returns a node that outlives the three seeds, which have lost their disks.
	survivor := func(e *env, role kvdv1.Role) (seeds []*node, other *node) {
		seeds = e.startCluster(3)
		other = e.newNode(seeds[0].config.Join...)
		other.config.Role = role
		e.start(other)
		for _, n := range seeds {
			n.stop()
			n.path = e.t.TempDir()
			n.config.BootstrapDelay = 4 * time.Second
			n.config.BootstrapTimeout = 30 * time.Second
		}
		time.Sleep(time.Minute) // the survivor's retries slow down
		return seeds, other
	}
	run(t, "a server prevents a new cluster until it stops", func(t *testing.T, e *env) {
		seeds, server := survivor(e, kvdv1.Role_ROLE_SERVER)
		errs := make(chan error)
		for _, n := range seeds {
			go func() { errs <- n.start() }()
		}
		for range seeds {
			require.ErrorIs(t, <-errs, ErrRefused)
		}
		for _, n := range seeds {
			require.Contains(t, n.logs.String(), "server 4 of cluster "+server.ClusterID())
		}
		server.stop()
		e.start(seeds...)
	})
	run(t, "a cache node does not, even as a seed", func(t *testing.T, e *env) {
		seeds, cache := survivor(e, kvdv1.Role_ROLE_CACHE)
		for _, n := range seeds {
			n.config.Join = append(n.config.Join, cache.addr)
		}
		e.start(seeds...)
		require.NotEqual(t, cache.ClusterID(), seeds[0].ClusterID())
		require.Len(t, seeds[0].Spec().GetNodes(), 3)
	})
}
