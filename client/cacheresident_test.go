package client

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/clienttest"
	"github.com/kvd-io/kvd/internal/test/testutil"
	"github.com/kvd-io/kvd/storage/layout"
)

// An index slot can point to the wrong chunk after a fingerprint collision or the reuse of a block.
func TestReadResidentVerifiesFullKey(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{Nodes: 1}, netOptions{sync: true}, nil)
		stored := layout.MakeCacheKey(layout.ValueID{1}, 0)
		f.Put(string(stored[:]), "data")
		f.want(t, string(stored[:]), "data")
		s := f.c.cluster.Sessions()[0]
		table := s.Replica(1).Info().Table
		for _, key := range []layout.CacheKey{
			stored, layout.MakeCacheKey(layout.ValueID{1}, 1), layout.MakeCacheKey(layout.ValueID{0: 1, 15: 1}, 0),
		} {
			r := &chunkRead{
				v: &chunked{m: layout.Manifest{Size: 4, ChunkSize: 4}}, dst: make([]byte, 4),
				key: key, hash: layout.HashKey(f.c.cluster.Namespace().Seed, stored[:]),
			}
			f.c.readResident(t.Context(), s, &kvdv1.IndexTable{
				TableId: table.ID, Region: table.Place.Region, Offset: table.Place.Offset, Buckets: table.Buckets,
			}, []*chunkRead{r})
			require.Equal(t, key == stored, r.succeeded())
		}
	})
}
