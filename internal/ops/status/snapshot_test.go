package status

import (
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

var errTimeout = errors.New("secret:2 timed out")

// withFailedNode returns a snapshot without health, in which node 1 has reported the given activity and
// another node has reported none. Node 9 is a cache node.
func withFailedNode(activity *kvdv1.ActivityResponse, failed admin.NodeReport) *Snapshot {
	members := []*kvdv1.Member{{NodeId: 9, Role: kvdv1.Role_ROLE_CACHE}}
	first := admin.NodeReport{NodeID: 1, Status: &kvdv1.StatusResponse{Members: members}}
	return &Snapshot{
		Cluster:  admin.ClusterReport{Nodes: []admin.NodeReport{first, failed}},
		activity: []*kvdv1.ActivityResponse{activity, nil},
		failures: []error{nil, errTimeout},
	}
}

func TestViewWithoutHealthSuspectsOutage(t *testing.T) {
	type phases = map[string]float32
	fed := rankActivity("train", "0", phases{"wait": 1}, phases{"other": 1})
	waiting := rankActivity("train", "0", phases{"transform": 1}, phases{"wait": 1})
	down := admin.NodeReport{NodeID: 2, Err: errTimeout}
	for name, tt := range map[string]struct {
		activity *kvdv1.ActivityResponse
		failed   admin.NodeReport
		want     []string
	}{
		"idle":    {failed: down, want: []string{"health_unknown"}},
		"fed":     {activity: fed, failed: down, want: []string{"health_unknown"}},
		"waiting": {activity: waiting, failed: down, want: []string{"health_unknown", "transform_bound"}},

		"only its status": {failed: admin.NodeReport{NodeID: 2}, want: []string{"health_unknown", "unknown"}},
		"cache node":      {failed: admin.NodeReport{NodeID: 9, Err: errTimeout}, want: []string{"idle"}},
		"wrong endpoint":  {failed: admin.NodeReport{Err: errTimeout}, want: []string{"idle"}},
	} {
		t.Run(name, func(t *testing.T) {
			v := NewView(withFailedNode(tt.activity, tt.failed), false, []*kvdv1.NamespaceInfo{{Name: "train"}})
			var codes []string
			for _, f := range v.Findings {
				codes = append(codes, f.Code)
			}
			require.Equal(t, tt.want, codes)
		})
	}
}

func TestViewNamesNodeWithUnknownLoad(t *testing.T) {
	s := withFailedNode(&kvdv1.ActivityResponse{}, admin.NodeReport{NodeID: 2})
	s.health = health.Report{Verdict: health.Healthy}
	for _, operator := range []bool{true, false} {
		found := NewView(s, operator, nil).Findings
		require.Len(t, found, 1)
		require.Equal(t, "unknown", found[0].Code)
		require.Contains(t, found[0].Details[0], "node 2 ")
		if operator {
			require.Contains(t, found[0].Details, errTimeout.Error())
		} else {
			require.NotContains(t, fmt.Sprint(found), "secret")
		}
	}
}
