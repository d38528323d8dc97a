package health

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func TestNearLimit(t *testing.T) {
	require.Len(t, limitTexts, len(kvdv1.FixedLimit_Kind_name)-1)
	for used, reasons := range map[int64]int{nearLimitPercent - 1: 0, nearLimitPercent: 1} {
		limits := []*kvdv1.FixedLimit{{Kind: kvdv1.FixedLimit_KIND_NAMESPACES, Used: used, Limit: 100}}
		node := admin.NodeReport{Status: &kvdv1.StatusResponse{Limits: limits}}
		c := checker{cluster: admin.ClusterReport{Nodes: []admin.NodeReport{node, node}}}
		c.checkLimits()
		require.Len(t, c.report.Reasons, reasons)
	}
}
