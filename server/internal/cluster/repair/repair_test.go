package repair

import (
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

// fakeDisk is a Disk with a fixed number of available bytes.
type fakeDisk uint64

func (d fakeDisk) Available() uint64 { return uint64(d) }

func TestCleaner(t *testing.T) {
	const shards, plenty = 4, 1 << 30
	for name, tc := range map[string]struct {
		cluster   string
		state     kvdv1.NodeState
		leaders   uint32
		available uint64
		deleted   bool
	}{
		"rebuilt": {
			cluster:   "own",
			state:     meta.Removed,
			leaders:   shards,
			available: plenty,
			deleted:   true,
		},
		"rebuilt, identity lost": {
			cluster:   "",
			state:     meta.Removed,
			leaders:   shards,
			available: plenty,
			deleted:   true,
		},
		"rebuilding": {
			cluster:   "own",
			state:     meta.Decommissioning,
			leaders:   shards,
			available: plenty,
			deleted:   false,
		},
		"disk full": {
			cluster:   "own",
			state:     meta.Decommissioning,
			leaders:   shards,
			available: 0,
			deleted:   true,
		},
		"disk full, shard without quorum": {
			cluster:   "own",
			state:     meta.Decommissioning,
			leaders:   shards - 1,
			available: 0,
			deleted:   false,
		},
		"other cluster": {
			cluster:   "other",
			state:     meta.Removed,
			leaders:   shards,
			available: 0,
			deleted:   false,
		},
	} {
		q := datadir.Quarantine{Path: t.TempDir(), ClusterID: tc.cluster, Incarnation: 7}
		require.NoError(t, os.WriteFile(filepath.Join(q.Path, "data"), []byte("x"), 0o600))
		Cleaner{
			Self: &kvdv1.Identity{ClusterId: "own", NodeId: 4}, Shards: shards,
			Disk: fakeDisk(tc.available), Logger: slog.New(slog.DiscardHandler),
		}.clean(q, []*kvdv1.MemberStatus{
			{Node: &kvdv1.NodeRecord{NodeId: 1, Incarnation: 1}, Leaders: tc.leaders},
			{Node: &kvdv1.NodeRecord{NodeId: 3, Incarnation: 7, State: tc.state, ReplacedBy: 4}},
		})
		_, err := os.Stat(q.Path)
		require.Equal(t, tc.deleted, err != nil, name)
	}
}
