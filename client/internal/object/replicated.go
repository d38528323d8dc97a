package object

import (
	"context"
	"fmt"

	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/read"
)

// replicatedCatalog is the catalog of a namespace whose shards hold the only copy of its keys.
type replicatedCatalog struct {
	records *read.Reader
}

func (c *replicatedCatalog) lookup(ctx context.Context, key, dst []byte, opts read.Options) (read.Record, error) {
	return c.records.Get(ctx, key, dst, opts)
}

func (c *replicatedCatalog) lookupMany(
	ctx context.Context, keys [][]byte, results []read.Result, pack *read.Packer, opts read.Options,
) {
	c.records.GetMany(ctx, keys, results, pack, opts)
}

// invalidate does nothing, because chunks are removed only after their record has been replaced.
func (*replicatedCatalog) invalidate(context.Context, []byte, uint64) {}

func (*replicatedCatalog) lost(o *Object) error {
	return fmt.Errorf("get: %w: a chunk of the current version (%d) is missing", conn.ErrCorrupt, o.Version)
}
