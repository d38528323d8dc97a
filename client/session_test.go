package client

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/test/testutil"
)

// An ended session is ignored immediately, before node.run removes it, and waiters are notified
// exactly once.
func TestEndedSessionIgnored(t *testing.T) {
	c := &Client{}
	nodes := map[uint64]*node{}
	for id := range uint64(3) {
		n := &node{c: c, id: id + 1}
		s := &session{c: c, nodeID: n.id, replicas: make([]replica, 2), broken: make(chan struct{})}
		s.published.Store(true)
		n.sess.Store(s)
		nodes[n.id] = n
	}
	c.nodes.Store(&nodes)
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
	sh := &shard{id: 1}
	require.Same(t, nodes[1], c.leaderNode(sh, 0), "without a known leader, the first connected node is chosen")
	s := nodes[1].sess.Load()
	require.True(t, notifies(func() { s.fail(errStalled) }))
	require.Same(t, s, nodes[1].sess.Load(), "node.run has not removed the session")
	require.Same(t, nodes[2], c.leaderNode(sh, 0))
	require.Nil(t, nodes[1].live())
	require.Len(t, c.liveSessions(), 2)
	require.False(t, notifies(s.close), "the session had already ended")
	unknown := &session{c: c, broken: make(chan struct{})}
	require.False(t, notifies(unknown.close), "the session was never published")
}

// A closed session is reopened. Cached locations survive unless the node has restarted.
func TestSessionReopened(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, fakeOptions{}, netOptions{}, nil)
		f.put(theKey, "1")
		f.want(t, theKey, "1")
		reopened := func(old *session) *session {
			var s *session
			testutil.Eventually(t, "a new session", func() bool { s = f.c.sessionOf(1); return s != nil && s != old })
			return s
		}
		old := f.c.sessionOf(1)
		old.stream.stop()
		next := reopened(old)
		require.Equal(t, old.epoch, next.epoch)
		s := f.during(func() { f.want(t, theKey, "1") })
		require.EqualValues(t, 1, s.CacheHits)
		require.Zero(t, s.BucketReads)

		f.locked(func() {
			n := f.nodes[0]
			n.boot++
			rec := n.readRecord(1)
			rec.BootID = n.boot
			n.writeRecord(1, rec)
		})
		next.stream.stop()
		require.Greater(t, reopened(next).epoch, next.epoch)
		s = f.during(func() { f.want(t, theKey, "1") })
		require.Zero(t, s.CacheHits)
		require.Positive(t, s.BucketReads)
	})
}
