package health

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

func TestUnreachableRemedy(t *testing.T) {
	for remedy, err := range map[string]error{
		"check the network": errors.New("connection refused"),
		"itself is running": kvd.ErrNodeCertificate,
		"root token":        fmt.Errorf("%w: token is invalid", kvd.ErrDenied),
	} {
		s := healthyCluster()
		s.kill(3)
		s.node(3).Err = err
		reasons := Check(s.ClusterReport, Limits{}).Reasons
		i := slices.IndexFunc(reasons, func(r Reason) bool { return r.Code == NodeUnreachable })
		require.Contains(t, reasons[i].Text, remedy)
	}
}
