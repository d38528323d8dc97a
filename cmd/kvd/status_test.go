package main

import (
	"errors"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func TestStatusFailsUnlessAllNodesAnswer(t *testing.T) {
	member := admin.NodeStatus{Status: &kvdv1.StatusResponse{ClusterId: "c"}}
	for name, tc := range map[string]struct {
		second admin.NodeStatus
		want   string
		fails  bool
	}{
		"member": {second: member, want: "2 of 2 nodes answer\n"},
		"down": {
			second: admin.NodeStatus{Err: errors.New("refused")},
			want:   "1 of 2 nodes answer\n  refused\n",
			fails:  true,
		},
		"not joined": {
			second: admin.NodeStatus{Address: "b", Status: &kvdv1.StatusResponse{}},
			want:   "1 of 2 nodes answer\n  node at b has not joined a cluster yet\n",
			fails:  true,
		},
	} {
		var out strings.Builder
		err := printNodes(&out, "Cluster", []admin.NodeStatus{member, tc.second})
		require.Equal(t, "Cluster: "+tc.want, out.String(), name)
		require.Equal(t, tc.fails, err != nil, name)
	}
}
