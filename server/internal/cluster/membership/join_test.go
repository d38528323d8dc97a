package membership

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
)

func TestJoinRejected(t *testing.T) {
	// Each case misconfigures n and returns a string that the error must contain.
	for name, configure := range map[string]func(*env, *node) string{
		"unresolvable seed": func(_ *env, n *node) string { n.config.Join[0] = "missing.test"; return "missing.test" },
		"unreachable seed":  func(e *env, n *node) string { n.config.Join[0] = e.net.FreeAddr(); return n.config.Join[0] },
		"seed runs alone": func(e *env, n *node) string {
			n.config.Join[0] = e.start(e.newNode())[0].addr
			return "--join"
		},
		"data of another cluster": func(_ *env, n *node) string {
			n.previous = &datadir.Quarantine{ClusterID: "abc"}
			return "abc"
		},
		"oversized zone": func(_ *env, n *node) string { n.config.Zone = strings.Repeat("z", 300); return "300" },
	} {
		run(t, name, func(t *testing.T, e *env) {
			first := e.startCluster(1)[0]
			n := e.newNode(first.addr)
			n.requireRefused(configure(e, n))
			require.Nil(t, first.Node(2))
		})
	}
	run(t, "wrong advertised address", func(t *testing.T, e *env) {
		first, foreign := e.startCluster(1)[0], e.startCluster(1)[0]
		for _, addr := range []string{foreign.addr, e.net.FreeAddr()} {
			n := e.newNode(first.addr)
			require.NoError(t, n.listen())
			n.SetAddress(addr)
			err := n.Join(t.Context(), n.gossip, nil)
			require.ErrorIs(t, err, ErrRefused)
			require.Regexp(t, addr+".*--advertise", err)
			require.Nil(t, first.Node(2))
		}
	})
}

func TestJoin(t *testing.T) {
	run(t, "through a DNS name", func(t *testing.T, e *env) {
		first := e.startCluster(1)[0]
		n := e.start(e.newNode(strings.Replace(first.addr, "127.0.0.1", "seeds.test", 1)))[0]
		require.True(t, first.IsMember(n.Self(), 2))
		require.NoFileExists(t, filepath.Join(n.path, joinFile))
	})
	run(t, "resumes with the same ID", func(t *testing.T, e *env) {
		first := e.startCluster(1)[0]
		original := e.start(e.newNode(first.addr))[0]
		interrupted := func() *node {
			n, content := e.newNode(first.addr), fmt.Append(nil, original.Self().GetIncarnation())
			require.NoError(t, os.WriteFile(filepath.Join(n.path, joinFile), content, 0o600))
			return n
		}
		n := interrupted()
		n.requireRefused("node 2", original.addr, n.addr) // node 2 is still running, so n is a copy
		original.stop()
		n.addr = original.addr
		e.start(n)
		require.EqualValues(t, 2, n.NodeID())
		n.stop()
		first.editRecord(2, markRemoved)
		interrupted().requireRefused("node 2", "--join")
		require.Nil(t, first.Node(3))
	})
	run(t, "at the address of the only replica", func(t *testing.T, e *env) {
		first := e.startCluster(1)[0]
		n := e.start(e.newNode(first.addr))[0]
		n.path = t.TempDir()
		n.requireRefused("kvd recover")
		require.Nil(t, first.Node(3))
		first.editRecord(2, markRemoved)
		e.start(n)
		require.EqualValues(t, 3, n.NodeID())
	})
	run(t, "replaces the node at its address", func(t *testing.T, e *env) {
		nodes := e.startCluster(3)
		n, original := nodes[2], nodes[2].path
		n.path = t.TempDir()
		e.start(n)
		require.EqualValues(t, 4, nodes[0].Node(3).GetReplacedBy())
		require.Equal(t, []Peer{{2, nodes[1].addr}, {4, n.addr}}, nodes[0].Peers())
		n.path = original
		require.ErrorIs(t, cmp.Or(n.start(), n.CheckNotRemoved()), datadir.ErrDamaged)
	})
	run(t, "replaces its previous identity", func(t *testing.T, e *env) {
		nodes, n := e.startCluster(3), e.newNode()
		nodes[2].stop()
		n.previous = &datadir.Quarantine{
			ClusterID: nodes[2].ClusterID(), NodeID: 3, Incarnation: nodes[2].Self().GetIncarnation(),
			Peers: []string{nodes[0].addr},
		}
		e.start(n)
		require.EqualValues(t, 4, nodes[0].Node(3).GetReplacedBy())
	})
	run(t, "restart with seeds of another cluster", func(_ *testing.T, e *env) {
		first, foreign := e.startCluster(1)[0], e.startCluster(1)[0]
		n := e.start(e.newNode(first.addr))[0]
		n.config.Join = []string{foreign.addr}
		n.requireRefused(foreign.ClusterID(), "--join")
		n.config.Join = []string{foreign.addr, first.addr}
		e.start(n)
		first.stop()
		e.start(n) // the node starts, because the unreachable seed may belong to its cluster
	})
}
