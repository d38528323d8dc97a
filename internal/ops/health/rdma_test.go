package health

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// A fault that many nodes report is one reason.
func TestRDMAReasonsAreMerged(t *testing.T) {
	clients := []*kvdv1.RDMAStatus_Client{{Name: "trainer", Fault: "port 1 is down"}}
	for code, status := range map[Code]*kvdv1.RDMAStatus{
		RDMAUnused:        {HasDevice: true, Fault: "port 1 is down"},
		ClientWithoutRDMA: {HasDevice: true, Clients: clients},
		IdlePorts:         {HasDevice: true, IdlePorts: []string{"mlx5_1 port 1: the card is full"}},
		SmallPages:        {HasDevice: true, SmallPages: true},
	} {
		affected := &kvdv1.StatusResponse{Rdma: status}
		nodes := []admin.NodeReport{{NodeID: 1, Status: affected}, {NodeID: 2}, {NodeID: 3, Status: affected}}
		c := checker{cluster: admin.ClusterReport{Nodes: nodes}}
		c.checkRDMA()
		require.Len(t, c.report.Reasons, 1)
		require.Equal(t, code, c.report.Reasons[0].Code)
		require.Equal(t, []uint64{1, 3}, c.report.Reasons[0].Nodes)
	}
}
