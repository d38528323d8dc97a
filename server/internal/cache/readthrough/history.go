package readthrough

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/layout"
)

// Reading the old versions of a tagged revision
//
// A revision lists the key, size and version (an ETag, for example) of each object, and a tag gives
// a revision a permanent name. That alone does not make a training run repeatable: once an object
// has been overwritten and its chunks have been evicted, a read of the listed version fails with
// origin.ErrChanged. However, a bucket with versioning keeps the versions that were replaced or
// deleted, which S3 calls noncurrent. A node reads those for the clients of tagged revisions.
//
//  1. A client sends the ID of the revision that it has opened with each fetch. A warm-up job does
//     the same for the revision that it works on.
//  2. On a miss, readVersion reads the object in the usual way. This nearly always succeeds, and
//     then nothing below happens.
//  3. If the origin reports that the object has changed, requireTagged checks that the revision has
//     a tag or lies inside one that has, in any namespace, and that it lists exactly this key, size
//     and version. The node consults its mirror of the catalogs first, and needs a quorum only if
//     that shows no such tag. Because the request names the revision and not the tag, a tag that is
//     added later helps a job that is already running.
//  4. origin.Origin.FindVersion finds the noncurrent version. In S3, it lists the key's versions
//     and matches the ETag and size.
//  5. The node reads that version and caches the chunk under its usual key. It remembers the
//     version's ID (versionIDs), so the object's other chunks cost one request each.
//
// Suppose that a lifecycle rule of the bucket expires the noncurrent version in the middle of a
// job. The next read with the remembered ID fails with ErrChanged. The node forgets the ID and
// repeats steps 3 and 4, because another version may have the same bytes. If there is none, the
// client gets an error that names the revision and says that the origin did not keep the version.
//
// These rules apply:
//
//   - Only the clients of a tagged revision get noncurrent versions from the origin. For all
//     others, ErrChanged is the signal that their listing is out of date.
//   - The revision must list the requested version. Clients supply the version, so a single tag
//     would otherwise expose the bucket's whole history. A client that already knows an old version
//     and size can still get its attributes, and its bytes while they are cached.
//   - A request with a revision does not accept ErrChanged from a flight that another request
//     started (loader.loadRun), because that request may not have looked for a noncurrent version.
//
// The rejected alternative is to record version IDs in the index. That would save steps 2 to 4, but
// every revision would need a slower kind of listing and another permission, and a revision's ID
// would depend on the bucket's history instead of only on its contents.

const (
	maxVersionIDs     = 1 << 14
	versioningTimeout = 5 * time.Second
	// maxTaggedViews limits the tagged revisions that a node keeps open for a namespace.
	maxTaggedViews = 16
)

// readVersion calls read with obj. If the origin reports that obj has changed, and the given
// revision has a tag and lists obj, readVersion finds the old version that the bucket has kept and
// calls read again with that. The revision may be empty.
func (st *store) readVersion(
	ctx context.Context, obj origin.Object, revision string, read func(origin.Object) error,
) error {
	if revision == "" {
		return read(obj)
	}
	listed := listedVersion{revision, st.scope.Manifest([]byte(obj.Key), obj.Version, obj.Size).ID}
	obj.VersionID, _ = st.versionIDs.Get(listed)
	err := read(obj)
	if errors.Is(err, origin.ErrChanged) {
		// The origin no longer serves the version that the revision lists. If obj.VersionID came
		// from the cache st.versionIDs, the bucket has since deleted that version, so the cache
		// entry is removed. The object's history may hold another version with the same bytes, so
		// search it.
		st.versionIDs.Remove(listed)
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
		st.versionIDs.Add(listed, obj.VersionID)
		st.counts.noncurrentReads.Inc()
	}
	return err
}

// requireTagged checks that an old version of an object may be read: the revision must have a tag,
// and must list exactly obj. If not, it returns the origin's error, changed, with advice added.
// Clients choose obj, so if a tag alone sufficed, they could read any overwritten or deleted object
// in the bucket.
func (st *store) requireTagged(ctx context.Context, revision string, obj origin.Object, changed error) error {
	entry, tagged, err := st.findTagged(ctx, revision, obj.Key)
	switch {
	case errors.Is(err, index.ErrDamaged):
		return rpcerr.New(kvdv1.ErrorDetail_REASON_DAMAGED_INDEX,
			"look up %q in revision %s: %v; try again, or use a newer revision", obj.Key, revision, err)
	case err != nil:
		return err
	case !tagged:
		return fmt.Errorf("%w; the origin no longer has the listed version; "+
			"open the dataset again without a revision, "+
			"or, if the origin keeps old versions, give revision %.64s a tag", changed, revision)
	case !entry.SameObject(index.Entry{Key: obj.Key, Size: obj.Size, Version: obj.Version}):
		return fmt.Errorf("%w; revision %s does not list that version; read the one that it lists", changed, revision)
	}
	return nil
}

// findTagged reports whether a revision has a tag. If so, it also returns the revision's entry for
// a key, or the zero Entry if the key is not listed.
func (st *store) findTagged(ctx context.Context, revision, key string) (_ index.Entry, tagged bool, _ error) {
	url := st.info.GetOrigin() + key
	if view, ok := st.tagged.Get(revision); ok {
		entry, err := view.find(ctx, url, key)
		if !errors.Is(err, index.ErrDamaged) {
			return entry, true, err
		}
		// A later listing may have replaced the damaged index.
	}
	mirrored := func(ctx context.Context, namespace uint32) (catalog.Catalog, error) {
		return st.catalogs.Search(ctx, namespace, func(catalog.Catalog) bool { return true })
	}
	view, tagged, err := st.openTagged(ctx, revision, url, mirrored)
	if !tagged {
		view, tagged, err = st.openTagged(ctx, revision, url, st.catalogs.Read)
	}
	if !tagged {
		return index.Entry{}, false, err
	}
	st.tagged.Add(revision, view)
	entry, err := view.find(ctx, url, key)
	return entry, true, err
}

// openTagged looks for a revision among the tagged ones of all namespaces that contain a URL. It gets
// their catalogs from read.
func (st *store) openTagged(
	ctx context.Context, revision, url string, read func(context.Context, uint32) (catalog.Catalog, error),
) (_ taggedView, found bool, _ error) {
	for _, ns := range catalog.Containing(st.namespaces(), url) {
		c, err := read(ctx, ns.GetId())
		if err != nil {
			return taggedView{}, false, err
		}
		reader := st.catalogs.NewReader(ns)
		if ns.GetId() == st.namespace {
			reader = catalog.NewReader(ns.GetOrigin(), st.openIndex)
		}
		r, err := reader.Find(ctx, c.Tagged(), revision, url)
		if err != nil {
			return taggedView{}, false, err
		}
		if r == nil {
			continue
		}
		return taggedView{base: ns.GetOrigin(), entries: reader.View(r)}, true, nil
	}
	return taggedView{}, false, nil
}

// A taggedView has the entries of a tagged revision, whose keys are relative to the URL base.
type taggedView struct {
	base    string
	entries index.View
}

// find returns the entry of the object at a URL, under the given key, or the zero Entry.
func (v taggedView) find(ctx context.Context, url, key string) (index.Entry, error) {
	relative, ok := strings.CutPrefix(url, v.base)
	if !ok {
		return index.Entry{}, nil
	}
	entries, err := v.entries.Find(ctx, []string{relative})
	if err != nil || entries[0].Key == "" {
		return index.Entry{}, err
	}
	entries[0].Key = key
	return entries[0], nil
}

// noncurrentAttributes returns the metadata of an object version that has been overwritten or
// deleted in the origin. It is empty if the node cannot get that version.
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
	obj, err := s.raw.For(ctx).FindVersion(ctx, obj)
	return obj, s.recordFailure(ctx, err)
}

func (s *meteredOrigin) statVersion(ctx context.Context, obj origin.Object) (origin.Object, error) {
	defer s.counts.pending.begin(s.counts.name)()
	obj, err := s.raw.For(ctx).StatVersion(ctx, obj)
	return obj, s.recordFailure(ctx, err)
}

// A listedVersion is a version of an object as one revision of the dataset lists it.
type listedVersion struct {
	revision string
	value    layout.ValueID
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
	WithHeartbeats(stream, nil, func() { resp.Enabled, err = st.origin.raw.For(ctx).KeepsVersions(ctx, req.GetPrefix()) })
	if err != nil {
		resp.Doubt = ItemError(err).GetMessage()
	}
	return stream.Send(resp)
}
