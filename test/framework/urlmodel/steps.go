package urlmodel

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

const maxHandles = 6

// There are few names, so that users often choose the same.
var (
	writtenNames = []string{"a", "b", "c"}
	tagNames     = []string{"v1", "v2", "v3"}
)

type step func(context.Context)

// chooseSteps returns each step as often as it should be taken. The weights vary with the seed, because some
// states are reached only if a step is rare.
func (r *run) chooseSteps() []step {
	var steps []step
	add := func(weight int, s step) {
		steps = append(steps, slices.Repeat([]step{s}, weight*(1+r.rand.IntN(4)))...)
	}
	anyone := func(*handle) bool { return true }
	writers := func(h *handle) bool { return h.writable }
	taggers := func(h *handle) bool { return h.inCluster() && h.user.allow(readWrite, h.dir) && !h.isDisplaced() }
	tagReaders := func(h *handle) bool { return h.inCluster() && h.isSettled() }
	readers := func(h *handle) bool { return !h.user.allow(readWrite, h.dir) && !h.isDisplaced() }
	add(1, r.grantProject)
	add(3, r.grantRandom)
	add(1, r.grantDuringWrites)
	add(3, r.revokeRandom)
	add(1, r.nameNamespace)
	add(2, r.dropNamespace)
	add(1, r.by(readers, r.exceedGrant))
	if r.cfg.Inject != nil {
		add(1, r.by(anyone, r.resumeDuringFault))
	}
	if r.cfg.IdleTime > 0 {
		add(1, r.by(func(h *handle) bool { return h.user.tokenFile != "" }, r.lapse))
	}
	add(8, r.open)
	add(2, r.probe)
	add(2, r.openLocal)
	add(3, r.runJob)
	add(8, func(ctx context.Context) { r.changeBucket(ctx, r.pickKey("")) })
	add(2, r.pause)
	add(3, r.by(anyone, r.close))
	add(8, r.by(anyone, r.get))
	add(3, r.by(anyone, r.getAll))
	add(8, r.by(anyone, r.list))
	add(3, r.by((*handle).isSettled, r.readNewRevision))
	add(6, r.by(tagReaders, r.readTag))
	add(2, r.by(tagReaders, r.listTags))
	add(3, r.by((*handle).inCluster, r.flush))
	add(10, r.by(writers, r.write))
	add(5, r.by(writers, r.writeThenRead))
	add(3, r.by(taggers, r.tag))
	add(1, r.by(taggers, r.deleteTag))
	return steps
}

// by returns a step that calls f with a suitable handle, or opens a URL if there is none.
func (r *run) by(suits func(*handle) bool, f func(context.Context, *handle)) step {
	return func(ctx context.Context) {
		suitable := filter(r.handles, suits)
		if len(suitable) == 0 {
			r.open(ctx)
			return
		}
		f(ctx, pick(r, suitable))
	}
}

func (r *run) newHandle(u *user, dir string, writable bool) *handle {
	return &handle{id: r.nextSerial(), user: u, dir: dir, writable: writable, ttl: pick(r, r.cfg.TTLs)}
}

func (r *run) clientConfig(h *handle) core.Config {
	var cfg core.Config
	if h.inCluster() {
		cfg = r.cfg.Operator
		cfg.Endpoints = []string{pick(r, cfg.Endpoints)}
		cfg.Token = h.user.token
		if h.user.tokenFile != "" {
			cfg.Token = ""
			cfg.TokenFile = h.user.tokenFile
		}
	}
	cfg.MaxAge = h.ttl
	cfg.Writable = h.writable
	cfg.Namespace = r.cfg.URL + h.dir
	if r.oneIn(2) {
		cfg.Namespace = strings.TrimSuffix(cfg.Namespace, "/")
	}
	return cfg
}

func (r *run) connect(ctx context.Context, h *handle) (err error) {
	r.logf("%v opens (writable: %t, TTL: %v)", h, h.writable, h.ttl)
	open := r.cfg.OpenLocal
	if h.inCluster() {
		open = r.cfg.Open
	}
	h.opened = time.Now()
	h.Session, err = open(ctx, r.clientConfig(h))
	if err == nil {
		r.handles = append(r.handles, h)
	}
	return err
}

func (r *run) limitHandles(ctx context.Context) {
	if len(r.handles) >= maxHandles {
		r.close(ctx, pick(r, r.handles))
	}
}

func (r *run) openLocal(ctx context.Context) {
	r.limitHandles(ctx)
	r.tryOpen(ctx, localUser, pick(r, dirs), r.oneIn(2))
}

func (r *run) open(ctx context.Context) {
	r.limitHandles(ctx)
	u, granted := r.pickUser()
	if r.oneIn(8) {
		r.tryOpen(ctx, u, pick(r, dirs), r.oneIn(2))
		return
	}
	r.tryOpen(ctx, u, r.pickDir(granted), u.allow(readWrite, granted) && r.oneIn(2))
}

// tryOpen returns nil if the user lacks the right.
func (r *run) tryOpen(ctx context.Context, u *user, dir string, writable bool) *handle {
	h := r.newHandle(u, dir, writable)
	if u == r.root && writable {
		h.nested = filter(r.boundaries(ctx), func(boundary string) bool { return isInside(boundary, dir) })
	}
	err := r.connect(ctx, h)
	if !u.allow(read, dir) || (writable && !u.allow(readWrite, dir)) {
		r.requireFailure(h, err, kvd.ErrDenied)
		return nil
	}
	require.NoError(r.t, err)
	if h.inCluster() {
		r.recordNamespace(ctx, h)
	}
	return h
}

func (r *run) close(_ context.Context, h *handle) {
	r.logf("%v closes", h)
	r.handles = slices.DeleteFunc(r.handles, func(other *handle) bool { return other == h })
	err := h.Close()
	// A mount or a Python client flushes when it is closed, and says so if it cannot.
	mayFail := h.fenced || (h.writable && h.user.revoked)
	if err != nil && mayFail {
		r.requireFailure(h, err, kvd.ErrFenced, kvd.ErrUnauthenticated)
		return
	}
	require.NoError(r.t, err)
}

// probe opens a directory only to read one object, as kvctl get does.
func (r *run) probe(ctx context.Context) {
	u, granted := r.pickUser()
	h := r.tryOpen(ctx, u, r.pickDir(granted), false)
	r.get(ctx, h)
	r.close(ctx, h)
}

// writeThenRead has others look for a change before it can have been uploaded: a new session, and those
// that are open.
func (r *run) writeThenRead(ctx context.Context, writer *handle) {
	key := r.pickKeyToWrite(ctx, writer)
	r.writeKey(ctx, writer, key)
	if r.oneIn(3) {
		r.close(ctx, writer)
	}
	entitled := filter(r.tenants, func(u *user) bool { return u.allow(read, key) })
	u := pick(r, append(entitled, r.root))
	opened := r.tryOpen(ctx, u, r.pickAncestor(u, key), false)
	readers := filter(r.handles, func(h *handle) bool { return h != writer && strings.HasPrefix(key, h.dir) })
	// A reader may wait for the upload, which makes it easy for those after it.
	for _, i := range r.rand.Perm(len(readers)) {
		if r.oneIn(2) {
			r.list(ctx, readers[i])
		} else {
			r.getKey(ctx, readers[i], key)
		}
	}
	r.close(ctx, opened)
}

// runJob resumes and saves in a directory that has probably been written before. The job runs in the
// cluster, with the local cache, or on the plain bucket.
func (r *run) runJob(ctx context.Context) {
	u, granted := r.pickUser()
	dir, _ := path.Split(r.pickKey(granted))
	var h *handle
	switch r.rand.IntN(4) {
	case 0:
		for _, name := range writtenNames {
			r.changeBucket(ctx, dir+name)
		}
	case 1:
		h = r.tryOpen(ctx, localUser, dir, true)
	default:
		h = r.tryOpen(ctx, u, dir, true)
	}
	if h == nil {
		return
	}
	r.list(ctx, h)
	r.getAll(ctx, h)
	r.write(ctx, h)
	r.write(ctx, h)
	r.close(ctx, h)
}

func (r *run) pause(context.Context) { r.sleep(r.cfg.MaxPause >> (3 + r.rand.IntN(9))) }

func (r *run) sleep(d time.Duration) {
	r.logf("%v pass", d)
	time.Sleep(d)
}

// resumeDuringFault looks at a directory again after another program has changed it, while the bucket is
// slow or failing. The fault may last into the following steps.
func (r *run) resumeDuringFault(ctx context.Context, h *handle) {
	r.list(ctx, h)
	r.changeBucket(ctx, r.pickKey(h.dir))
	r.sleep(min(h.ttl, time.Second))
	f := Fault{
		Duration:     pick(r, []time.Duration{2 * time.Second, 6 * time.Second}),
		OnlyListings: r.oneIn(2),
		Latency:      pick(r, []time.Duration{0, 1500 * time.Millisecond}),
	}
	r.logf("the bucket has the fault %+v", f)
	r.cfg.Inject(f)
	pick(r, []func(context.Context, *handle){r.list, r.getAll})(ctx, h)
}

// read returns the version of a key that h sees.
func (r *run) read(ctx context.Context, h *handle, tag, key string) (version, error) {
	r.logf("%v gets /%s %s", h, key, tag)
	value, err := h.Get(ctx, tag, h.relative(key))
	return r.identify(h, value, err)
}

// identify returns the version that a read has returned.
func (r *run) identify(h *handle, value string, err error) (version, error) {
	if errors.Is(err, kvd.ErrNotFound) {
		r.requireFailure(h, err, kvd.ErrNotFound)
		return absent, nil
	}
	if err != nil {
		return absent, err
	}
	require.NotEmpty(r.t, value)
	require.Contains(r.t, r.model.values, value, "nobody has written this value")
	return len(value), nil
}

func (r *run) requireVisible(from viewpoint, key string, got version) {
	r.t.Helper()
	o := r.model.objects[key]
	require.Contains(r.t, o.visibleFrom(from), got, "the version of /%s, which has had %v", key, o)
}

func (r *run) get(ctx context.Context, h *handle) {
	key := r.pickKey(h.dir)
	if r.oneIn(3) {
		key = pick(r, r.model.keys(h.dir))
	}
	r.getKey(ctx, h, key)
}

func (r *run) getKey(ctx context.Context, h *handle, key string) {
	from := h.readsFrom()
	got, err := r.read(ctx, h, "", key)
	require.NoError(r.t, err)
	r.requireVisible(from, key, got)
}

// getAll reads all keys of a directory in one batch.
func (r *run) getAll(ctx context.Context, h *handle) {
	dir, _ := path.Split(r.pickKey(h.dir))
	r.logf("%v gets all of /%s", h, dir)
	var items []kvd.Item
	for _, name := range writtenNames {
		items = append(items, kvd.Item{Key: []byte(h.relative(dir + name))})
	}
	from := h.readsFrom()
	for i, result := range h.SDK().GetMany(ctx, items, nil) {
		got, err := r.identify(h, string(result.Value.Data), result.Err)
		require.NoError(r.t, err)
		r.requireVisible(from, dir+writtenNames[i], got)
	}
}

// inBucket returns the objects in a listing of h by their keys in the bucket.
func inBucket(h *handle, sizes map[string]int) map[string]version {
	objects := map[string]version{}
	for key, size := range sizes {
		objects[h.dir+key] = size
	}
	return objects
}

func (r *run) list(ctx context.Context, h *handle) {
	from := h.listsFrom()
	var sizes map[string]int
	var err error
	if r.oneIn(2) {
		r.logf("%v walks", h)
		sizes, err = h.Walk(ctx)
	} else {
		r.logf("%v lists", h)
		sizes, err = h.List(ctx, "")
	}
	require.NoError(r.t, err)
	r.requireListing(from, h.dir, inBucket(h, sizes))
}

func (r *run) requireListing(from viewpoint, dir string, listed map[string]version) {
	r.t.Helper()
	for _, key := range r.model.keys(dir) {
		r.requireVisible(from, key, listed[key])
	}
	for key := range listed {
		require.NotEmpty(r.t, r.model.objects[key], "nobody has written /%s", key)
	}
}

// readNewRevision opens a dataset that names no revision, and reads an object that may have changed since.
func (r *run) readNewRevision(ctx context.Context, h *handle) {
	r.logf("%v lists a new revision", h)
	from := viewpoint{since: time.Now()}
	view, err := h.SDK().At(ctx, "")
	require.NoError(r.t, err)
	sizes, err := list(ctx, view, core.KeysOnly())
	require.NoError(r.t, err)
	listed := inBucket(h, sizes)
	r.requireListing(from, h.dir, listed)
	if h.inCluster() {
		require.Equal(r.t, r.model.latest(h.dir), listed, "the revision lacks an acknowledged change")
		r.model.flush(h.dir)
	}

	key := r.pickKey(h.dir)
	if r.oneIn(3) {
		r.changeBucket(ctx, key)
	}
	r.logf("%v gets /%s at that revision", h, key)
	value, err := view.Get(ctx, []byte(h.relative(key)))
	got, err := r.identify(h, string(value.Data), err)
	r.requireListed(h, key, listed[key], got, err)
}

// requireListed checks the result of a read at a revision.
func (r *run) requireListed(h *handle, key string, listed, got version, err error) {
	r.t.Helper()
	if err != nil && listed != absent && listed != r.model.objects[key].latest() {
		r.requireFailure(h, err, kvd.ErrChanged)
		return
	}
	require.NoError(r.t, err)
	require.Equal(r.t, listed, got, "the version of /%s", key)
}

// exceedGrant tries to change something with a grant that only permits reading.
func (r *run) exceedGrant(ctx context.Context, h *handle) {
	r.logf("%v tries to put, delete and tag", h)
	r.requireFailure(h, h.Put(ctx, "fixed", "forbidden"), kvd.ErrDenied, kvd.ErrInvalid)
	r.requireFailure(h, h.Delete(ctx, "fixed"), kvd.ErrDenied, kvd.ErrInvalid)
	_, err := h.Tag(ctx, "forbidden")
	r.requireFailure(h, err, kvd.ErrDenied)
}

func (r *run) flush(ctx context.Context, h *handle) {
	r.logf("%v flushes", h)
	err := h.Flush(ctx)
	switch {
	case errors.Is(err, ErrNeverWritten):
		require.False(r.t, r.model.writtenInCluster(h.dir), "%v", err)
	case err != nil && h.isDisplaced():
		r.requireFailure(h, err, kvd.ErrFenced)
		return
	default:
		require.NoError(r.t, err)
	}
	r.model.flush(h.dir)
	for _, key := range r.model.keys(h.dir) {
		want := r.model.values[r.model.objects[key].latest()]
		require.Equal(r.t, want, string(r.cfg.Bucket.Contents(key)), "/%s in the bucket", key)
	}
}

func (r *run) tag(ctx context.Context, h *handle) {
	created := tag{name: pick(r, tagNames), dir: h.dir, origin: h.origin, objects: r.model.latest(h.dir)}
	r.logf("%v tags %s", h, created.name)
	id, err := h.Tag(ctx, created.name)
	r.model.flush(h.dir)
	existing := r.model.tagAt(created.name, h.dir)
	if existing >= 0 && !maps.Equal(r.model.tags[existing].objects, created.objects) {
		r.requireFailure(h, err, kvd.ErrAlreadyExists)
		return
	}
	require.NoError(r.t, err)
	if existing < 0 {
		r.model.tags = append(r.model.tags, created)
	}
	contents := fmt.Sprint(created.objects)
	for other, otherID := range r.ids {
		require.Equal(r.t, other == contents, otherID == id, "%s has the ID %s, and %s has %s", other, otherID, contents, id)
	}
	r.ids[contents] = id
}

func (r *run) deleteTag(ctx context.Context, h *handle) {
	name := pick(r, tagNames)
	r.logf("%v deletes the tag %s", h, name)
	err := h.DeleteTag(ctx, name)
	i := r.model.tagAt(name, h.dir)
	if i < 0 {
		r.requireFailure(h, err, kvd.ErrUnknownRevision)
		return
	}
	require.NoError(r.t, err)
	r.model.tags = slices.Delete(r.model.tags, i, i+1)
}

func (r *run) readTag(ctx context.Context, h *handle) {
	name := pick(r, tagNames)
	if len(r.model.tags) > 0 {
		name = pick(r, r.model.tags).name
	}
	r.logf("%v lists %s", h, name)
	sizes, err := h.List(ctx, name)
	tags := r.model.tagsAround(name, h.dir)
	if len(tags) == 0 {
		r.requireFailure(h, err, kvd.ErrUnknownRevision)
		return
	}
	if len(tags) > 1 {
		r.requireFailure(h, err, kvd.ErrInvalidTag)
		return
	}
	require.NoError(r.t, err)
	tagged := under(tags[0].objects, h.dir)
	require.Equal(r.t, tagged, inBucket(h, sizes))

	key := pick(r, r.model.keys(h.dir))
	got, err := r.read(ctx, h, name, key)
	r.requireListed(h, key, tagged[key], got, err)
}

// listTags expects the tags of h's URL, and none of a URL that is apart from it.
func (r *run) listTags(ctx context.Context, h *handle) {
	r.logf("%v lists the tags", h)
	names, err := h.Tags(ctx)
	require.NoError(r.t, err)
	var allowed []string
	for _, t := range r.model.tags {
		if t.dir == h.dir {
			require.Contains(r.t, names, t.name)
		}
		if objecturl.Overlap(t.dir, h.dir) {
			allowed = append(allowed, t.name)
		}
	}
	require.Subset(r.t, allowed, names)
}
