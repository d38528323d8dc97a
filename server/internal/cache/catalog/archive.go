package catalog

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/storage/index"
)

const (
	// replicaTimeout is how long a read of a listing index waits for the cluster's replicas before
	// it tries the archive, the copy in a bucket.
	replicaTimeout = 2 * time.Second
	// archiveTimeout is how long a read of a listing index waits for the copy in the bucket before
	// it tries the cluster's replicas again.
	archiveTimeout = 10 * time.Second
	// preferArchiveFor is how long reads of listing indexes try the copy in the bucket first, after
	// that copy has served a read that the replicas could not.
	preferArchiveFor = 30 * time.Second
)

// An Archive stores listing indexes in a bucket, with the cluster's saved state. state.Archive
// implements it.
type Archive interface {
	// OpenIndex returns one of a namespace's archived listing indexes, or nil if the cluster has no
	// archive.
	OpenIndex(namespace uint32, id uint64) index.File
}

// An archivePreference records that reading an index of an origin's objects from the cluster has
// recently failed. Later reads then try the index's copy in a bucket first, instead of each waiting
// for the cluster to time out. All of a node's index files share one archivePreference, because the
// node opens a new file for each chunk of an index that it caches.
type archivePreference struct {
	// began is when reads switched to the bucket because the replicas failed, or nil if they use
	// the replicas first.
	began atomic.Pointer[time.Time]
}

func (p *archivePreference) active() bool {
	began := p.began.Load()
	return began != nil && time.Since(*began) < preferArchiveFor
}

// archivedFile reads a listing index from its replicas in the cluster, or from its copy in a bucket
// if they fail.
type archivedFile struct {
	replicas   index.File
	archive    index.File
	preference *archivePreference
}

func (f archivedFile) Size(ctx context.Context) (size int64, err error) {
	err = f.try(ctx, func(ctx context.Context, file index.File) (err error) {
		size, err = file.Size(ctx)
		return err
	})
	return size, err
}

func (f archivedFile) Read(ctx context.Context, reads []index.Read) error {
	return f.try(ctx, func(ctx context.Context, file index.File) error { return file.Read(ctx, reads) })
}

// try calls read on the index's replicas in the cluster, unless they have recently failed, and then
// on the index's copy in the bucket. Each call has a timeout. If neither succeeds, try returns the
// result of a last call on the replicas, which only ctx limits.
func (f archivedFile) try(ctx context.Context, read func(context.Context, index.File) error) error {
	succeeds := func(file index.File, limit time.Duration) bool {
		ctx, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		return read(ctx, file) == nil
	}
	preferred := f.preference.active()
	if !preferred && succeeds(f.replicas, replicaTimeout) {
		return nil
	}
	if !succeeds(f.archive, archiveTimeout) {
		f.preference.began.Store(nil)
		return read(ctx, f.replicas)
	}
	if !preferred {
		f.preference.began.Store(new(time.Now()))
	}
	return nil
}
