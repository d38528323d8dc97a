package sdk

import (
	"bytes"
	"maps"
	"slices"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// This file has the operations that package client lacks, because only kvd's front ends need them.

func (c caller) core() *core.Client { return core.Unwrap(c.Client) }

// publicInfo returns what checkWrite needs of a write's result.
func publicInfo(info kvd.Info) client.Info {
	return client.Info{Size: info.Size, Version: info.Version, ETag: info.ETag, Digest: info.Digest}
}

// pickCoreOptions returns one of the ways to state a condition.
func (w *world) pickCoreOptions(c condition) []core.WriteOption {
	if !c.set {
		return nil
	}
	return []core.WriteOption{pick(w, []core.WriteOption{core.IfVersion(c.version), core.IfUnchanged(c.version)})}
}

// writeRange reads a part of a value as the S3 endpoint does. The range may exceed the value.
func (w *world) writeRange() {
	v := w.pickView()
	key := pick(w, keysUnder(v.prefix))
	want := v.expect(key)
	read := w.pickRangeRead(largest(want.values))
	w.logf("%s: WriteRange %d bytes at %d of %s%v", v.name, read.length, read.offset, key, want.values)
	r, err := v.core().Open(w.ctx, []byte(key))
	if err != nil {
		w.check(want, observation{}, err)
		return
	}
	var got bytes.Buffer
	_, err = r.WriteRange(&got, read.offset, read.length)
	offset := min(read.offset, r.Size())
	o := observation{size: r.Size(), version: r.Info().Version, data: got.Bytes(), offset: offset}
	want = w.check(want, o, nil)
	w.check(want, o, err)
	if err == nil {
		require.EqualValues(w.t, min(read.length, r.Size()-offset), got.Len())
	}
	require.NoError(w.t, r.Close())
}

// rewrite writes a value as a mount does, which may mark it as a log, and rewind it to keep a part.
func (w *world) rewrite() {
	sdk := pick(w, w.writers)
	key := pick(w, keys)
	pieces, data := w.pickPieces(maxSize)
	v := w.newValue(data, attributes{})
	v.composed = true
	c := w.pickCondition(key)
	isLog := w.model.hasOrigin() && !w.oneIn(4) // keeps the value dirty
	w.logf("%s: Create %s = %v from %v, AsLog %t %v", sdk.name, key, v, pieces, isLog, c)
	dst, err := sdk.core().Create(w.ctx, []byte(key), append(w.pickCoreOptions(c), core.AsLog(isLog))...)
	require.NoError(w.t, err)
	defer dst.Abort()
	writePieces(w, sdk.core().Open, dst, pieces)

	if w.oneIn(2) && !c.fails && !w.model.spec.Evict {
		offset, length := w.pickRange(len(data))
		v.data = data[offset:][:length]
		w.logf("Rewind, and keep %d bytes at %d", length, offset)
		r, err := dst.Rewind()
		require.NoError(w.t, err)
		_ = dst.CopyRange(r, int64(offset), int64(length)) // Close returns any error
		require.NoError(w.t, r.Close())
	}
	err = dst.Close()
	w.checkWrite(key, v, c, publicInfo(dst.Info()), err)
}

// A blob is the model of a multipart blob.
type blob struct {
	key, id    string
	attributes attributes
	parts      map[int][]byte
}

// multipart writes some parts, and later some more before it ends the blob.
func (w *world) multipart() {
	// Parts cannot be evicted, so several blobs could fill a small namespace for good.
	if spec := w.model.spec; w.blobs > 0 && (spec.StorageQuota > 0 || spec.DirtyLimit > 0) {
		return
	}
	w.blobs++
	sdk := pick(w, w.writers)
	u := &blob{key: pick(w, keys), parts: map[int][]byte{}}
	u.attributes.contentType = pick(w, []string{"", "text/plain"})
	m, err := sdk.core().CreateMultipart(w.ctx, []byte(u.key), core.ContentType(u.attributes.contentType))
	if w.model.spec.Evict {
		w.requireError(err, kvd.ErrInvalid)
		return
	}
	require.NoError(w.t, err)
	u.id = m.ID()
	w.logf("%s: CreateMultipart %s: %s", sdk.name, u.key, u.id)
	w.putPart(u)
	w.putPart(u)
	w.suspend(func() {
		w.putPart(u)
		w.endBlob(u)
		w.blobs--
	})
}

func (w *world) putPart(u *blob) {
	sdk := pick(w, w.writers)
	number := 1 + w.random.IntN(3)
	pieces, data := w.pickPieces(maxSize / 3)
	w.logf("%s: part %d of %s = %v", sdk.name, number, u.id, pieces)
	u.parts[number] = data
	m := sdk.core().Multipart([]byte(u.key), u.id)
	if w.oneIn(2) {
		_, err := m.PutPart(w.ctx, number, data)
		require.NoError(w.t, err)
		return
	}
	dst, err := m.CreatePart(w.ctx, number)
	require.NoError(w.t, err)
	writePieces(w, sdk.core().Open, dst, pieces)
	require.NoError(w.t, dst.Close())
}

func (w *world) endBlob(u *blob) {
	sdk := pick(w, w.writers)
	m := sdk.core().Multipart([]byte(u.key), u.id)
	require.True(w.t, w.isOpen(sdk, u))
	parts, err := m.Parts(w.ctx)
	require.NoError(w.t, err)
	require.Len(w.t, parts, len(u.parts))
	for i, number := range slices.Sorted(maps.Keys(u.parts)) {
		require.Equal(w.t, number, parts[i].Number)
		require.EqualValues(w.t, len(u.parts[number]), parts[i].Size)
	}
	_, err = m.Complete(w.ctx, []kvd.Part{parts[0], {Number: 4}})
	w.requireError(err, kvd.ErrInvalidPart)

	if w.oneIn(5) || !w.complete(m, u, parts) {
		w.logf("%s: Abort %s", sdk.name, u.id)
		require.NoError(w.t, m.Abort(w.ctx))
	}
	_, err = m.Parts(w.ctx)
	w.requireError(err, kvd.ErrNoSuchMultipart)
	require.False(w.t, w.isOpen(sdk, u))
}

// complete stores some of the parts, in any order. It reports whether that has ended the blob.
func (w *world) complete(m *core.Multipart, u *blob, parts []kvd.Part) bool {
	w.random.Shuffle(len(parts), func(i, j int) { parts[i], parts[j] = parts[j], parts[i] })
	parts = parts[:1+w.random.IntN(len(parts))]
	v := w.newValue(nil, u.attributes)
	v.composed = true
	var numbers []int
	for _, p := range parts {
		numbers = append(numbers, p.Number)
		v.data = append(v.data, u.parts[p.Number]...)
	}
	c := w.pickCondition(u.key)
	w.logf("Complete %s with parts %v: %s = %v %v", u.id, numbers, u.key, v, c)
	info, err := m.Complete(w.ctx, parts, w.pickCoreOptions(c)...)
	return w.checkWrite(u.key, v, c, publicInfo(info), err)
}

func (w *world) isOpen(sdk caller, u *blob) bool {
	open, err := sdk.core().ListMultiparts(w.ctx, []byte(u.key))
	require.NoError(w.t, err)
	return slices.ContainsFunc(open, func(m kvd.MultipartInfo) bool { return m.ID == u.id && string(m.Key) == u.key })
}
