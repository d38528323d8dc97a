package revision

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/sdk/chunk"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// A Store forgets all its snapshots or open indexes when it has this many.
	maxSnapshots = 64
	maxIndexes   = 1024
)

// Store gives access to the revisions of one namespace. It is safe for concurrent use.
type Store struct {
	cluster *session.Cluster
	records *read.Reader
	chunks  *chunk.Reader // separate from the client's, so that its statistics do not count indexes
	blocks  *index.Cache
	headKey []byte

	lastHead      atomic.Pointer[Head]          // the record that was decoded last
	newestHead    atomic.Pointer[Head]          // replaced under mu
	newestCatalog atomic.Pointer[knownCatalog]  // likewise
	outage        atomic.Pointer[catalogOutage] // nil while the catalog's shard answers

	mu        sync.Mutex
	snapshots map[string]*Snapshot
	indexes   map[uint64]*index.Reader
}

// NewStore returns the Store of the cluster's namespace. It caches up to cacheBytes of its indexes.
func NewStore(cluster *session.Cluster, records *read.Reader, cacheBytes int) *Store {
	return &Store{
		cluster:   cluster,
		records:   records,
		chunks:    chunk.NewReader(cluster),
		blocks:    index.NewCache(cacheBytes),
		headKey:   layout.HeadKey(cluster.Namespace().ID),
		snapshots: map[string]*Snapshot{},
		indexes:   map[uint64]*index.Reader{},
	}
}

// Head is the part of a catalog that live reads need.
type Head struct {
	Invalidations []*kvdv1.Invalidation // see kvdv1.Head
	// Written and External are as in kvdv1.Head.
	Written, External dirset.Set
	// Unconfirmed means that the head comes from a node's mirror, because there is no quorum.
	Unconfirmed bool

	version       catalogVersion
	recordVersion uint64 // the version of the head's key, or zero if the head came from a catalog
}

// After reports whether h is newer than other.
func (h *Head) After(other *Head) bool { return other.version.before(h.version) }

// SameCluster reports whether two heads come from the same cluster. Only then can the versions of
// their invalidations be compared.
func (h *Head) SameCluster(other *Head) bool { return h.version.epoch == other.version.epoch }

// A catalogVersion orders the states of a catalog. The numbers of different clusters are unrelated,
// so the epoch is compared first: once the client has moved to the cluster that replaces its first
// one, every catalog from there counts as newer.
type catalogVersion struct {
	epoch  uint32 // see session.Cluster.Epoch
	number uint64 // see kvdv1.Head
}

func (v catalogVersion) before(other catalogVersion) bool {
	return cmp.Or(cmp.Compare(v.epoch, other.epoch), cmp.Compare(v.number, other.number)) < 0
}

// Head reads the head. Unless the read is linearizable, it needs no quorum and never returns an older
// head than before.
func (s *Store) Head(ctx context.Context, consistency read.Consistency) (*Head, error) {
	if consistency == read.Linearizable {
		return s.readHead(ctx, consistency)
	}
	o := s.outage.Load()
	if o == nil {
		_, err := s.readHead(ctx, consistency)
		if err == nil {
			return s.newestHead.Load(), nil
		}
		if !unanswered(ctx, err) {
			return nil, err
		}
		o = s.beginOutage(err)
	}
	if err := s.awaitMirrors(ctx, o); err != nil {
		return nil, err
	}
	if s.cluster.Namespace().WritesBack {
		// A writer must see its own writes and those of the other ranks. If the quorum has returned
		// since the mirrors were last asked, one of them may have written to a directory that the
		// known head does not list as written. A new head is sent to the mirrors before such a
		// write is accepted, so asking them again finds the directory.
		if err := s.askMirrors(ctx, s.chooseNodes(false)); err != nil {
			return s.readHead(ctx, read.Linearizable)
		}
	}
	head := *s.newestHead.Load()
	head.Unconfirmed = s.outage.Load() != nil
	return &head, nil
}

// Known returns the newest head that has been read, or nil.
func (s *Store) Known() *Head { return s.newestHead.Load() }

// readHead reads the head from its shard.
func (s *Store) readHead(ctx context.Context, consistency read.Consistency) (*Head, error) {
	epoch := s.cluster.Epoch()
	record, err := s.get(ctx, s.headKey, consistency)
	if err != nil {
		return nil, err
	}
	if last := s.lastHead.Load(); last != nil && last.recordVersion == record.Version && last.version.epoch == epoch {
		return last, nil
	}
	var stored kvdv1.Head
	if err := proto.Unmarshal(record.Data, &stored); err != nil {
		return nil, fmt.Errorf("decode the namespace's head: %w: %w", kvd.ErrCorrupt, err)
	}
	head := openHead(&stored, epoch)
	head.recordVersion = record.Version
	s.noteHead(head)
	s.lastHead.Store(head)
	return head, nil
}

func openHead(stored *kvdv1.Head, epoch uint32) *Head {
	return &Head{
		Invalidations: stored.GetInvalidations(),
		Written:       stored.GetWritten(),
		External:      stored.GetExternal(),
		version:       catalogVersion{epoch, stored.GetVersion()},
	}
}

// noteHead makes a head the newest one, unless the Store already has a newer head.
func (s *Store) noteHead(head *Head) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if newest := s.newestHead.Load(); newest == nil || !head.version.before(newest.version) {
		s.newestHead.Store(head)
	}
}

// Catalog reads the catalog. The caller must not modify it. Unless the read is linearizable, it needs no
// quorum, and the result may lack jobs.
func (s *Store) Catalog(ctx context.Context, consistency read.Consistency) (*kvdv1.Catalog, error) {
	o := s.outage.Load()
	if o == nil || consistency == read.Linearizable {
		c, err := s.readCatalog(ctx, consistency)
		if consistency == read.Linearizable || !unanswered(ctx, err) {
			return c, err
		}
		o = s.beginOutage(err)
	}
	if err := s.awaitMirrors(ctx, o); err != nil {
		return nil, err
	}
	return s.newestCatalog.Load().Catalog, nil
}

// readCatalog reads the catalog from its shard.
func (s *Store) readCatalog(ctx context.Context, consistency read.Consistency) (*kvdv1.Catalog, error) {
	epoch := s.cluster.Epoch()
	record, err := s.get(ctx, layout.CatalogKey(s.cluster.Namespace().ID), consistency)
	if err != nil {
		return nil, err
	}
	c := &kvdv1.Catalog{}
	if err := proto.Unmarshal(record.Data, c); err != nil {
		return nil, fmt.Errorf("decode the namespace's catalog: %w: %w", kvd.ErrCorrupt, err)
	}
	s.noteCatalog(c, epoch)
	return c, nil
}

// A knownCatalog is an immutable catalog with its version.
type knownCatalog struct {
	*kvdv1.Catalog
	version catalogVersion
}

// noteCatalog makes a catalog and its head the newest ones, unless the Store already has newer
// ones.
func (s *Store) noteCatalog(c *kvdv1.Catalog, epoch uint32) {
	head := openHead(c.GetHead(), epoch)
	s.noteHead(head)
	s.mu.Lock()
	defer s.mu.Unlock()
	if newest := s.newestCatalog.Load(); newest == nil || !head.version.before(newest.version) {
		s.newestCatalog.Store(&knownCatalog{c, head.version})
	}
}

// get reads the head or the catalog, which are empty until the first job starts.
func (s *Store) get(ctx context.Context, key []byte, consistency read.Consistency) (read.Record, error) {
	opts := read.Options{Consistency: consistency, Brief: consistency != read.Linearizable}
	// A client that waits for a key to change reads the head linearizably every second. Those reads
	// are left out of the statistics that it reports to the node, since each report costs an RPC.
	opts.Unreported = consistency == read.Linearizable
	if consistency == read.Newest {
		opts.Consistency = read.Linearizable
	}
	record, err := s.records.Get(ctx, key, nil, opts)
	switch {
	case errors.Is(err, kvd.ErrNotFound):
		return read.Record{}, nil
	case errors.Is(err, kvd.ErrUnavailable) && consistency == read.Linearizable:
		return record, fmt.Errorf("read the catalog: %w; a linearizable read needs a quorum, "+
			"but a stale read or one of a revision does not", err)
	}
	return record, err
}
