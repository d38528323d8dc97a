package server

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// Status and Shards report the inputs of a health check: shard count, replication targets,
// configuration age and read-only state.
func TestStatusReportsReplication(t *testing.T) {
	const shards = 3
	c := startAlone(t, shards)
	status := func() *kvdv1.StatusResponse {
		r, err := c.cluster(0).Status(testContext(t), &kvdv1.StatusRequest{})
		require.NoError(t, err)
		return r
	}
	replica := func() *kvdv1.ShardReplica {
		r, err := kvdv1.NewOperatorClient(c.conns[0]).Shards(testContext(t), &kvdv1.ShardsRequest{Shards: []uint32{1}})
		require.NoError(t, err)
		if len(r.GetReplicas()) == 0 {
			return nil // the replica may temporarily be on another node
		}
		return r.GetReplicas()[0]
	}
	st := status()
	require.Equal(t, []uint32{shards, 1, 3}, []uint32{st.GetShardCount(), st.GetReplication(), st.GetTargetReplication()})
	require.Empty(t, st.GetReadOnlyReason())
	require.False(t, st.GetReadOnly())
	before := replica()

	began := time.Now()
	for range 2 {
		require.NoError(t, c.start(c.grow(c.nodes[0].Address())))
	}
	within(t, time.Minute, "the shard to have three voters", func() bool {
		return status().GetReplication() == 3 && len(replica().GetVoters()) == 3
	})
	after := replica()
	require.Greater(t, after.GetConfigId(), before.GetConfigId())
	require.LessOrEqual(t, after.GetConfigAgeMs(), uint64(time.Since(began).Milliseconds()), "a configuration change must reset the age")
	within(t, time.Minute, "the configuration age to increase", func() bool {
		now := replica()
		return now.GetConfigId() > after.GetConfigId() || now.GetConfigAgeMs() > after.GetConfigAgeMs()
	})

	c.stopNode(0)
	c.cfgs[0].MinFreeDisk = 1 << 60
	require.NoError(t, c.start(0))
	st = status()
	require.True(t, st.GetReadOnly())
	require.Equal(t, c.nodes[0].disk.ReadOnlyReason(), st.GetReadOnlyReason())
}
