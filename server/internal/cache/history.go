package cache

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/catalog"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// A bucket with versioning keeps the versions that are replaced or deleted. A node reads such noncurrent
// versions only for a client that has opened a tagged revision. All others get ErrChanged, which is how they
// learn that the listing is out of date. See docs/adr/0044-tags-keep-their-bytes.md.

const (
	maxVersionIDs     = 1 << 14
	versioningTimeout = 5 * time.Second
)

// readVersion calls read with obj. If that is no longer current and the revision has a tag, it calls read
// again with the noncurrent version.
func (st *store) readVersion(ctx context.Context, obj origin.Object, revision string, read func(origin.Object) error) error {
	if revision == "" {
		return read(obj)
	}
	id := st.scope.Manifest([]byte(obj.Key), obj.Version, obj.Size).ID
	if st.tagged.confirmed(revision) {
		obj.VersionID = st.versionIDs.get(id)
	}
	err := read(obj)
	if errors.Is(err, origin.ErrChanged) {
		// Even if the known version has expired, another may have the same bytes.
		st.versionIDs.set(id, "")
		if err := st.requireTag(ctx, revision, err); err != nil {
			return err
		}
		obj, err = st.source.findVersion(ctx, obj)
		if err == nil {
			err = read(obj)
		}
	}
	switch {
	case errors.Is(err, origin.ErrChanged):
		return fmt.Errorf("%w; the version in tagged revision %s cannot be read, because the origin did not keep it, "+
			"has expired it or hides it from the node; restore it from a backup, or use a newer revision", err, revision)
	case err == nil && obj.VersionID != "":
		st.versionIDs.set(id, obj.VersionID)
		st.counts.noncurrentReads.Inc()
	}
	return err
}

// requireTag returns nil if a revision has a tag, and otherwise adds a remedy to changed.
func (st *store) requireTag(ctx context.Context, revision string, changed error) error {
	if st.tagged.confirmed(revision) {
		return nil
	}
	c, tagged, err := st.tagged.lookUp(ctx, st.namespace, revision)
	switch {
	case err != nil:
		return err
	case !tagged:
		return fmt.Errorf("%w; the origin no longer has the listed version; run kvctl refresh and read the new revision, "+
			"or, if the bucket has versioning, give revision %.64s a tag", changed, revision)
	case c.Head.Revision == revision:
		st.log.Warn("the origin has changed, and readers of the current revision get the old versions because it has a tag; "+
			"run kvctl refresh to see the change", "namespace", st.counts.name, "revision", revision)
	}
	return nil
}

// noncurrentAttributes returns the attributes of a version that has been replaced or deleted. They are
// empty if the node cannot get that version.
func (st *store) noncurrentAttributes(ctx context.Context, obj origin.Object) (string, error) {
	obj, err := st.source.findVersion(ctx, obj)
	if err == nil {
		obj, err = st.source.statVersion(ctx, obj)
	}
	if errors.Is(err, origin.ErrChanged) || errors.Is(err, origin.ErrDenied) {
		return "", nil
	}
	return obj.Attributes, err
}

func (s *meteredOrigin) findVersion(ctx context.Context, obj origin.Object) (origin.Object, error) {
	defer s.counts.pending.begin(s.counts.name)()
	obj, err := s.origin.FindVersion(ctx, obj)
	return obj, s.noteFailure(ctx, err)
}

func (s *meteredOrigin) statVersion(ctx context.Context, obj origin.Object) (origin.Object, error) {
	defer s.counts.pending.begin(s.counts.name)()
	obj, err := s.origin.StatVersion(ctx, obj)
	return obj, s.noteFailure(ctx, err)
}

// taggedRevisions is the set of revisions that the node has found to have a tag. It never forgets one, so
// that a running job needs neither the catalog nor its tag any more.
type taggedRevisions struct {
	catalogs *catalog.Store
	ids      sync.Map
}

func (t *taggedRevisions) confirmed(revision string) bool {
	_, ok := t.ids.Load(revision)
	return ok
}

// lookUp reports whether a revision has a tag, and returns the catalog that says so.
func (t *taggedRevisions) lookUp(ctx context.Context, namespace uint32, revision string) (catalog.Catalog, bool, error) {
	hasTag := func(c catalog.Catalog) bool { return slices.Contains(slices.Collect(maps.Values(c.Tags)), revision) }
	c, err := t.catalogs.Peek(ctx, namespace) // needs no quorum
	if err != nil || !hasTag(c) {
		c, err = t.catalogs.Read(ctx, namespace)
	}
	if err != nil || !hasTag(c) {
		return c, false, err
	}
	t.ids.Store(revision, true)
	return c, true, nil
}

// versionIDs saves the later chunks of a noncurrent version the search for its origin.Object.VersionID. It
// forgets all when it is full.
type versionIDs struct {
	mu      sync.Mutex
	byValue map[layout.ValueID]string
}

func (v *versionIDs) get(value layout.ValueID) string {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.byValue[value]
}

func (v *versionIDs) set(value layout.ValueID, id string) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.byValue == nil || len(v.byValue) > maxVersionIDs {
		v.byValue = map[layout.ValueID]string{}
	}
	v.byValue[value] = id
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
	WithHeartbeats(stream, nil, func() { resp.Enabled, err = st.source.origin.KeepsVersions(ctx) })
	if err != nil {
		resp.Doubt = ItemError(err).GetMessage()
	}
	return stream.Send(resp)
}
