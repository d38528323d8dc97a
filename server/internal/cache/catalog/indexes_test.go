package catalog

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/index"
)

type corruptRecords struct{ chunks.Replicas }

func (corruptRecords) ShardOf([]byte) uint32 { return 1 }

func (corruptRecords) ReadRecord(context.Context, *kvdv1.GetRequest) (*kvdv1.GetResponse, error) {
	return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_CORRUPT, "wrong checksum")
}

type noArchive struct{}

func (noArchive) OpenIndex(uint32, uint64) index.File { return nil }

type onlyVoter struct{}

func (onlyVoter) Voters(uint32) []uint64 { return []uint64{1} }

// A listing replaces a damaged index, but would wait forever for one that seems to be unavailable.
func TestCorruptIndexIsDamaged(t *testing.T) {
	alone := &router.Router{NodeID: 1, Shards: onlyVoter{}}
	s := &Store{
		Chunks:  chunks.NewReader(chunks.Config{NodeID: 1, Replicas: corruptRecords{}, Router: alone}),
		Archive: noArchive{},
	}
	_, err := s.OpenIndex(1, 1).Size(t.Context())
	require.ErrorIs(t, err, index.ErrDamaged)
}
