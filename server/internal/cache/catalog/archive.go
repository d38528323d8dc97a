package catalog

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/storage/index"
)

const (
	// replicaTimeout is how long the replicas of an index may take before the archive is asked, and
	// archiveTimeout how long that may take before they get the rest of the time.
	replicaTimeout = 2 * time.Second
	archiveTimeout = 10 * time.Second
	// preferArchiveFor is how long the archive is asked first after it has stood in for the replicas.
	preferArchiveFor = 30 * time.Second
)

// Archive has copies of indexes outside the cluster. state.Archive implements it.
type Archive interface {
	// OpenIndex returns nil if the cluster keeps no such copies.
	OpenIndex(id uint64) index.File
}

// A detour is a time during which a node reads indexes from the archive. All its files share it, because
// each page that a client asks for opens another one.
type archivePreference struct {
	began atomic.Pointer[time.Time] // nil if there is none
}

func (p *archivePreference) active() bool {
	began := p.began.Load()
	return began != nil && time.Since(*began) < preferArchiveFor
}

// archivedFile reads an index from its replicas, and from the archive once they have failed.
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

// try returns the error of the replicas if both fail.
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
