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
		"rebuilt":                         {"own", meta.Removed, shards, plenty, true},
		"rebuilt, identity lost":          {"", meta.Removed, shards, plenty, true},
		"rebuilding":                      {"own", meta.Decommissioning, shards, plenty, false},
		"disk full":                       {"own", meta.Decommissioning, shards, 0, true},
		"disk full, shard without quorum": {"own", meta.Decommissioning, shards - 1, 0, false},
		"other cluster":                   {"other", meta.Removed, shards, 0, false},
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
