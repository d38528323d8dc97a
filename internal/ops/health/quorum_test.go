package health

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func TestReadsWithoutQuorum(t *testing.T) {
	node := func(id uint64, deadline time.Time, namespaces ...string) admin.NodeReport {
		return admin.NodeReport{NodeID: id, Status: &kvdv1.StatusResponse{
			NodeId:                   id,
			Role:                     kvdv1.Role_ROLE_CACHE,
			ReadWithoutQuorum:        namespaces,
			TokensTrustedUntilUnixMs: deadline.UnixMilli(),
		}}
	}
	noon := time.Date(2030, 1, 2, 12, 0, 0, 0, time.UTC)
	report := Check(admin.ClusterReport{Nodes: []admin.NodeReport{
		node(4, noon.Add(time.Hour), "text"),
		node(5, noon, "images", "text"),
	}}, Limits{})
	reasons := slices.DeleteFunc(report.Reasons, func(r Reason) bool { return r.Code != ReadWithoutQuorum })
	require.Len(t, reasons, 2)
	require.Contains(t, reasons[0].Text, "read images, text at")
	require.Contains(t, reasons[1].Text, "nodes 4, 5, which will not accept tokens after 2030-01-02T12:00:00Z")
}
