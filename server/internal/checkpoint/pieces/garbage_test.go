package pieces

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

func TestMeasureRoom(t *testing.T) {
	const piece, capacity = layout.ChunkSize, 11
	for name, tc := range map[string]struct {
		nodes     int
		available []int64 // in pieces, on the nodes that were polled
		want      int64
	}{
		"one copy":            {nodes: 1, available: []int64{5}, want: 4},
		"two copies":          {nodes: 3, available: []int64{5, 5, 5}, want: 6},
		"room on only a node": {nodes: 3, available: []int64{0, 1, 9}, want: 0},
		"unused nodes":        {nodes: 4, available: []int64{0, 0}, want: 10},
	} {
		records := testRecords(tc.nodes, 1)
		answers := map[uint64]*kvdv1.ConfirmCopiesResponse{}
		for i, r := range records {
			r.Capacity = &kvdv1.NodeCapacity{WriteBytes: capacity * piece}
			if i < len(tc.available) {
				answers[r.NodeId] = &kvdv1.ConfirmCopiesResponse{AvailableBytes: tc.available[i] * piece}
			}
		}
		m := NewManager(ManagerConfig{PieceChunks: 1})
		require.Equal(t, tc.want*piece, m.measureRoom(testView(records, nil), answers), name)
	}
}
