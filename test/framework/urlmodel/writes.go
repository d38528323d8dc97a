package urlmodel

import (
	"context"
	"errors"
	"path"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// awaitUpload flushes a key that may be dirty, so that changing it in the bucket causes no conflict.
func (r *run) awaitUpload(ctx context.Context, key string) {
	if !r.model.objects[key].dirty() {
		return
	}
	dir, _ := path.Split(key)
	r.flushAsRoot(ctx, dir)
}

func (r *run) flushAsRoot(ctx context.Context, dir string) {
	h := r.tryOpen(ctx, r.root, dir, false)
	r.flush(ctx, h)
	r.close(ctx, h)
}

// changeBucket adds, replaces or deletes an object without kvd.
func (r *run) changeBucket(ctx context.Context, key string) {
	r.awaitUpload(ctx, key)
	v := absent
	if r.model.objects[key].latest() != absent && r.oneIn(3) {
		r.logf("another program deletes /%s", key)
		r.cfg.Bucket.Delete(key)
	} else {
		v = r.model.newVersion(absent)
		r.logf("another program puts version %d of /%s", v, key)
		r.cfg.Bucket.Put(key, []byte(r.model.values[v]))
	}
	r.model.store(key, v)
	r.written = append(r.written, key)
}

func (r *run) write(ctx context.Context, h *handle) { r.writeKey(ctx, h, r.pickKeyToWrite(ctx, h)) }

// writeKey changes a key in some way. Every way must act on the key's latest version, whoever wrote that.
func (r *run) writeKey(ctx context.Context, h *handle, key string) {
	ways := []func(context.Context, *handle, string){r.put, r.put, r.delete, r.create, r.swap, r.append, r.rename}
	if r.mayRefuseChange(ctx, h, key) {
		r.putAcrossBoundary(ctx, h, key)
		return
	}
	pick(r, ways)(ctx, h, key)
}

func (r *run) pickKeyToWrite(ctx context.Context, h *handle) string {
	key := r.pickKey(h.dir)
	if !h.inCluster() {
		r.awaitUpload(ctx, key)
	}
	return key
}

// record tells the model of a change that was acknowledged to h.
func (r *run) record(h *handle, key string, v version) {
	if h.inCluster() {
		r.model.write(key, v)
	} else {
		r.model.store(key, v)
	}
	r.written = append(r.written, key)
}

func (r *run) put(ctx context.Context, h *handle, key string) {
	v := r.model.newVersion(absent)
	r.logf("%v puts version %d of /%s", h, v, key)
	require.NoError(r.t, h.Put(ctx, h.relative(key), r.model.values[v]))
	r.record(h, key, v)
}

func (r *run) delete(ctx context.Context, h *handle, key string) {
	r.logf("%v deletes /%s", h, key)
	if r.model.objects[key].latest() == absent {
		_, err := h.SDK().Delete(ctx, []byte(h.relative(key)))
		r.requireFailure(h, err, kvd.ErrNotFound)
		return
	}
	require.NoError(r.t, h.Delete(ctx, h.relative(key)))
	r.record(h, key, absent)
}

func (r *run) create(ctx context.Context, h *handle, key string) {
	v := r.model.newVersion(absent)
	r.logf("%v puts version %d of /%s if that is absent", h, v, key)
	_, err := h.SDK().Put(ctx, []byte(h.relative(key)), []byte(r.model.values[v]), core.IfAbsent())
	if r.model.objects[key].latest() != absent {
		r.requireFailure(h, err, kvd.ErrConflict)
		return
	}
	require.NoError(r.t, err)
	r.record(h, key, v)
}

// swap replaces the version that it has just seen, unless another program is faster.
func (r *run) swap(ctx context.Context, h *handle, key string) {
	r.logf("%v describes /%s", h, key)
	name := []byte(h.relative(key))
	seen, err := h.SDK().Stat(ctx, name)
	if !errors.Is(err, kvd.ErrNotFound) {
		require.NoError(r.t, err)
	}
	require.EqualValues(r.t, r.model.objects[key].latest(), seen.Size, "the version of /%s", key)
	overtaken := r.oneIn(3)
	if overtaken {
		r.changeBucket(ctx, key)
	}
	v := r.model.newVersion(absent)
	r.logf("%v puts version %d of /%s if that is as described", h, v, key)
	_, err = h.SDK().Put(ctx, name, []byte(r.model.values[v]), core.IfVersion(seen.Version))
	if overtaken {
		r.requireFailure(h, err, kvd.ErrConflict)
		return
	}
	require.NoError(r.t, err)
	r.record(h, key, v)
}

func (r *run) append(ctx context.Context, h *handle, key string) {
	base := r.model.objects[key].latest()
	v := r.model.newVersion(base)
	r.logf("%v appends to version %d of /%s, which gives %d", h, base, key, v)
	info, err := h.SDK().Append(ctx, []byte(h.relative(key)), []byte(r.model.values[v][base:]))
	require.NoError(r.t, err)
	require.EqualValues(r.t, v, info.Size, "the version of /%s", key)
	r.record(h, key, v)
}

func (r *run) rename(ctx context.Context, h *handle, src string) {
	dst := r.pickKeyToWrite(ctx, h)
	if r.mayRefuseChange(ctx, h, dst) {
		return
	}
	v := r.model.objects[src].latest()
	// Origins differ in whether a value that returns to a key is the same version as before.
	if dst == src || (v != absent && r.model.objects[dst].hasHad(v)) {
		return
	}
	r.logf("%v renames version %d of /%s to /%s", h, v, src, dst)
	_, err := h.SDK().Rename(ctx, []byte(h.relative(src)), []byte(h.relative(dst)))
	if v == absent {
		r.requireFailure(h, err, kvd.ErrNotFound)
		return
	}
	require.NoError(r.t, err)
	r.record(h, dst, v)
	r.record(h, src, absent)
}
