// Package revision reads the catalog and the indexes of a cache namespace, and asks nodes to change
// the catalog.
//
// All of them are ordinary values, so they are read with one-sided READs where possible. Only the
// catalog and the copy of its head are mutable. A [Snapshot] reads neither of them, unless one of
// its indexes has gone.
package revision

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/chunk"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/read"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// blockCacheBytes holds the whole index of about four million keys. Of a larger index, the cache
	// keeps little more than the inner blocks, which take about one byte per key.
	blockCacheBytes = 128 << 20
	// A Store forgets all its snapshots or open indexes when it has this many.
	maxSnapshots = 64
	maxIndexes   = 1024
)

// Store gives access to the revisions of one namespace. It is safe for concurrent use.
type Store struct {
	cluster *session.Cluster
	records *read.Reader
	chunks  *chunk.Reader // its own, so that indexes do not count as data in the client's statistics
	blocks  *index.Cache
	headKey []byte
	head    atomic.Pointer[Head] // the one read last

	mu        sync.Mutex
	snapshots map[string]*Snapshot
	indexes   map[uint64]*index.Reader
}

// NewStore returns the Store of the cluster's namespace.
func NewStore(cluster *session.Cluster, records *read.Reader) *Store {
	return &Store{
		cluster:   cluster,
		records:   records,
		chunks:    chunk.NewReader(cluster),
		blocks:    index.NewCache(blockCacheBytes),
		headKey:   layout.HeadKey(cluster.Namespace().ID),
		snapshots: map[string]*Snapshot{},
		indexes:   map[uint64]*index.Reader{},
	}
}

// Head is the current state of a namespace.
type Head struct {
	*Snapshot
	Invalidations uint64 // see kvdv1.Head
	version       uint64
}

// Head reads the head.
func (s *Store) Head(ctx context.Context, consistency read.Consistency) (*Head, error) {
	record, err := s.get(ctx, s.headKey, consistency)
	if err != nil {
		return nil, err
	}
	if last := s.head.Load(); last != nil && last.version == record.Version {
		return last, nil
	}
	var stored kvdv1.Head
	if err := proto.Unmarshal(record.Data, &stored); err != nil {
		return nil, fmt.Errorf("decode the namespace's head: %w: %w", conn.ErrCorrupt, err)
	}
	head := &Head{
		Snapshot: s.snapshot(stored.Revision, stored.Parts), Invalidations: stored.Invalidations, version: record.Version,
	}
	s.head.Store(head)
	return head, nil
}

// Catalog reads the catalog. The caller owns it.
func (s *Store) Catalog(ctx context.Context, consistency read.Consistency) (*kvdv1.Catalog, error) {
	record, err := s.get(ctx, layout.CatalogKey(s.cluster.Namespace().ID), consistency)
	if err != nil {
		return nil, err
	}
	c := &kvdv1.Catalog{}
	if err := proto.Unmarshal(record.Data, c); err != nil {
		return nil, fmt.Errorf("decode the namespace's catalog: %w: %w", conn.ErrCorrupt, err)
	}
	return c, nil
}

// get reads the head or the catalog, which are empty until the first job starts.
func (s *Store) get(ctx context.Context, key []byte, consistency read.Consistency) (read.Record, error) {
	record, err := s.records.Get(ctx, key, nil, read.Options{Consistency: consistency})
	switch {
	case errors.Is(err, conn.ErrNotFound):
		return read.Record{}, nil
	case errors.Is(err, conn.ErrUnavailable) && consistency == read.Linearizable:
		return record, fmt.Errorf("find the current revision: %w; without a quorum, "+
			"read a revision by its ID or use stale consistency", err)
	}
	return record, err
}

// Open returns the revision with an ID or a tag, or the current one if the name is empty. What an ID
// names cannot change, so any replica can resolve it.
func (s *Store) Open(ctx context.Context, name string, consistency read.Consistency) (*Snapshot, error) {
	if name == "" {
		head, err := s.Head(ctx, consistency)
		if err != nil {
			return nil, err
		}
		if head.ID == "" {
			return nil, fmt.Errorf("%w: no prefix has been listed yet; run kvctl refresh PREFIX", conn.ErrUnknownRevision)
		}
		return head.Snapshot, nil
	}
	s.mu.Lock()
	known := s.snapshots[name]
	s.mu.Unlock()
	if known != nil {
		return known, nil
	}
	c, err := s.Catalog(ctx, read.Stale)
	if err == nil && Find(c, name) == nil && (consistency != read.Stale || c.GetTags()[name] == "") {
		c, err = s.Catalog(ctx, read.Linearizable)
	}
	if err != nil {
		return nil, err
	}
	return s.resolve(c, name)
}

func (s *Store) resolve(c *kvdv1.Catalog, name string) (*Snapshot, error) {
	id, tagged := c.GetTags()[name]
	if !tagged {
		id = name
	}
	r := Find(c, id)
	if r == nil {
		return nil, fmt.Errorf("%w %.80q: it does not exist or has been collected; see kvctl revisions",
			conn.ErrUnknownRevision, name)
	}
	return s.snapshot(id, PartsOf(c, r)), nil
}

// Empty returns the revision in which nothing is listed.
func (s *Store) Empty() *Snapshot { return s.snapshot("", nil) }

// Skipped returns the number of invalid names that were skipped by the latest listings that cover
// the prefix or lie under it.
func (s *Store) Skipped(ctx context.Context, prefix []byte, consistency read.Consistency) (int64, error) {
	c, err := s.Catalog(ctx, consistency)
	var covering, under int64
	for _, l := range c.GetListings() {
		if bytes.HasPrefix(prefix, l.GetPrefix()) {
			covering = l.GetSkipped()
		} else if bytes.HasPrefix(l.GetPrefix(), prefix) {
			under += l.GetSkipped()
		}
	}
	return covering + under, err
}

// Find returns the revision with an ID, or nil.
func Find(c *kvdv1.Catalog, id string) *kvdv1.Revision {
	for _, r := range c.GetRevisions() {
		if r.GetId() == id {
			return r
		}
	}
	return nil
}

// PartsOf returns the parts of a revision.
func PartsOf(c *kvdv1.Catalog, r *kvdv1.Revision) []*kvdv1.IndexPart {
	var parts []*kvdv1.IndexPart
	for _, number := range r.GetParts() {
		parts = append(parts, c.GetParts()[number])
	}
	return parts
}

// snapshot returns a revision that reads the given parts.
func (s *Store) snapshot(id string, parts []*kvdv1.IndexPart) *Snapshot {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.snapshots) >= maxSnapshots {
		clear(s.snapshots)
	}
	if len(s.indexes) >= maxIndexes {
		clear(s.indexes)
	}
	var opened []index.Part
	for _, p := range parts {
		if s.indexes[p.GetIndex()] == nil {
			key := layout.IndexKey(s.cluster.Namespace().ID, p.GetIndex())
			s.indexes[p.GetIndex()] = index.NewReader(&indexFile{store: s, key: key}, s.blocks)
		}
		opened = append(opened, index.Part{Prefix: string(p.GetPrefix()), Reader: s.indexes[p.GetIndex()]})
	}
	if s.snapshots[id] == nil {
		s.snapshots[id] = &Snapshot{ID: id, store: s}
	}
	s.snapshots[id].view.Store(new(index.NewView(opened...)))
	return s.snapshots[id]
}

// indexFile reads one index.
type indexFile struct {
	store    *Store
	key      []byte
	manifest atomic.Pointer[layout.Manifest] // set by Size
}

// Size reads the index's manifest from any replica. Only the leader can confirm that it is missing.
func (s *indexFile) Size(ctx context.Context) (int64, error) {
	record, err := s.store.records.Get(ctx, s.key, nil, read.Options{Consistency: read.Stale})
	if errors.Is(err, conn.ErrNotFound) {
		record, err = s.store.records.Get(ctx, s.key, nil, read.Options{Consistency: read.Linearizable})
	}
	if err != nil && !errors.Is(err, conn.ErrNotFound) {
		return 0, err
	}
	if record.Manifest == nil {
		return 0, fmt.Errorf("%w: it is missing", index.ErrDamaged)
	}
	s.manifest.Store(record.Manifest)
	return record.Manifest.Size, nil
}

func (s *indexFile) Read(ctx context.Context, reads []index.Read) error {
	ranges := make([]chunk.Range, len(reads))
	for i, r := range reads {
		ranges[i] = chunk.Range{Key: s.key, Manifest: s.manifest.Load(), Offset: r.Offset, Dst: r.Dst}
	}
	s.store.chunks.Read(ctx, ranges)
	for _, r := range ranges {
		if errors.Is(r.Err, conn.ErrChanged) || errors.Is(r.Err, conn.ErrCorrupt) {
			return fmt.Errorf("%w: %v", index.ErrDamaged, r.Err)
		}
		if r.Err != nil {
			return r.Err
		}
	}
	return nil
}
