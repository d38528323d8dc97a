package cluster_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/servertest"
)

// Idle nodes exchange only node heartbeats, regardless of how many groups they share. Groups wake
// on a write and when a node stops or restarts.
func TestIdleNodesQuiesce(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		const nodes, shards = 3, 16
		c := servertest.Start(t, nodes, shards)
		stats := func() (all []raft.Stats) {
			for _, n := range c.Nodes {
				if n != nil {
					all = append(all, n.Store.Host.Stats())
				}
			}
			return all
		}
		quiet := func() bool {
			for _, s := range stats() {
				if s.Quiesced != shards+1 {
					return false
				}
			}
			return true
		}
		servertest.Within(t, time.Minute, "all groups are quiesced", quiet)
		servertest.Within(t, time.Minute, "only node heartbeats are sent", func() bool {
			before := stats()
			for {
				heard, sent := true, false
				for i, s := range stats() {
					heard = heard && s.NodeHeartbeatsIn >= before[i].NodeHeartbeatsIn+20
					sent = sent || s.MessagesOut != before[i].MessagesOut
				}
				if heard || sent {
					return !sent
				}
				<-time.After(servertest.TickInterval)
			}
		})
		for i := range shards {
			_, err := c.Put(fmt.Sprint("key", i), "value", nil)
			require.NoError(t, err)
		}
		servertest.Within(t, time.Minute, "all groups quiesce after the writes", quiet)

		c.StopNode(2)
		for i := range shards {
			_, err := c.Put(fmt.Sprint("key", i), "updated", nil)
			require.NoError(t, err)
		}
		for _, s := range stats() {
			require.Less(t, s.Quiesced, shards+1, "groups must stay awake while a replica is down")
		}
		require.NoError(t, c.StartNode(2))
		servertest.Within(t, time.Minute, "all groups quiesce after the restart", quiet)
		for i := range shards {
			r, err := c.Get(fmt.Sprint("key", i))
			require.NoError(t, err)
			require.Equal(t, "updated", string(r.GetValue()))
		}
	})
}
