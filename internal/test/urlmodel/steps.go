package urlmodel

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/objecturl"
)

const maxHandles = 6

// There are few names, so that users often choose the same.
var (
	writtenNames = []string{"a", "b"}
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
	taggers := func(h *handle) bool { return h.user.mayWrite }
	readers := func(h *handle) bool { return !h.user.mayWrite }
	if r.hasTenants {
		add(3, r.grant)
		add(1, r.revoke)
		add(1, r.by(readers, r.exceedGrant))
	}
	add(8, r.open)
	add(2, r.probe)
	add(1, r.addForeign)
	add(2, r.pause)
	add(3, r.by(anyone, r.close))
	add(8, r.by(anyone, r.get))
	add(8, r.by(anyone, r.list))
	add(6, r.by(anyone, r.readTag))
	add(2, r.by(anyone, r.listTags))
	add(3, r.by(anyone, func(ctx context.Context, h *handle) { r.tryFlush(ctx, h) }))
	add(8, r.by(writers, r.write))
	add(2, r.by(taggers, r.refresh))
	add(3, r.by(taggers, r.tag))
	add(1, r.by(taggers, r.deleteTag))
	return steps
}

// by returns a step that calls f with a suitable handle, or opens a URL if there is none.
func (r *run) by(suits func(*handle) bool, f func(context.Context, *handle)) step {
	return func(ctx context.Context) {
		suitable := slices.DeleteFunc(slices.Clone(r.handles), func(h *handle) bool { return !suits(h) })
		if len(suitable) == 0 {
			r.open(ctx)
			return
		}
		f(ctx, pick(r, suitable))
	}
}

func (r *run) grant(ctx context.Context) {
	u := &user{name: fmt.Sprint("user", r.nextSerial()), dir: pick(r, dirs), mayWrite: !r.oneIn(4)}
	if r.oneIn(2) {
		u.dir = pick(r, []string{dirs[1], pick(r, r.users).dir})
	}
	r.logf("%s is granted /%s (write: %t)", u.name, u.dir, u.mayWrite)
	grant := admin.Grant{Namespace: r.cfg.URL + u.dir, Read: true, Write: u.mayWrite}
	token, info, err := r.admin.CreateToken(ctx, admin.TokenSpec{Name: u.name, Grants: []admin.Grant{grant}})
	require.NoError(r.t, err)
	u.token, u.tokenID = token, info.ID
	r.users = append(r.users, u)
	r.granted[u.dir] = true
}

// revoke removes a user, whose changes and tags remain.
func (r *run) revoke(ctx context.Context) {
	u := pick(r, r.users)
	if u == r.users[0] {
		return
	}
	for _, h := range slices.Clone(r.handles) {
		if h.user == u {
			r.close(ctx, h)
		}
	}
	r.logf("%s is revoked", u.name)
	require.NoError(r.t, r.admin.RevokeToken(ctx, u.tokenID))
	r.users = slices.DeleteFunc(r.users, func(other *user) bool { return other == u })
	h := &handle{user: u, dir: u.dir}
	r.requireFailure(h, r.connect(ctx, h), client.ErrUnauthenticated)
}

func (r *run) connect(ctx context.Context, h *handle) (err error) {
	cfg := r.cfg.Operator
	cfg.Endpoints = []string{pick(r, cfg.Endpoints)}
	cfg.Token = h.user.token
	cfg.Writable = h.writable
	cfg.Namespace = r.cfg.URL + h.dir
	if r.oneIn(2) {
		cfg.Namespace = strings.TrimSuffix(cfg.Namespace, "/")
	}
	h.Session, err = r.cfg.Open(ctx, cfg)
	if err == nil {
		r.handles = append(r.handles, h)
	}
	return err
}

func (r *run) open(ctx context.Context) {
	if len(r.handles) >= maxHandles {
		r.close(ctx, pick(r, r.handles))
	}
	u := pick(r, r.users)
	if r.oneIn(8) {
		r.tryOpen(ctx, u, pick(r, dirs), r.oneIn(2))
		return
	}
	r.tryOpen(ctx, u, r.pickDir(u.dir), u.mayWrite && r.oneIn(2))
}

// tryOpen returns nil if the user is refused with good reason.
func (r *run) tryOpen(ctx context.Context, u *user, dir string, writable bool) *handle {
	h := &handle{id: r.nextSerial(), user: u, dir: dir, writable: writable}
	h.team = r.cfg.URL + u.dir
	if u == r.users[0] && r.hasTenants {
		h.team = h.String()
	}
	r.logf("%v opens (writable: %t)", h, writable)
	err := r.connect(ctx, h)
	switch {
	case !strings.HasPrefix(dir, u.dir), writable && !u.mayWrite:
		r.requireFailure(h, err, client.ErrDenied)
		return nil
	case err != nil && writable && r.writtenByOthers(h):
		r.requireFailure(h, err, client.ErrDenied)
		return nil
	}
	require.NoError(r.t, err)
	return h
}

// writtenByOthers reports whether another team has writers or changes that overlap h.
func (r *run) writtenByOthers(h *handle) bool {
	return r.model.changedByOthers(h.team, h.dir) || slices.ContainsFunc(r.handles, func(other *handle) bool {
		return other.writable && other.team != h.team && objecturl.Overlap(other.dir, h.dir)
	})
}

func (r *run) close(_ context.Context, h *handle) {
	r.logf("%v closes", h)
	r.handles = slices.DeleteFunc(r.handles, func(other *handle) bool { return other == h })
	require.NoError(r.t, h.Close())
}

// probe opens a directory only to read one object, as kvctl get does.
func (r *run) probe(ctx context.Context) {
	u := pick(r, r.users)
	h := r.tryOpen(ctx, u, r.pickDir(u.dir), false)
	r.get(ctx, h)
	r.close(ctx, h)
}

func (r *run) addForeign(context.Context) {
	v := r.model.newVersion()
	key := fmt.Sprint(pick(r, dirs), "foreign", v)
	r.logf("another program adds /%s", key)
	require.NoError(r.t, r.cfg.Bucket.Add(key, []byte(valueOf(v))))
	o := r.model.object(key)
	o.versions = append(o.versions, v)
	o.foreign = true
}

func (r *run) pause(context.Context) {
	d := r.cfg.MaxPause >> r.rand.IntN(12)
	r.logf("%v pass", d)
	time.Sleep(d)
}

// read returns the version of a key that h sees.
func (r *run) read(ctx context.Context, h *handle, tag, key string) (version, error) {
	r.logf("%v gets /%s %s", h, key, tag)
	value, err := h.Get(ctx, tag, strings.TrimPrefix(key, h.dir))
	if errors.Is(err, client.ErrNotFound) {
		r.requireFailure(h, err, client.ErrNotFound)
		return absent, nil
	}
	if err != nil {
		return absent, err
	}
	require.NotEmpty(r.t, value)
	require.Equal(r.t, valueOf(len(value)), value)
	return len(value), nil
}

func (r *run) get(ctx context.Context, h *handle) {
	key := pick(r, r.model.keys(h.dir))
	if r.oneIn(2) {
		key = r.pickDir(h.dir) + pick(r, writtenNames)
	}
	got, err := r.read(ctx, h, "", key)
	require.NoError(r.t, err)
	require.Contains(r.t, r.model.object(key).visibleTo(h.team), got, "the version of /%s", key)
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
	listed := inBucket(h, sizes)
	for _, key := range r.model.keys(h.dir) {
		require.Contains(r.t, r.model.object(key).visibleTo(h.team), listed[key], "the version of /%s", key)
		delete(listed, key)
	}
	require.Empty(r.t, listed, "nobody has written these objects")
}

func (r *run) write(ctx context.Context, h *handle) {
	key := r.pickDir(h.dir) + pick(r, writtenNames)
	relative := strings.TrimPrefix(key, h.dir)
	v := absent
	if r.model.object(key).latest() != absent && r.oneIn(3) {
		r.logf("%v deletes /%s", h, key)
		require.NoError(r.t, h.Delete(ctx, relative))
	} else {
		v = r.model.newVersion()
		r.logf("%v puts version %d of /%s", h, v, key)
		require.NoError(r.t, h.Put(ctx, relative, valueOf(v)))
	}
	r.model.write(change{team: h.team, dir: h.dir, key: key}, v)
}

// exceedGrant tries to change something with a grant that only permits reading.
func (r *run) exceedGrant(ctx context.Context, h *handle) {
	r.logf("%v tries to put, delete and tag", h)
	r.requireFailure(h, h.Put(ctx, "fixed", "forbidden"), client.ErrDenied, client.ErrInvalid)
	r.requireFailure(h, h.Delete(ctx, "fixed"), client.ErrDenied, client.ErrInvalid)
	_, err := h.Tag(ctx, "forbidden")
	r.requireFailure(h, err, client.ErrDenied)
}

// tryFlush returns false if the flush fails with good reason.
func (r *run) tryFlush(ctx context.Context, h *handle) bool {
	r.logf("%v flushes", h)
	err := h.Flush(ctx)
	if err != nil && h.user != r.users[0] && r.writtenByOthers(h) {
		r.requireFailure(h, err, client.ErrDenied)
		return false
	}
	require.NoError(r.t, err)
	r.model.flush(h.dir)
	for _, key := range r.model.keys(h.dir) {
		want := valueOf(r.model.object(key).latest())
		require.Equal(r.t, want, string(r.cfg.Bucket.Contents(key)), "/%s in the bucket", key)
	}
	return true
}

func (r *run) refresh(ctx context.Context, h *handle) {
	r.logf("%v refreshes", h)
	require.NoError(r.t, h.Refresh(ctx))
	r.model.refresh(h.team, h.dir)
}

// tag first flushes and refreshes, so that the model knows what the revision has.
func (r *run) tag(ctx context.Context, h *handle) {
	if !r.tryFlush(ctx, h) {
		return
	}
	r.refresh(ctx, h)
	created := tag{name: pick(r, tagNames), dir: h.dir, objects: r.model.latest(h.dir)}
	r.logf("%v tags %s", h, created.name)
	id, err := h.Tag(ctx, created.name)
	existing := r.model.tagAt(created.name, h.dir)
	if existing >= 0 && !maps.Equal(r.model.tags[existing].objects, created.objects) {
		r.requireFailure(h, err, client.ErrAlreadyExists)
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
		r.requireFailure(h, err, client.ErrUnknownRevision)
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
		r.requireFailure(h, err, client.ErrUnknownRevision)
		return
	}
	if len(tags) > 1 {
		r.requireFailure(h, err, client.ErrInvalidTag)
		return
	}
	require.NoError(r.t, err)
	tagged := under(tags[0].objects, h.dir)
	require.Equal(r.t, tagged, inBucket(h, sizes))

	key := pick(r, r.model.keys(h.dir))
	got, err := r.read(ctx, h, name, key)
	if err != nil && tagged[key] != absent && tagged[key] != r.model.object(key).latest() {
		r.requireFailure(h, err, client.ErrChanged)
		return
	}
	require.NoError(r.t, err)
	require.Equal(r.t, tagged[key], got, "the version of /%s", key)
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
