package cache

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

func TestManifestIDCoversEveryInput(t *testing.T) {
	seen := map[layout.ValueID]bool{}
	for _, in := range []struct {
		hashSeed     uint64
		key, version string
		namespace    uint32
		size         int64
		generation   uint64
	}{
		{1, "key", "v", 1, 1, 1},
		{2, "key", "v", 1, 1, 1},
		{1, "other", "v", 1, 1, 1},
		{1, "key", "w", 1, 1, 1},
		{1, "ke", "yv", 1, 1, 1},
		{1, "key", "v", 2, 1, 1},
		{1, "key", "v", 1, 2, 1},
		{1, "key", "v", 1, 1, 2},
	} {
		s := &Service{cfg: Config{Cluster: &kvdv1.ClusterSpec{HashSeed: in.hashSeed}}}
		m := s.manifest(in.namespace, origin.Object{Key: in.key, Version: in.version, Size: in.size}, in.generation)
		require.False(t, seen[m.ID], "%+v", in)
		seen[m.ID] = true
		decoded, err := layout.DecodeManifest(m.Encode())
		require.NoError(t, err)
		require.Equal(t, m, decoded)
	}
}
