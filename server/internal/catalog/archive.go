package catalog

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/storage/index"
)

const (
	// replicaPatience is how long the replicas of an index may take before the archive is asked, and
	// archivePatience how long that may take before they get the rest of the time.
	replicaPatience = 2 * time.Second
	archivePatience = 10 * time.Second
)

// Archive has copies of indexes outside the cluster. state.Archive implements it.
type Archive interface {
	// OpenIndex returns nil if the cluster keeps no such copies.
	OpenIndex(id uint64) index.File
}

// archivedFile reads an index from its replicas, and from the archive once they have failed.
type archivedFile struct {
	replicas   *indexFile
	archive    index.File
	useArchive atomic.Bool
}

func (f *archivedFile) Size(ctx context.Context) (size int64, err error) {
	err = f.try(ctx, func(ctx context.Context, file index.File) (err error) {
		size, err = file.Size(ctx)
		return err
	})
	return size, err
}

func (f *archivedFile) Read(ctx context.Context, reads []index.Read) error {
	return f.try(ctx, func(ctx context.Context, file index.File) error {
		if file == index.File(f.replicas) && !f.replicas.hasManifest() {
			if _, err := file.Size(ctx); err != nil {
				return err
			}
		}
		return file.Read(ctx, reads)
	})
}

// try returns the error of the replicas if both fail.
func (f *archivedFile) try(ctx context.Context, read func(context.Context, index.File) error) error {
	succeeds := func(file index.File, limit time.Duration) bool {
		ctx, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		return read(ctx, file) == nil
	}
	if !f.useArchive.Load() && succeeds(f.replicas, replicaPatience) {
		return nil
	}
	archived := succeeds(f.archive, archivePatience)
	f.useArchive.Store(archived)
	if archived {
		return nil
	}
	return read(ctx, f.replicas)
}
