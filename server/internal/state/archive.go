package state

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/index"
)

// Archive reads indexes directly from the state, for when their replicas in the cluster are
// unavailable. It needs neither a quorum nor the lease, and is safe for concurrent use.
type Archive struct {
	stores []origin.Store
	name   func() string

	// snapshot is the saved snapshot that was read last, or nil.
	snapshot atomic.Pointer[kvdv1.StateSnapshot]

	mu       sync.Mutex
	segments *segmentCache // nil until it is needed
}

// NewArchive returns an Archive. The name function returns the URL of the saved cluster
// state to read, or "" for as long as the cluster has none. The caller must call Close.
func NewArchive(stores []origin.Store, name func() string) *Archive {
	return &Archive{stores: stores, name: name}
}

// Close releases the Archive's connections.
func (a *Archive) Close() {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.segments != nil {
		a.segments.store.close()
	}
}

// OpenIndex returns an index from the state, or nil if the cluster saves no state. It performs no
// I/O. If the state lacks the index or has it damaged, the file's errors wrap index.ErrDamaged.
func (a *Archive) OpenIndex(namespace uint32, id uint64) index.File {
	segments := a.open()
	if segments == nil {
		return nil
	}
	return archivedIndex{archive: a, segments: segments, namespace: namespace, id: id}
}

// open returns a cache for reading the cluster's saved metadata from the bucket, and creates it on
// first use. It returns nil if the cluster saves no metadata, or if this node cannot open the store
// (the configured bucket or directory) that holds it.
func (a *Archive) open() *segmentCache {
	a.mu.Lock()
	defer a.mu.Unlock()
	if name := a.name(); a.segments == nil && name != "" {
		// openStore fails if this node is not configured with the bucket or directory that holds
		// the saved metadata. Health checks report such nodes, so the error can be ignored.
		if s, err := openStore(a.stores, name); err == nil {
			a.segments = newSegmentCache(s)
		}
	}
	return a.segments
}

// find returns where an index is stored in the bucket.
func (a *Archive) find(ctx context.Context, s *store, namespace uint32, id uint64) (*kvdv1.StateFile, error) {
	for {
		if file := savedIndex(a.snapshot.Load(), namespace, id); file != nil {
			return file, nil
		}
		r, err := s.newest(ctx)
		if err != nil {
			return nil, err
		}
		snapshot, err := s.snapshot(ctx, r)
		err = s.supersededIfCollected(ctx, r, err)
		switch {
		case errors.Is(err, errSuperseded):
		case err != nil:
			return nil, err
		case savedIndex(snapshot, namespace, id) == nil:
			return nil, fmt.Errorf("%w: state %s does not have it", index.ErrDamaged, s.name)
		default:
			a.snapshot.Store(snapshot)
		}
	}
}

// savedIndex returns the file of an index, or nil unless the namespace's catalog refers to it. Clients
// choose the ID, and must not get the listing of another namespace.
func savedIndex(snapshot *kvdv1.StateSnapshot, namespace uint32, id uint64) *kvdv1.StateFile {
	for _, r := range snapshot.GetCatalogs()[namespace].GetRevisions() {
		if r.GetIndex() == id {
			return snapshot.GetIndexes()[id]
		}
	}
	return nil
}

// archivedIndex is an index.File that reads an index from the state.
type archivedIndex struct {
	archive   *Archive
	segments  *segmentCache
	namespace uint32
	id        uint64
}

func (x archivedIndex) Size(ctx context.Context) (int64, error) {
	file, err := x.archive.find(ctx, x.segments.store, x.namespace, x.id)
	return file.GetSize(), x.classify(err)
}

func (x archivedIndex) Read(ctx context.Context, reads []index.Read) error {
	file, err := x.archive.find(ctx, x.segments.store, x.namespace, x.id)
	for i := 0; i < len(reads) && err == nil; i++ {
		err = x.segments.readAt(ctx, file, reads[i].Dst, reads[i].Offset)
	}
	return x.classify(err)
}

func (x archivedIndex) classify(err error) error {
	if !errors.Is(err, ErrInvalid) {
		return err
	}
	// The index is damaged or missing in the bucket. The leader may upload it again under new
	// object names, so clear the cached names to make the next read look them up.
	x.archive.snapshot.Store(nil)
	return fmt.Errorf("%w: %v", index.ErrDamaged, err)
}
