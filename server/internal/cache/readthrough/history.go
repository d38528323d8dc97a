package readthrough

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// A bucket with versioning keeps the versions that are replaced or deleted. A node reads such a
// noncurrent version only for a client that has opened a tagged revision that lists it. All others get
// ErrChanged, which is how they learn that the listing is out of date. See
// docs/adr/0044-tags-keep-their-bytes.md.

const (
	maxVersionIDs     = 1 << 14
	versioningTimeout = 5 * time.Second
	// maxTaggedViews is small because each open index holds a few of its chunks.
	maxTaggedViews   = 16
	taggedBlockBytes = 2 << 20
)

// readVersion calls read with obj. If that is no longer current, and the revision has a tag and lists
// it, it calls read again with the noncurrent version.
func (st *store) readVersion(
	ctx context.Context, obj origin.Object, revision string, read func(origin.Object) error,
) error {
	if revision == "" {
		return read(obj)
	}
	listed := listedVersion{revision, st.scope.Manifest([]byte(obj.Key), obj.Version, obj.Size).ID}
	obj.VersionID = st.versionIDs.get(listed)
	err := read(obj)
	if errors.Is(err, origin.ErrChanged) {
		// Even if the known version has expired, another may have the same bytes.
		st.versionIDs.forget(listed)
		if err := st.requireTagged(ctx, revision, obj, err); err != nil {
			return err
		}
		obj, err = st.origin.findVersion(ctx, obj)
		if err == nil {
			err = read(obj)
		}
	}
	switch {
	case errors.Is(err, origin.ErrHistoryDenied):
		return fmt.Errorf("the object has changed since tagged revision %s, and the node may not look for "+
			"its old version: %w", revision, err)
	case errors.Is(err, origin.ErrChanged):
		return fmt.Errorf("%w; the version in tagged revision %s cannot be read, because the origin did not keep it "+
			"or has expired it; restore it from a backup, or use a newer revision", err, revision)
	case err == nil && obj.VersionID != "":
		st.versionIDs.set(listed, obj.VersionID)
		st.counts.noncurrentReads.Inc()
	}
	return err
}

// requireTagged returns nil if a revision has a tag and lists obj, and otherwise adds a remedy to
// changed. Clients supply versions, so one tag would otherwise expose the bucket's whole history.
func (st *store) requireTagged(ctx context.Context, revision string, obj origin.Object, changed error) error {
	entry, tagged, err := st.findTagged(ctx, revision, obj.Key)
	switch {
	case errors.Is(err, index.ErrDamaged):
		return rpcerr.New(kvdv1.ErrorDetail_REASON_DAMAGED_INDEX,
			"look up %q in revision %s: %v; try again, or use a newer revision", obj.Key, revision, err)
	case err != nil:
		return err
	case !tagged:
		return fmt.Errorf("%w; the origin no longer has the listed version; run kvctl refresh and read the new revision, "+
			"or, if the origin keeps old versions, give revision %.64s a tag", changed, revision)
	case !entry.SameObject(index.Entry{Key: obj.Key, Size: obj.Size, Version: obj.Version}):
		return fmt.Errorf("%w; revision %s does not list that version; read the one that it lists", changed, revision)
	}
	return nil
}

// findTagged returns the entry of a key in a revision, or the zero Entry, if the revision has a tag.
func (st *store) findTagged(ctx context.Context, revision, key string) (_ index.Entry, tagged bool, _ error) {
	find := func(view index.View) (index.Entry, bool, error) {
		entries, err := view.Find(ctx, []string{key})
		return entries[0], true, err
	}
	suffices := func(c catalog.Catalog) bool { return c.Tagged(revision) }
	if view, ok := st.tagged.get(revision); ok {
		entry, _, err := find(view)
		if !errors.Is(err, index.ErrDamaged) {
			return entry, true, err
		}
		suffices = func(catalog.Catalog) bool { return false } // a refresh may have replaced the indexes
	}
	c, err := st.tagged.catalogs.Search(ctx, st.namespace, suffices)
	if err != nil || !c.Tagged(revision) {
		return index.Entry{}, false, err
	}
	if c.Head.Revision == revision {
		st.log.Warn("the origin has changed, and readers of the current revision get the old versions because it has a tag; "+
			"run kvctl refresh to see the change", "namespace", st.counts.name, "revision", revision)
	}
	return find(st.tagged.open(st.namespace, c, revision))
}

// noncurrentAttributes returns the attributes of a version that has been replaced or deleted. They are
// empty if the node cannot get that version.
func (st *store) noncurrentAttributes(ctx context.Context, obj origin.Object) (string, error) {
	obj, err := st.origin.findVersion(ctx, obj)
	if err == nil {
		obj, err = st.origin.statVersion(ctx, obj)
	}
	if errors.Is(err, origin.ErrChanged) || errors.Is(err, origin.ErrDenied) {
		return "", nil
	}
	return obj.Attributes, err
}

func (s *meteredOrigin) findVersion(ctx context.Context, obj origin.Object) (origin.Object, error) {
	defer s.counts.pending.begin(s.counts.name)()
	obj, err := s.raw.FindVersion(ctx, obj)
	return obj, s.recordFailure(ctx, err)
}

func (s *meteredOrigin) statVersion(ctx context.Context, obj origin.Object) (origin.Object, error) {
	defer s.counts.pending.begin(s.counts.name)()
	obj, err := s.raw.StatVersion(ctx, obj)
	return obj, s.recordFailure(ctx, err)
}

// taggedRevisions holds the entries of the revisions that the node has found to have a tag, so that
// it need not read the catalog for each object. It forgets all when it is full.
type taggedRevisions struct {
	catalogs *catalog.Store

	mu     sync.Mutex
	views  map[string]index.View // by revision
	blocks *index.Cache
}

func (t *taggedRevisions) get(revision string) (index.View, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	view, ok := t.views[revision]
	return view, ok
}

// open returns and remembers the entries of a revision in c. It performs no I/O.
func (t *taggedRevisions) open(namespace uint32, c catalog.Catalog, revision string) index.View {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.views == nil || len(t.views) == maxTaggedViews {
		t.views = map[string]index.View{}
		t.blocks = index.NewCache(taggedBlockBytes)
	}
	var parts []index.Part
	for _, p := range c.PartsOf(c.Revision(revision)) {
		file := t.catalogs.OpenIndex(namespace, p.Index)
		parts = append(parts, index.Part{Prefix: string(p.Prefix), Reader: index.NewReader(file, t.blocks)})
	}
	t.views[revision] = index.NewView(parts...)
	return t.views[revision]
}

// A listedVersion is a version of an object in a revision.
type listedVersion struct {
	revision string
	value    layout.ValueID
}

// versionIDs holds the origin.Object.VersionID of versions that have passed requireTagged. It saves
// their later chunks that check and the search. It forgets all when it is full.
type versionIDs struct {
	mu  sync.Mutex
	ids map[listedVersion]string
}

func (v *versionIDs) get(listed listedVersion) string {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.ids[listed]
}

func (v *versionIDs) set(listed listedVersion, id string) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.ids == nil || len(v.ids) > maxVersionIDs {
		v.ids = map[listedVersion]string{}
	}
	v.ids[listed] = id
}

func (v *versionIDs) forget(listed listedVersion) {
	v.mu.Lock()
	defer v.mu.Unlock()
	delete(v.ids, listed)
}

// GetVersioning implements kvdv1.CacheServer.
func (s *Service) GetVersioning(req *kvdv1.GetVersioningRequest, stream kvdv1.Cache_GetVersioningServer) error {
	st, err := s.open(stream.Context(), meta.RightWrite, req.GetNamespaceId())
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(stream.Context(), versioningTimeout)
	defer cancel()
	resp := &kvdv1.GetVersioningResponse{Done: true}
	WithHeartbeats(stream, nil, func() { resp.Enabled, err = st.origin.raw.KeepsVersions(ctx) })
	if err != nil {
		resp.Doubt = ItemError(err).GetMessage()
	}
	return stream.Send(resp)
}
