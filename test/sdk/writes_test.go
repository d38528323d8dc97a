package sdk

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"slices"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A condition is the precondition of a write. The zero condition is none.
type condition struct {
	name    string
	options []core.WriteOption
	fails   bool
}

// pickCondition returns a condition whose outcome the model knows.
func (w *world) pickCondition(key string) condition {
	if !w.model.certain(key) || !w.oneIn(3) {
		return condition{}
	}
	current := w.currentVersion(key)
	wanted := pick(w, []version{noVersion, current, current, w.retired[key]})
	option := pick(w, []func(version) core.WriteOption{core.IfVersion, core.IfUnchanged})
	return condition{
		name:    fmt.Sprintf("if version %v", wanted),
		options: []core.WriteOption{option(wanted)},
		fails:   wanted != current,
	}
}

func (c condition) String() string { return c.name }

// currentVersion returns the version of a key that is certain.
func (w *world) currentVersion(key string) version {
	v := w.model.current(key)
	if v == nil {
		return noVersion
	}
	if v.version == noVersion {
		w.statKey(view{caller: w.reader, model: w.model}, key)
	}
	return v.version
}

// settle makes the values of some keys certain, for an operation that depends on them. It reports
// whether that is possible.
func (w *world) settle(keys ...string) bool {
	for _, key := range keys {
		if !w.model.certain(key) && w.model.hasOrigin() {
			w.reopen()
		}
		if !w.model.certain(key) {
			return false
		}
	}
	return true
}

// pickAttributes returns attributes and the options that set them.
func (w *world) pickAttributes() (a attributes, opts []core.WriteOption) {
	if w.oneIn(3) {
		a.contentType = pick(w, []string{"text/plain", "image/png"})
		a.metadata = map[string]string{"step": fmt.Sprint(len(w.history))}
		opts = append(opts, core.ContentType(a.contentType), core.Metadata(a.metadata))
	}
	if w.oneIn(3) && w.model.hasOrigin() {
		opts = append(opts, core.AsLog(true)) // keeps the value dirty
	}
	if w.oneIn(4) && !w.model.hasOrigin() && !w.model.spec.Immutable {
		a.expires = true
		opts = append(opts, core.TTL(time.Hour))
	}
	return a, opts
}

// checkWrite checks the result of writing v, and updates the model. It reports whether the write took effect.
func (w *world) checkWrite(key string, v *value, c condition, info kvd.Info, err error) bool {
	w.t.Helper()
	old := w.model.current(key)
	taken := w.model.spec.Immutable && old != nil
	repeats := taken && bytes.Equal(old.data, v.data) && old.attributes.equal(v.attributes)
	switch {
	case c.fails, taken && !repeats:
		w.requireConflict(key, err)
		return false
	case repeats && (old.composed || v.composed) && err != nil: // equal contents are recognized by their digests
		w.requireConflict(key, err)
		return false
	case repeats:
		require.NoError(w.t, err)
		require.Equal(w.t, old.version, info.Version)
		return true
	}
	require.NoError(w.t, err)
	require.NotEqual(w.t, noVersion, info.Version)
	written := observeInfo(info)
	written.attributes = nil // writes do not return them
	w.check(expectation{key: key, values: []*value{v}}, written, nil)
	w.record(key, v)
	return true
}

func (w *world) record(key string, v *value) {
	if old := w.model.current(key); old != nil && old.version != noVersion {
		w.retired[key] = old.version
	}
	w.model.write(key, v)
}

func (w *world) requireConflict(key string, err error) {
	w.t.Helper()
	conflict, ok := errors.AsType[*kvd.ConflictError](err)
	require.True(w.t, ok, "%s: got error %v, want a conflict", key, err)
	w.requireError(err, kvd.ErrConflict)
	require.Equal(w.t, w.currentVersion(key), conflict.Current)
}

func (w *world) put() {
	sdk := pick(w, w.writers)
	key := pick(w, keys)
	a, opts := w.pickAttributes()
	v := w.newValue(w.pickData(), a)
	if old := w.model.current(key); old != nil && w.oneIn(4) {
		v.data = old.data
	}
	c := w.pickCondition(key)
	w.logf("%s: Put %s = %v %v", sdk.name, key, v, c)
	written, err := sdk.Put(w.ctx, []byte(key), v.data, append(opts, c.options...)...)
	w.checkWrite(key, v, c, kvd.Info{Size: int64(len(v.data)), Version: written}, err)
}

func (w *world) putMany() {
	sdk := pick(w, w.writers)
	batch := pickSome(w, keys, 4)
	a, opts := w.pickAttributes()
	ifAbsent := w.oneIn(3) && w.settle(batch...) && !w.model.spec.Evict
	if ifAbsent {
		opts = append(opts, core.IfAbsent())
	}
	var values []*value
	var entries []kvd.Entry
	for _, key := range batch {
		v := w.newValue(w.pickData(), a)
		values = append(values, v)
		entries = append(entries, kvd.Entry{Key: []byte(key), Value: v.data})
	}
	w.logf("%s: PutMany %v = %v, IfAbsent %t", sdk.name, batch, values, ifAbsent)
	results := sdk.PutMany(w.ctx, entries, opts...)
	require.Len(w.t, results, len(batch))
	for i, key := range batch {
		c := condition{fails: ifAbsent && w.model.current(key) != nil}
		info := kvd.Info{Size: int64(len(values[i].data)), Version: results[i].Version}
		w.checkWrite(key, values[i], c, info, results[i].Err)
	}
}

// A piece is a part of what a Writer gets: new bytes, or a range of another value.
type piece struct {
	data   []byte
	source string // the other value's key
	offset int
}

func (p piece) String() string {
	if p.source == "" {
		return fmt.Sprintf("%d new bytes", len(p.data))
	}
	return fmt.Sprintf("%d bytes at %d of %s", len(p.data), p.offset, p.source)
}

// pickPieces returns pieces and their concatenation, which has at most limit bytes.
func (w *world) pickPieces(limit int) (pieces []piece, data []byte) {
	for _, source := range pickSome(w, keys, 3) {
		p := piece{data: w.pickData()}
		if v := w.model.current(source); v != nil && w.model.certain(source) && !w.oneIn(3) {
			offset, length := w.pickRange(len(v.data))
			p = piece{data: v.data[offset:][:length], source: source, offset: offset}
		}
		p.data = p.data[:min(len(p.data), limit-len(data))]
		pieces = append(pieces, p)
		data = append(data, p.data...)
	}
	return pieces, data
}

// writePieces ignores the Writer's errors, because Close must return them.
func (w *world) writePieces(sdk caller, dst *core.Writer, pieces []piece) {
	for _, p := range pieces {
		switch {
		case p.source != "":
			r, err := sdk.Open(w.ctx, []byte(p.source))
			require.NoError(w.t, err)
			_ = dst.CopyRange(r, int64(p.offset), int64(len(p.data)))
			require.NoError(w.t, r.Close())
		case w.oneIn(2):
			_, _ = dst.Write(p.data)
		default:
			_, _ = dst.ReadFrom(struct{ io.Reader }{bytes.NewReader(p.data)})
		}
	}
}

// compose writes a value with a Writer, which it may rewind or abort.
func (w *world) compose() {
	sdk := pick(w, w.writers)
	key := pick(w, keys)
	a, opts := w.pickAttributes()
	pieces, data := w.pickPieces(maxSize)
	v := w.newValue(data, a)
	v.composed = true
	c := w.pickCondition(key)
	w.logf("%s: Create %s = %v from %v %v", sdk.name, key, v, pieces, c)
	dst, err := sdk.Create(w.ctx, []byte(key), append(opts, c.options...)...)
	require.NoError(w.t, err)
	defer dst.Abort()
	w.writePieces(sdk, dst, pieces)

	if w.oneIn(4) && !c.fails && !w.model.spec.Evict {
		offset, length := w.pickRange(len(data))
		v.data = data[offset:][:length]
		w.logf("Rewind, and keep %d bytes at %d", length, offset)
		r, err := dst.Rewind()
		require.NoError(w.t, err)
		_ = dst.CopyRange(r, int64(offset), int64(length)) // Close returns any error
		require.NoError(w.t, r.Close())
	}
	if w.oneIn(4) {
		w.getKey(w.currentView(), key)
	}
	if w.oneIn(6) && !c.fails {
		w.logf("Abort")
		dst.Abort()
		w.requireError(dst.Close(), fs.ErrClosed)
		return
	}
	w.logf("Close")
	err = dst.Close()
	w.checkWrite(key, v, c, dst.Info(), err)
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
	m, err := sdk.CreateMultipart(w.ctx, []byte(u.key), core.ContentType(u.attributes.contentType))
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
	m := sdk.Multipart([]byte(u.key), u.id)
	if w.oneIn(2) {
		_, err := m.PutPart(w.ctx, number, data)
		require.NoError(w.t, err)
		return
	}
	dst, err := m.CreatePart(w.ctx, number)
	require.NoError(w.t, err)
	w.writePieces(sdk, dst, pieces)
	require.NoError(w.t, dst.Close())
}

func (w *world) endBlob(u *blob) {
	sdk := pick(w, w.writers)
	m := sdk.Multipart([]byte(u.key), u.id)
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
	info, err := m.Complete(w.ctx, parts, c.options...)
	return w.checkWrite(u.key, v, c, info, err)
}

func (w *world) isOpen(sdk caller, u *blob) bool {
	open, err := sdk.ListMultiparts(w.ctx, []byte(u.key))
	require.NoError(w.t, err)
	return slices.ContainsFunc(open, func(m kvd.MultipartInfo) bool { return m.ID == u.id && string(m.Key) == u.key })
}

func (w *world) copy()   { w.transfer(false) }
func (w *world) rename() { w.transfer(true) }

// transfer copies or renames a key, sometimes onto itself.
func (w *world) transfer(rename bool) {
	sdk := pick(w, w.writers)
	src := pick(w, keys)
	dst := pick(w, keys)
	if !w.settle(src) {
		return
	}
	c := w.pickCondition(dst)
	opts := c.options
	wanted := pick(w, []version{noVersion, noVersion, w.currentVersion(src), w.retired[src]})
	opts = append(opts, core.IfSourceVersion(wanted))

	name := "Copy"
	call := sdk.Copy
	if rename {
		name = "Rename"
		call = sdk.Rename
	}
	from := w.model.current(src)
	w.logf("%s: %s %s = %v if version %v to %s %v", sdk.name, name, src, from, wanted, dst, c)
	info, err := call(w.ctx, []byte(src), []byte(dst), opts...)
	switch {
	case rename && src == dst:
		w.requireError(err, kvd.ErrInvalid)
	case rename && w.model.spec.Immutable:
		w.requireError(err, kvd.ErrInvalid)
	case from == nil:
		w.requireError(err, kvd.ErrNotFound)
	case wanted != noVersion && wanted != from.version:
		w.requireConflict(src, err)
	default:
		v := w.newValue(from.data, from.attributes)
		v.composed = true
		v.expires = from.expires && (rename || src == dst)
		if w.checkWrite(dst, v, c, info, err) && rename {
			w.record(src, nil)
		}
	}
}

func (w *world) append() {
	sdk := pick(w, w.writers)
	key := pick(w, keys)
	if !w.settle(key) {
		return
	}
	old := w.model.current(key)
	v := w.newValue(nil, attributes{})
	v.composed = true
	if old != nil {
		v.data = old.data
		v.attributes = old.attributes
	}
	tail := w.pickData()
	tail = tail[:min(len(tail), maxSize-len(v.data))]
	v.data = slices.Concat(v.data, tail)
	c := w.pickCondition(key)
	w.logf("%s: Append %d bytes to %s: %v %v", sdk.name, len(tail), key, v, c)
	info, err := sdk.Append(w.ctx, []byte(key), tail, c.options...)
	if w.model.spec.Evict || (w.model.spec.Immutable && old != nil && !c.fails) {
		w.requireError(err, kvd.ErrInvalid)
		return
	}
	w.checkWrite(key, v, c, info, err)
}

func (w *world) delete() {
	sdk := pick(w, w.writers)
	key := pick(w, keys)
	var opts []core.WriteOption
	wanted := noVersion
	if w.settle(key) {
		wanted = pick(w, []version{noVersion, w.currentVersion(key), w.retired[key]})
	}
	if wanted != noVersion {
		opts = append(opts, core.IfVersion(wanted))
	}
	w.logf("%s: Delete %s if version %v", sdk.name, key, wanted)
	_, err := sdk.Delete(w.ctx, []byte(key), opts...)
	if wanted != noVersion && wanted != w.currentVersion(key) {
		w.requireConflict(key, err)
		return
	}
	w.checkDelete(key, err)
}

func (w *world) deleteMany() {
	sdk := pick(w, w.writers)
	batch := pickSome(w, keys, 4)
	w.settle(batch...)
	var names [][]byte
	for _, key := range batch {
		names = append(names, []byte(key))
	}
	w.logf("%s: DeleteMany %v", sdk.name, batch)
	results := sdk.DeleteMany(w.ctx, names)
	require.Len(w.t, results, len(batch))
	for i, key := range batch {
		w.checkDelete(key, results[i].Err)
	}
}

func (w *world) checkDelete(key string, err error) {
	w.t.Helper()
	switch want := w.model.expect(key); {
	case !want.mayExist():
		w.requireError(err, kvd.ErrNotFound)
	case w.model.spec.Immutable:
		w.requireConflict(key, err)
		return
	case want.mayBeAbsent():
		w.requireError(err, nil, kvd.ErrNotFound)
	default:
		require.NoError(w.t, err)
	}
	w.record(key, nil)
}

// expire writes a value that expires at once, and so leaves the key absent.
func (w *world) expire() {
	sdk := pick(w, w.writers)
	key := pick(w, keys)
	if w.model.spec.Immutable {
		return
	}
	w.logf("%s: Put %s, and wait until it has expired", sdk.name, key)
	_, err := sdk.Put(w.ctx, []byte(key), w.pickData(), core.TTL(time.Millisecond))
	require.NoError(w.t, err)
	testutil.Eventually(w.t, "the value expires", func() bool {
		_, err := sdk.Stat(w.ctx, []byte(key))
		return errors.Is(err, kvd.ErrNotFound)
	})
	w.record(key, nil)
}

// refusedWrite writes with a token or a view that forbids it. Later reads show that nothing changed.
func (w *world) refusedWrite() {
	sdk := w.reader
	want := kvd.ErrDenied
	if w.model.readOnly() {
		want = kvd.ErrInvalid
	}
	if v := w.pickView(); v.revision != nil {
		sdk = v.caller
		want = kvd.ErrInvalid
	}
	key := pick(w, keys)
	w.logf("%s: Put, Delete and CreateMultipart %s", sdk.name, key)
	_, err := sdk.Put(w.ctx, []byte(key), w.pickData())
	w.requireError(err, want)
	_, err = sdk.Delete(w.ctx, []byte(key))
	w.requireError(err, want)
	_, err = sdk.CreateMultipart(w.ctx, []byte(key))
	w.requireError(err, want)
}
