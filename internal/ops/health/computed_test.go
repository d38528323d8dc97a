package health

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func TestCheckComputedValues(t *testing.T) {
	const server, cacheNode = 3, 4
	missingOn := func(s *fixture) []uint64 {
		reasons := Check(s.ClusterReport, Limits{}).Reasons
		if i := slices.IndexFunc(reasons, func(r Reason) bool { return r.Code == ComputedValuesMissing }); i >= 0 {
			return reasons[i].Nodes
		}
		return nil
	}
	s := healthyCluster()
	s.join(cacheNode)
	s.member(cacheNode).Node.Role = kvdv1.Role_ROLE_CACHE
	s.kill(cacheNode)
	require.Empty(t, missingOn(s), "no namespace evicts")

	s.node(1).Evicts = true
	require.Equal(t, []uint64{cacheNode}, missingOn(s))
	s.kill(server)
	require.Equal(t, []uint64{server, cacheNode}, missingOn(s))
	s.member(server).Live = true
	require.Equal(t, []uint64{cacheNode}, missingOn(s), "only this host cannot reach the server")
}
