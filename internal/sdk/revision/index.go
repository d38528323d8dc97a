package revision

import (
	"context"
	"errors"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/chunk"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/layout"
)

// indexFile reads one index from the owners of its chunks, like an object of the origin.
type indexFile struct {
	chunks   *chunk.Reader
	key      []byte
	manifest layout.Manifest
}

func newIndexFile(chunks *chunk.Reader, r *kvdv1.Revision) *indexFile {
	scope := chunks.Scope()
	key := layout.IndexKey(scope.Namespace, r.GetIndex())
	return &indexFile{chunks: chunks, key: key, manifest: scope.Manifest(key, layout.IndexVersion, r.GetIndexBytes())}
}

func (f *indexFile) Size(context.Context) (int64, error) { return f.manifest.Size, nil }

func (f *indexFile) Read(ctx context.Context, reads []index.Read) error {
	ranges := make([]chunk.Range, len(reads))
	for i, r := range reads {
		ranges[i] = chunk.Range{Key: f.key, Manifest: &f.manifest, Offset: r.Offset, Dst: r.Dst, Checksum: r.Checksum}
	}
	for _, r := range f.chunks.Read(ctx, ranges) {
		if errors.Is(r.Err, kvd.ErrDamagedIndex) {
			return fmt.Errorf("%w: %v", index.ErrDamaged, r.Err)
		}
		if r.Err != nil {
			return fmt.Errorf("read the listing: %w", r.Err)
		}
	}
	return nil
}
