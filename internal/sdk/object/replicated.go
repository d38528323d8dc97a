package object

import (
	"context"
	"fmt"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/session"
)

// replicatedFinder is the finder of a namespace whose shards hold the only copy of its keys.
type replicatedFinder struct {
	cluster *session.Cluster
	records *read.Reader
}

func (f *replicatedFinder) describe(ctx context.Context, key []byte, opts read.Options) (read.Record, error) {
	return f.records.Get(ctx, key, nil, opts)
}

func (f *replicatedFinder) lookup(ctx context.Context, key, dst []byte, opts read.Options) (read.Record, error) {
	return f.records.Get(ctx, key, dst, opts)
}

func (f *replicatedFinder) lookupMany(
	ctx context.Context, keys [][]byte, results []read.Result, pack *read.Packer, opts read.Options,
) {
	f.records.GetMany(ctx, keys, results, pack, opts)
}

// invalidate does nothing, because chunks are removed only after their record has been replaced.
func (*replicatedFinder) invalidate(context.Context, *Object) {}

func (*replicatedFinder) lost(o *Object) error { return missingChunk(o) }

func missingChunk(o *Object) error {
	return fmt.Errorf("get: %w: a chunk of the current version (%d) is missing", kvd.ErrCorrupt, o.Version)
}
