package session

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/clock"
)

// An ended session is ignored immediately, before Node.run removes it, and waiters are notified
// exactly once.
func TestEndedSessionIgnored(t *testing.T) {
	c := newCluster(Config{Clock: clock.System}, nil)
	var nodes []*Node
	for id := range uint64(3) {
		n := &Node{c: c.connector, ID: id + 1}
		n.needed.Store(true)
		s := &Session{c: c.connector, NodeID: n.ID, replicas: make([]Replica, 2), broken: make(chan struct{})}
		s.reads = newReadLog()
		s.published.Store(true)
		n.sess.Store(s)
		nodes = append(nodes, n)
	}
	c.Members.nodes.Store(&nodes)
	notifies := func(by func()) bool {
		changed := c.changed.Changed()
		by()
		select {
		case <-changed:
			return true
		default:
			return false
		}
	}
	sh := &Shard{ID: 1}
	require.Same(t, nodes[0], c.Routes.Leader(sh, 0), "without a known leader, the first connected node is chosen")
	s := nodes[0].sess.Load()
	require.True(t, notifies(func() { s.Fail(errStalled) }))
	require.Same(t, s, nodes[0].sess.Load(), "node.run has not removed the session")
	require.Same(t, nodes[1], c.Routes.Leader(sh, 0))
	require.Nil(t, nodes[0].Live())
	require.Len(t, c.Members.Sessions(), 2)
	require.False(t, notifies(s.close), "the session had already ended")
	unknown := &Session{c: c.connector, broken: make(chan struct{}), reads: newReadLog()}
	require.False(t, notifies(unknown.close), "the session was never published")
}
