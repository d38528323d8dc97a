package urlmodel

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// A boundary is the directory of a grant, or the origin of a namespace other than the bucket's
// default one. The model checks these rules:
//
//  1. No boundary lies inside another.
//  2. A URL is served by its boundary's namespace, or else by the default one, whoever opens it.
//  3. A new boundary is refused if it overlaps a writer of the default namespace.
//  4. A session above a boundary cannot write inside it. If the boundary ends, the session may
//     still refuse, because it learns of boundaries only when it opens.
//  5. A session is displaced if its namespace is dropped, or a new boundary contains its URL. It
//     goes on reading, but cannot write.
//
// If the cluster breaks one of the first four, the test fails but the run goes on, to show what that
// does to the data.

// moveTime is how long a displaced session may keep its previous namespace, and so its previous tags.
const moveTime = 2 * time.Second

// isInside reports whether a key or directory lies strictly inside dir.
func isInside(name, dir string) bool { return name != dir && strings.HasPrefix(name, dir) }

// nests reports whether dir lies inside one of the others, or one of those inside dir.
func nests(dir string, others []string) bool {
	return slices.ContainsFunc(others, func(other string) bool { return isInside(dir, other) || isInside(other, dir) })
}

func anyNested(dirs []string) bool {
	return slices.ContainsFunc(dirs, func(dir string) bool { return nests(dir, dirs) })
}

// namespaces returns the bucket's namespaces by the directory of their origin. It asks the cluster,
// because the model does not predict when an idle one is collected.
func (r *run) namespaces(ctx context.Context) map[string]admin.Namespace {
	all, err := r.admin.Namespaces(ctx)
	require.NoError(r.t, err)
	byDir := map[string]admin.Namespace{}
	for _, ns := range all {
		if dir, ok := strings.CutPrefix(ns.Origin, r.cfg.URL); ok {
			require.True(r.t, dir == "" || r.requested[dir], "opening %s has used up a namespace", ns.Origin)
			byDir[dir] = ns
		}
	}
	return byDir
}

// boundaries returns the current boundaries in order.
func (r *run) boundaries(ctx context.Context) []string {
	var all []string
	for _, u := range r.tenants {
		all = append(all, u.dirs()...)
	}
	for dir := range r.namespaces(ctx) {
		if dir != "" || r.named[dir] {
			all = append(all, dir)
		}
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// originOf returns the origin of the namespace that should serve a key or directory.
func (r *run) originOf(ctx context.Context, name string) string {
	for _, dir := range slices.Backward(r.boundaries(ctx)) {
		if strings.HasPrefix(name, dir) {
			return dir
		}
	}
	return ""
}

// recordNamespace notes which namespace a new session has opened, and checks rule 2.
func (r *run) recordNamespace(ctx context.Context, h *handle) {
	ns, err := r.admin.Namespace(ctx, h.SDK().Namespace())
	require.NoError(r.t, err)
	h.namespace = ns.ID
	h.origin = strings.TrimPrefix(ns.Origin, r.cfg.URL)
	assert.Equal(r.t, r.originOf(ctx, h.dir), h.origin, "the origin of the namespace of %v", h)
}

// crossesBoundary reports whether a key lies in a boundary beneath h. By rule 1, only root can be above one.
func (r *run) crossesBoundary(ctx context.Context, h *handle, key string) bool {
	return h.user == r.root && isInside(r.originOf(ctx, key), h.origin)
}

// mayRefuseChange reports whether rule 4 may keep h from changing a key.
func (r *run) mayRefuseChange(ctx context.Context, h *handle, key string) bool {
	wasNested := slices.ContainsFunc(h.nested, func(dir string) bool { return isInside(key, dir) })
	return wasNested || r.crossesBoundary(ctx, h, key)
}

// putAcrossBoundary checks rule 4.
func (r *run) putAcrossBoundary(ctx context.Context, h *handle, key string) {
	v := r.model.newVersion(absent)
	r.logf("%v tries to put version %d of /%s", h, v, key)
	if err := h.Put(ctx, h.relative(key), r.model.values[v]); err != nil {
		r.requireFailure(h, err, kvd.ErrDenied)
		return
	}
	// The boundary may have ended.
	assert.False(r.t, r.crossesBoundary(ctx, h, key), "%v has written /%s across a boundary", h, key)
	r.record(h, key, v)
}

// blockingWriters returns the writers that may prevent boundaries at dirs by rule 3. That includes
// fenced ones, because a mount opens its URL for writing again.
func (r *run) blockingWriters(dirs, existing []string) []*handle {
	added := filter(dirs, func(dir string) bool { return dir != "" && !slices.Contains(existing, dir) })
	overlaps := func(used string) bool {
		return slices.ContainsFunc(added, func(dir string) bool { return objecturl.Overlap(dir, used) })
	}
	return filter(r.handles, func(h *handle) bool {
		isWriter := h.writable || h.fenced
		return h.inCluster() && isWriter && h.mayUse("") && overlaps(h.dir)
	})
}

func (r *run) isBlocked(dirs, existing []string) bool {
	return len(r.blockingWriters(dirs, existing)) > 0
}

// tryBoundaries sends a request for boundaries at dirs, and checks rules 1 and 3. It returns false if the
// request is refused with good reason.
//
// A collection can remove a boundary during the request, so each check takes the boundaries from
// before or after it, whichever permits the result.
func (r *run) tryBoundaries(ctx context.Context, dirs []string, request func() error) bool {
	for _, dir := range dirs {
		r.requested[dir] = true
	}
	before := r.boundaries(ctx)
	err := request()
	after := r.boundaries(ctx)
	switch {
	case errors.Is(err, kvd.ErrInvalid):
		require.True(r.t, anyNested(slices.Concat(dirs, before)), "%q fit beside %q: %v", dirs, before, err)
	case errors.Is(err, kvd.ErrConflict):
		require.True(r.t, r.isBlocked(dirs, after), "no writer overlaps %q: %v", dirs, err)
	default:
		require.NoError(r.t, err)
		assert.False(r.t, anyNested(slices.Concat(dirs, after)), "%q were accepted beside %q", dirs, after)
		for _, h := range r.blockingWriters(dirs, before) {
			assert.True(r.t, h.fenced, "%q were accepted over the writer %v", dirs, h)
		}
		r.displaceReaders(dirs)
		return true
	}
	r.logf("    %v", err)
	return false
}

// makeRoom removes whatever prevents boundaries at dirs, as the errors advise.
func (r *run) makeRoom(ctx context.Context, dirs []string) {
	for _, u := range slices.Clone(r.tenants) {
		if anyNested(slices.Concat(dirs, u.dirs())) {
			r.revoke(ctx, u)
		}
	}
	for _, dir := range r.boundaries(ctx) {
		if nests(dir, dirs) {
			r.flushAsRoot(ctx, dir)
			r.tryDrop(ctx, dir)
		}
	}
	for _, h := range r.blockingWriters(dirs, nil) {
		r.close(ctx, h)
	}
}

// nameNamespace gives a name to the namespace of a directory, which may not exist yet.
func (r *run) nameNamespace(ctx context.Context) {
	dir := r.pickBoundary(ctx)
	if r.named[dir] {
		return
	}
	spec := admin.NamespaceSpec{Name: fmt.Sprint("named", r.nextSerial()), Origin: r.cfg.URL + dir}
	r.logf("/%s gets the name %s", dir, spec.Name)
	r.named[dir] = r.tryBoundaries(ctx, []string{dir}, func() error {
		_, err := r.admin.CreateNamespace(ctx, spec)
		return err
	})
}

// pickBoundary returns a directory for a grant or a name. It prefers those that rule 1 permits.
func (r *run) pickBoundary(ctx context.Context) string {
	existing := r.boundaries(ctx)
	permitted := filter(dirs, func(dir string) bool { return !nests(dir, existing) })
	if len(permitted) == 0 || r.oneIn(3) {
		return pick(r, dirs)
	}
	return pick(r, permitted)
}

func (r *run) dropNamespace(ctx context.Context) {
	if origins := slices.Sorted(maps.Keys(r.namespaces(ctx))); len(origins) > 0 {
		r.tryDrop(ctx, pick(r, origins))
	}
}

// tryDrop drops the namespace whose origin is dir, unless it has dirty changes.
func (r *run) tryDrop(ctx context.Context, dir string) {
	r.logf("the namespace of /%s is dropped", dir)
	err := r.admin.DropNamespace(ctx, r.cfg.URL+dir)
	isDirty := errors.Is(err, kvd.ErrConflict) && r.model.dirty(dir)
	isCollected := errors.Is(err, kvd.ErrUnknownNamespace) && r.cfg.IdleTime > 0
	if isDirty || isCollected {
		r.logf("    %v", err)
		return
	}
	require.NoError(r.t, err)
	delete(r.named, dir)
	r.model.tags = filter(r.model.tags, func(t tag) bool { return t.origin != dir })
	for _, h := range r.handles {
		if h.inCluster() && h.mayUse(dir) {
			r.displace(ctx, h)
		}
	}
}

// displaceReaders applies rule 5 to boundaries that may be new. By rule 3, those have no writers.
func (r *run) displaceReaders(dirs []string) {
	for _, h := range r.handles {
		for _, dir := range dirs {
			mayMove := strings.HasPrefix(h.dir, dir) && (h.origin != dir || h.isDisplaced())
			if h.user == r.root && !h.writable && mayMove {
				h.displaced = time.Now()
			}
		}
	}
}

// displace applies rule 5 to a session whose namespace is gone.
func (r *run) displace(ctx context.Context, h *handle) {
	r.logf("%v is displaced", h)
	if h.writable {
		_, err := h.SDK().Put(ctx, []byte("fixed"), []byte("fenced"))
		r.requireFailure(h, err, kvd.ErrFenced)
		h.fenced = true
	}
	h.displaced = time.Now()
	h.writable = false
}
