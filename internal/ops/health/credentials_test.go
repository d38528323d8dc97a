package health

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCredentials(t *testing.T) {
	s := healthyCluster()
	for _, n := range s.Nodes[:2] { // the third has neither
		n.Status.RootTokenFingerprint = "new"
		n.Status.CertificateExpiresUnixMs = now.AddDate(0, 0, 31).UnixMilli()
	}
	require.Empty(t, Check(s.ClusterReport, Limits{}).Reasons)

	stale := s.node(2).Status
	stale.StartedUnixMs = now.UnixMilli()
	stale.RootTokenFingerprint = "old"
	stale.CertificateExpiresUnixMs = now.AddDate(0, 0, 29).UnixMilli()
	reasons := Check(s.ClusterReport, Limits{}).Reasons
	require.Len(t, reasons, 2)
	for i, code := range []Code{CertificateExpiring, RootTokensDiffer} {
		require.Equal(t, code, reasons[i].Code)
		require.Equal(t, Degraded, reasons[i].Level)
		require.Contains(t, reasons[i].Text, "node 2")
	}
}
