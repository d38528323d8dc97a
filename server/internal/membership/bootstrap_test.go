package membership

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/datadir"
)

func TestBootstrapResumesAfterCrash(t *testing.T) {
	const empty, adopted, active = 0, 1, 2
	for name, states := range map[string][3]int{
		"manifest created":   {adopted, empty, empty},
		"adopted by one":     {adopted, adopted, empty},
		"adopted by all":     {adopted, adopted, adopted},
		"wiped after Adopt":  {adopted, empty, adopted},
		"coordinator active": {active, adopted, adopted},
		"two nodes active":   {active, active, adopted},
	} {
		run(t, name, func(t *testing.T, e *env) {
			nodes := e.newCluster(3)
			manifest := manifestFor(nodes[0].config)
			for i, state := range states {
				if state != empty {
					nodes[i].writeIdentity(&datadir.Identity{
						Manifest: manifest, NodeID: uint64(i + 1), Active: state == active, Coordinator: i == 0,
					})
				}
			}
			for i, n := range e.start(nodes...) {
				require.True(t, proto.Equal(manifest, n.Manifest()))
				require.True(t, n.Identity().Active)
				require.Equal(t, manifest.GetNodes()[i].GetIncarnation(), n.Self().GetIncarnation())
				require.True(t, n.Connected(uint64((i+1)%3+1)))
			}
		})
	}
}

func manifestFor(cfg Config) *kvdv1.Manifest {
	var nodes []*kvdv1.NodeRecord
	for _, p := range cfg.Peers {
		nodes = append(nodes, &kvdv1.NodeRecord{NodeId: p.NodeID, Address: p.Address})
	}
	return newManifest(cfg, nodes)
}

func TestBootstrap(t *testing.T) {
	run(t, "flag is ignored after the first start", func(t *testing.T, e *env) {
		nodes := e.startCluster(2)
		cluster := nodes[0].ClusterID()
		require.Regexp(t, "WARN.*nodes=2 replication=1 target_replication=3", nodes[0].logs.String())
		for _, bootstrap := range []bool{true, false} {
			nodes[0].config.Bootstrap, nodes[1].config.Bootstrap = bootstrap, bootstrap
			for _, n := range e.start(nodes...) {
				require.Equal(t, cluster, n.ClusterID())
			}
		}
	})
	run(t, "manifest has the failure domains", func(t *testing.T, e *env) {
		nodes := e.newCluster(2)
		nodes[0].config.Zone, nodes[1].config.Rack = "a", "r"
		for _, n := range e.start(nodes...) {
			require.Equal(t, "a", n.Node(1).GetZone())
			require.Equal(t, "r", n.Node(2).GetRack())
		}
	})
	run(t, "two coordinators", func(t *testing.T, e *env) {
		nodes, errs := e.newCluster(2), make(chan error, 2)
		for _, n := range nodes {
			n.config.Bootstrap = true
			go func() { errs <- n.start() }()
		}
		require.Error(t, <-errs)
		require.Error(t, <-errs)
		for _, n := range nodes {
			require.False(t, n.Identity() != nil && n.Identity().Active)
		}
	})
	run(t, "timeout", func(t *testing.T, e *env) {
		nodes, start := e.newCluster(2), time.Now()
		nodes[0].requireRefused(nodes[1].addr)
		nodes[1].requireRefused("--bootstrap")
		require.Equal(t, 2*testBootstrapTimeout, time.Since(start))
	})
	run(t, "canceled", func(t *testing.T, e *env) {
		n, start := e.newCluster(2)[0], time.Now()
		require.NoError(t, n.listen())
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(time.Second, cancel)
		require.Error(t, n.Establish(ctx))
		require.Equal(t, time.Second, time.Since(start))
	})
	run(t, "empty directory in an existing cluster", func(t *testing.T, e *env) {
		n := e.startCluster(3)[1]
		for _, bootstrap := range []bool{false, true} {
			n.path, n.config.Bootstrap = t.TempDir(), bootstrap
			n.requireRefused(n.path, "--join", "decommission")
		}
		n.config.NodeID, n.config.Peers[1].NodeID = 9, 9
		n.requireRefused("Node 9", "--peers")
		n.config.Peers[0].NodeID = 7
		n.requireRefused("node 7", "--peers")
	})
	run(t, "Adopt and Activate validate requests", func(t *testing.T, e *env) {
		n := e.newCluster(2)[1]
		require.NoError(t, n.listen())
		adopt := func(m *kvdv1.Manifest, id uint64) error {
			_, err := n.Adopt(t.Context(), &kvdv1.AdoptRequest{Manifest: m, NodeId: id})
			return err
		}
		activate := func(cluster string) error {
			_, err := n.Activate(t.Context(), &kvdv1.ActivateRequest{ClusterId: cluster})
			return err
		}
		manifest, withoutNode := manifestFor(n.config), manifestFor(n.config)
		withoutNode.Nodes[1].NodeId = 4
		for _, err := range []error{
			adopt(nil, 2), adopt(manifest, 1), adopt(withoutNode, 2), adopt(&kvdv1.Manifest{Format: 9}, 2), activate(""),
		} {
			requireReason(t, err, kvdv1.ErrorDetail_REASON_WRONG_CLUSTER)
		}
		require.Nil(t, n.Identity())
		for range 2 {
			require.NoError(t, adopt(manifest, 2))
			require.NoError(t, activate(manifest.GetClusterId()))
		}
		changed := proto.CloneOf(manifest)
		changed.HashSeed++
		requireReason(t, adopt(changed, 2), kvdv1.ErrorDetail_REASON_WRONG_CLUSTER)
		requireReason(t, activate("other"), kvdv1.ErrorDetail_REASON_WRONG_CLUSTER)
	})
}

func TestManifestReplication(t *testing.T) {
	for _, tc := range []struct{ nodes, configured, initial, target uint32 }{
		{1, 1, 1, 0}, {1, 3, 1, 3}, {1, 5, 1, 5}, {2, 1, 1, 0}, {2, 3, 1, 3},
		{3, 3, 3, 0}, {3, 5, 3, 5}, {4, 3, 3, 0}, {4, 5, 3, 5}, {7, 7, 7, 0},
	} {
		cfg := (&env{t: t}).newCluster(int(tc.nodes))[0].config
		cfg.Replication = tc.configured
		m := manifestFor(cfg)
		require.NoError(t, (&datadir.Identity{Manifest: m, NodeID: 1}).Validate())
		require.Equal(t, []uint32{tc.initial, tc.target}, []uint32{m.GetReplication(), m.GetTargetReplication()}, "%+v", tc)
	}
}
