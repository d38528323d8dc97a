package revision

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/index"
)

// Open returns the revision whose ID or tag is name. scope is the prefix that the caller wants to
// read, and the revision may be of that prefix or of one that contains it. For example, with the
// scope "data/train/", Open also finds a tag of "data/".
//
// An ID need not be in the catalog. Open also looks inside the stored revisions, and finally has a
// node look for the revision in other namespaces and in a new listing of the origin.
func (s *Store) Open(ctx context.Context, name, scope string, consistency read.Consistency) (*Snapshot, error) {
	if index.IsRevisionID(name) {
		return s.openID(ctx, name, scope, consistency)
	}
	tagged, err := s.resolveTag(ctx, name, scope, consistency)
	if err != nil {
		return nil, err
	}
	return s.openID(ctx, tagged.GetId(), string(tagged.GetPrefix()), consistency)
}

func (s *Store) openID(ctx context.Context, id, scope string, consistency read.Consistency) (*Snapshot, error) {
	s.mu.Lock()
	known := s.snapshots[id]
	s.mu.Unlock()
	if known != nil {
		return known, nil
	}
	if consistency != read.Linearizable {
		consistency = read.Newest
	}
	// The meaning of an ID never changes, so a stale catalog will do if it has the revision. Only a
	// miss needs a more recent one.
	for _, level := range []read.Consistency{read.Stale, consistency} {
		if found, err := s.search(ctx, id, scope, level); found != nil || err != nil {
			return found, err
		}
	}
	return s.find(ctx, id, scope)
}

// find has a node add the revision with an ID to the catalog, and opens it.
func (s *Store) find(ctx context.Context, id, scope string) (*Snapshot, error) {
	if s.outage.Load() != nil {
		return nil, unconfirmed(id)
	}
	unknown := fmt.Errorf("%w %q: it does not exist, or is not a revision of %s",
		kvd.ErrUnknownRevision, id, s.origin()+scope)
	for _, prefix := range index.RevisionPrefixes(id, s.origin(), scope) {
		job := &kvdv1.Job{Kind: kvdv1.Job_KIND_FIND, Prefix: []byte(prefix), Progress: &kvdv1.JobProgress{Revision: id}}
		_, err := s.RunJob(ctx, "find revision", job, nil)
		if errors.Is(err, kvd.ErrUnknownRevision) {
			unknown = err
			continue
		}
		if err != nil {
			return nil, err
		}
		return s.openAdded(ctx, id)
	}
	return nil, unknown
}

// openAdded opens a revision that a job has just added to the catalog.
func (s *Store) openAdded(ctx context.Context, id string) (*Snapshot, error) {
	for _, level := range []read.Consistency{read.Newest, read.Linearizable} {
		c, err := s.Catalog(ctx, level)
		if err != nil {
			return nil, err
		}
		if r := Find(c, id); r != nil {
			return s.Snapshot(r), nil
		}
	}
	return nil, fmt.Errorf("%w %q: it has been collected; try again", kvd.ErrUnknownRevision, id)
}

func unconfirmed(name string) error {
	return fmt.Errorf("open revision %.80q: %w: the nodes do not know it, and have no quorum to confirm that; "+
		"check the name, and see kvctl cluster health", name, kvd.ErrUnavailable)
}

// search returns the revision with an ID if the catalog lists it, or lists a revision inside which
// it lies. Otherwise it returns nil.
func (s *Store) search(ctx context.Context, id, scope string, consistency read.Consistency) (*Snapshot, error) {
	c, err := s.Catalog(ctx, consistency)
	if err != nil {
		return nil, err
	}
	if r := Find(c, id); r != nil {
		return s.Snapshot(r), nil
	}
	for _, r := range slices.Backward(c.GetRevisions()) {
		if !strings.HasPrefix(scope, string(r.GetPrefix())) {
			continue
		}
		found, err := s.Snapshot(r).Find(ctx, id, scope)
		if Unreadable(err) {
			continue // another revision may have the same entries
		}
		if found != nil || err != nil {
			return found, err
		}
	}
	return nil, nil
}

// Unreadable reports whether a snapshot has failed because its index is damaged or gone.
func Unreadable(err error) bool {
	return errors.Is(err, kvd.ErrDamagedIndex) || errors.Is(err, kvd.ErrUnknownRevision)
}

// resolveTag returns the revision that a tag names for a reader of scope.
func (s *Store) resolveTag(
	ctx context.Context, name, scope string, consistency read.Consistency,
) (*kvdv1.Revision, error) {
	tags, confirmed, err := s.Tags(ctx, name, scope, consistency)
	if err == nil && len(tags) == 0 && !confirmed {
		if head, err := s.Head(ctx, read.Newest); err != nil || head.Unconfirmed {
			return nil, cmp.Or(err, unconfirmed(name))
		}
		tags, _, err = s.Tags(ctx, name, scope, read.Linearizable)
	}
	if err != nil {
		return nil, err
	}
	if len(tags) == 0 {
		return nil, fmt.Errorf("%w %.80q: that tag does not exist at %s or above it",
			kvd.ErrUnknownRevision, name, s.origin()+scope)
	}
	slices.SortFunc(tags, func(a, b *kvdv1.TaggedRevision) int { return cmp.Compare(a.GetUrl(), b.GetUrl()) })
	first := tags[0]
	for _, other := range tags[1:] {
		if other.GetUrl() != first.GetUrl() || other.GetRevision().GetId() != first.GetRevision().GetId() {
			return nil, fmt.Errorf("%w: %q is ambiguous, because both %s and %s have it; "+
				"delete one of the tags, or use the ID %s or %s", kvd.ErrInvalidTag, name,
				first.GetUrl(), other.GetUrl(), first.GetRevision().GetId(), other.GetRevision().GetId())
		}
	}
	return first.GetRevision(), nil
}

// Tags returns the tags of the URLs that contain scope. If name is not empty, it returns only the
// tags with that name. Unless the read is linearizable, the tags may come from a mirror, in which
// case confirmed is false.
func (s *Store) Tags(
	ctx context.Context, name, scope string, consistency read.Consistency,
) (tags []*kvdv1.TaggedRevision, confirmed bool, err error) {
	req := &kvdv1.ListTagsRequest{
		NamespaceId: s.cluster.Namespace().ID,
		Prefix:      []byte(scope),
		Name:        strings.ToValidUTF8(name, "?"), // a protobuf string must be valid UTF-8
	}
	list := func(ctx context.Context, c kvdv1.RevisionsClient) error {
		resp, err := c.ListTags(ctx, req)
		tags = resp.GetTags()
		return err
	}
	if consistency == read.Newest && s.outage.Load() == nil {
		brief, cancel := s.cluster.WithFallbackTimeout(ctx)
		defer cancel()
		if err := s.call(brief, "list tags", list); err == nil {
			return tags, true, nil
		}
	}
	req.Stale = consistency != read.Linearizable
	err = s.call(ctx, "list tags", list)
	return tags, !req.Stale, err
}

// OpenFile reads a revision file, and returns as much of its revision as lies under a prefix.
//
// The file is untrusted: its author could make its ID equal that of another revision. The revision
// is therefore neither sent to the cluster nor cached in the Store, where Open could return it in
// place of the real one. Its index is in a temporary file, which the garbage collector closes once
// no Snapshot refers to it.
func (s *Store) OpenFile(ctx context.Context, r io.Reader, prefix string) (*Snapshot, error) {
	file, err := index.OpenRevisionFile(r)
	if err != nil {
		return nil, err
	}
	rest, overlaps := objecturl.Intersect(file.URL, s.origin()+prefix)
	if !overlaps {
		return nil, fmt.Errorf("%w: it lists %.256q, which is outside %s", kvd.ErrInvalid, file.URL, s.origin()+prefix)
	}
	prefix += rest
	if err := origin.CheckPrefix(prefix); err != nil {
		return nil, fmt.Errorf("%w: it lists %.256q, which is not a path under %s", kvd.ErrInvalid, file.URL, s.origin())
	}
	scratch, err := index.CreateScratch("")
	if err != nil {
		return nil, err
	}
	built, err := index.Build(scratch, s.origin(), file.Entries(ctx, s.origin(), prefix))
	if err != nil {
		_ = scratch.Close() // the incomplete index is discarded, so an error does not matter
		return nil, err
	}
	view := index.NewView(index.NewReader(index.Section(built), s.blocks)).Prefix(prefix)
	loaded := &Snapshot{store: s}
	loaded.view.Store(&view)
	return loaded.Narrow(ctx, prefix)
}

func (s *Store) origin() string { return s.cluster.Namespace().Origin }

// empty returns a snapshot in which nothing is listed.
func (s *Store) empty() *Snapshot {
	empty := &Snapshot{store: s}
	empty.view.Store(&index.View{})
	return empty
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

// Snapshot opens one of the catalog's revisions.
func (s *Store) Snapshot(r *kvdv1.Revision) *Snapshot {
	snapshot := &Snapshot{
		ID:     r.GetId(),
		Prefix: string(r.GetPrefix()),
		store:  s,
		lease:  &lease{record: r.GetId()},
	}
	snapshot.view.Store(new(s.viewOf(r)))
	s.remember(snapshot)
	return snapshot
}

// remember caches a new snapshot, so that Open finds it by its ID. If the cache already has a
// snapshot with that ID from the same stored revision, the two share a lease, so that opening a
// revision again does not cause an extra renewal.
func (s *Store) remember(snapshot *Snapshot) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if known := s.snapshots[snapshot.ID]; known != nil && known.lease.record == snapshot.lease.record {
		snapshot.lease = known.lease
	}
	if len(s.snapshots) >= maxSnapshots {
		clear(s.snapshots)
	}
	s.snapshots[snapshot.ID] = snapshot
}

func (s *Store) forget(id string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.snapshots, id)
}

// viewOf returns the entries of a revision.
func (s *Store) viewOf(r *kvdv1.Revision) index.View {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.indexes) >= maxIndexes {
		clear(s.indexes)
	}
	if s.indexes[r.GetIndex()] == nil {
		s.indexes[r.GetIndex()] = index.NewReader(newIndexFile(s.chunks, r), s.blocks)
	}
	return index.NewView(s.indexes[r.GetIndex()]).Prefix(string(r.GetPrefix()))
}
