package health

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func TestCheckOrigins(t *testing.T) {
	c := &checker{report: Report{Reachable: 2}}
	everywhere := &kvdv1.OriginFault{Namespace: "a", Origin: "s3/a", Cause: "down; wait", DurationMs: 5000}
	locally := &kvdv1.OriginFault{Namespace: "b", Origin: "nfs", Cause: "empty; mount it", DurationMs: 5000}
	for i, faults := range [][]*kvdv1.OriginFault{{everywhere}, {everywhere, locally}, nil} {
		n := admin.NodeReport{}
		n.NodeID = uint64(i + 1)
		if faults != nil { // the last node is unreachable
			n.Status = &kvdv1.StatusResponse{OriginFaults: faults}
		}
		c.cluster.Nodes = append(c.cluster.Nodes, n)
	}
	c.checkOrigins()
	require.Equal(t, []Reason{
		{
			Level: Degraded,
			Code:  OriginFailing,
			Nodes: []uint64{1, 2},
			Text: "origin s3/a has been failing on nodes 1, 2 " +
				"for 5s, so only cached objects can be read: down; wait",
		},
		{
			Level: Degraded,
			Code:  OriginFailing,
			Nodes: []uint64{2},
			Text: "origin nfs has been failing on node 2 " +
				"for 5s, so clients turn to other nodes: empty; mount it",
		},
	}, c.report.Reasons)
}
