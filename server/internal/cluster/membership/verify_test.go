package membership

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
)

func TestRestart(t *testing.T) {
	run(t, "does not wait for its predecessor", func(t *testing.T, e *env) {
		for _, n := range slices.Repeat(e.startCluster(3), 3) {
			start := time.Now()
			require.NoError(t, n.start())
			require.LessOrEqual(t, time.Since(start), duplicatePollInterval)
			time.Sleep(2 * testDuplicateTimeout)
			require.Empty(t, n.cfg.Life.Fatal())
		}
	})
	run(t, "wrong incarnation or cluster", func(_ *testing.T, e *env) {
		n := e.startCluster(3)[1]
		id := &datadir.Identity{Spec: proto.CloneOf(n.Spec()), NodeID: 2}
		id.Spec.Nodes[1].Incarnation = 0xabc
		n.writeIdentity(id)
		n.requireRefused("0000000000000abc")
		id.Spec.ClusterId = strings.Repeat("ab", 16)
		n.writeIdentity(id)
		n.requireRefused(id.Spec.GetClusterId(), "--join")
	})
	run(t, "other cluster at a peer's address", func(_ *testing.T, e *env) {
		nodes, foreign := e.startCluster(3), e.newNode()
		nodes[2].stop()
		foreign.addr = nodes[2].addr
		e.start(foreign)
		e.start(nodes[1]) // node 2 starts, because node 1 confirms its identity
		nodes[0].stop()
		e.start(nodes[1]) // node 2 also starts while node 1 is down
	})
	run(t, "other node at a peer's address", func(t *testing.T, e *env) {
		first := e.startCluster(1)[0]
		lost := e.start(e.newNode(first.addr))[0]
		member := e.start(e.newNode(first.addr))[0]
		lost.stop()

		joining := e.newNode(first.addr)
		joining.addr = lost.addr
		require.NoError(t, joining.listen())
		e.start(first)
		resp, err := first.hello(t.Context(), Peer{2, lost.addr})
		require.NotNil(t, resp)
		require.Error(t, err)
		require.NotErrorIs(t, err, ErrRefused)
		joining.stop()

		member.addr = lost.addr
		e.start(member)
		e.start(first)
		_, err = first.hello(t.Context(), Peer{2, lost.addr})
		require.Error(t, err)
	})
	run(t, "unresponsive peer", func(t *testing.T, e *env) {
		nodes := e.startCluster(2)
		nodes[1].stop()
		l, err := e.net.Listen("tcp", nodes[1].addr)
		require.NoError(t, err)
		defer func() { require.NoError(t, l.Close()) }()
		start := time.Now()
		require.NoError(t, nodes[0].start())
		require.Equal(t, 2*helloTimeout, time.Since(start))
	})
	run(t, "removed node", func(t *testing.T, e *env) {
		nodes := e.startCluster(2)
		nodes[1].stop()
		nodes[0].editRecord(2, markRemoved)
		err := nodes[0].CheckPeer(nodes[1].Self(), nodes[0].Self().GetIncarnation())
		requireReason(t, err, kvdv1.ErrorDetail_REASON_WRONG_CLUSTER)
		nodes[1].requireRefused("node 2", "--join")
	})
}

// clone returns a stopped node with the same identity and a new address. If the isolated parameter
// is true, the clone does not know the original's address.
func (n *node) clone(isolated bool) *node {
	c, id := n.env.newNode(), *n.Identity()
	if isolated {
		id.Spec = proto.CloneOf(id.Spec)
		id.Spec.Nodes[id.NodeID-1].Address = c.addr
	}
	c.writeIdentity(&id)
	return c
}

func TestDuplicateAtStart(t *testing.T) {
	run(t, "reported by a peer", func(t *testing.T, e *env) {
		nodes := e.startCluster(2)
		c := nodes[0].clone(true)
		c.requireRefused(nodes[1].addr, c.path)
		for _, remaining := range []string{"4s", "3s", "2s", "1s"} {
			require.Regexp(t, "WARN.*node=1 directory="+c.path+" evidence=.* remaining="+remaining, c.logs.String())
		}
		require.Equal(t, []uint64{nodes[0].cfg.BootID}, nodes[1].inbound.otherBoots(1, 0))
		require.Empty(t, nodes[0].cfg.Life.Fatal())
	})
	run(t, "found at the registered address", func(_ *testing.T, e *env) {
		nodes := e.startCluster(2)
		nodes[1].stop()
		nodes[0].clone(false).requireRefused(nodes[0].addr)
	})
	run(t, "startup timeout does not clear the evidence", func(_ *testing.T, e *env) {
		c := e.startCluster(2)[0].clone(false)
		c.config.DuplicateTimeout, c.config.BootstrapTimeout = time.Hour, time.Second
		c.requireRefused(c.path)
	})
	run(t, "stream of a dead predecessor ends", func(t *testing.T, e *env) {
		nodes := e.startCluster(2)
		nodes[0].stop()
		stale, start := nodes[1].inbound.add(1, 77, true), time.Now()
		time.AfterFunc(time.Second, func() { nodes[1].inbound.remove(1, stale) })
		require.NoError(t, nodes[0].start())
		require.GreaterOrEqual(t, time.Since(start), time.Second)
	})
}
