package sdk

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A condition is the precondition of a write. The zero condition is none.
type condition struct {
	set     bool
	version version
	fails   bool
}

// pickCondition returns a condition whose outcome the model knows.
func (w *world) pickCondition(key string) condition {
	if !w.model.certain(key) || !w.oneIn(3) {
		return condition{}
	}
	current := w.currentVersion(key)
	wanted := pick(w, []version{noVersion, current, current, w.retired[key]})
	return condition{set: true, version: wanted, fails: wanted != current}
}

func (c condition) options() []client.WriteOption {
	if !c.set {
		return nil
	}
	return []client.WriteOption{client.IfVersion(c.version)}
}

func (c condition) String() string {
	if !c.set {
		return ""
	}
	return fmt.Sprintf("if version %v", c.version)
}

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
func (w *world) pickAttributes() (a attributes, opts []client.WriteOption) {
	if w.oneIn(3) {
		a.contentType = pick(w, []string{"text/plain", "image/png"})
		a.metadata = map[string]string{"step": fmt.Sprint(len(w.history))}
		opts = append(opts, client.ContentType(a.contentType), client.Metadata(a.metadata))
	}
	if w.oneIn(4) && !w.model.hasOrigin() && !w.model.spec.Immutable {
		a.expires = true
		opts = append(opts, client.TTL(time.Hour))
	}
	return a, opts
}

// checkWrite checks the result of writing v, and updates the model. It reports whether the write took effect.
func (w *world) checkWrite(key string, v *value, c condition, info client.Info, err error) bool {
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
	found, ok := client.ConflictVersion(err)
	require.True(w.t, ok, "%s: got error %v, want a conflict", key, err)
	w.requireError(err, client.ErrConflict)
	require.Equal(w.t, w.currentVersion(key), found)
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
	written, err := sdk.Put(w.ctx, []byte(key), v.data, append(opts, c.options()...)...)
	w.checkWrite(key, v, c, client.Info{Size: int64(len(v.data)), Version: written}, err)
}

func (w *world) putMany() {
	sdk := pick(w, w.writers)
	batch := pickSome(w, keys, 4)
	a, opts := w.pickAttributes()
	ifAbsent := w.oneIn(3) && w.settle(batch...) && !w.model.spec.Evict
	if ifAbsent {
		opts = append(opts, client.IfAbsent())
	}
	var values []*value
	var items []client.Item
	for _, key := range batch {
		v := w.newValue(w.pickData(), a)
		values = append(values, v)
		items = append(items, client.Item{Key: []byte(key), Value: v.data})
	}
	w.logf("%s: PutMany %v = %v, IfAbsent %t", sdk.name, batch, values, ifAbsent)
	results := sdk.PutMany(w.ctx, items, opts...)
	require.Len(w.t, results, len(batch))
	for i, key := range batch {
		c := condition{fails: ifAbsent && w.model.current(key) != nil}
		info := client.Info{Size: int64(len(values[i].data)), Version: results[i].Version}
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

// A pieceWriter is a Writer of package client or core, and R is that package's Reader.
type pieceWriter[R any] interface {
	io.Writer
	io.ReaderFrom
	CopyRange(r R, offset, length int64) error
}

// writePieces ignores the Writer's errors, because Close must return them.
func writePieces[R io.Closer, Option any](
	w *world, open func(context.Context, []byte, ...Option) (R, error), dst pieceWriter[R], pieces []piece,
) {
	for _, p := range pieces {
		switch {
		case p.source != "":
			r, err := open(w.ctx, []byte(p.source))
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

// compose writes a value with a Writer, which it may abort.
func (w *world) compose() {
	sdk := pick(w, w.writers)
	key := pick(w, keys)
	a, opts := w.pickAttributes()
	pieces, data := w.pickPieces(maxSize)
	v := w.newValue(data, a)
	v.composed = true
	c := w.pickCondition(key)
	w.logf("%s: Create %s = %v from %v %v", sdk.name, key, v, pieces, c)
	dst, err := sdk.Create(w.ctx, []byte(key), append(opts, c.options()...)...)
	require.NoError(w.t, err)
	defer dst.Abort()
	writePieces(w, sdk.Open, dst, pieces)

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
	opts := c.options()
	wanted := pick(w, []version{noVersion, noVersion, w.currentVersion(src), w.retired[src]})
	opts = append(opts, client.IfSourceVersion(wanted))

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
		w.requireError(err, client.ErrInvalid)
	case rename && w.model.spec.Immutable:
		w.requireError(err, client.ErrInvalid)
	case from == nil:
		w.requireError(err, client.ErrNotFound)
	case wanted != noVersion && wanted != from.version:
		w.requireConflict(src, err)
	default:
		v := w.newValue(from.data, from.attributes)
		v.composed = true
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
		v.metadata = nil
	}
	tail := w.pickData()
	tail = tail[:min(len(tail), maxSize-len(v.data))]
	v.data = slices.Concat(v.data, tail)
	c := w.pickCondition(key)
	w.logf("%s: Append %d bytes to %s: %v %v", sdk.name, len(tail), key, v, c)
	info, err := sdk.Append(w.ctx, []byte(key), tail, c.options()...)
	if w.model.spec.Evict || (w.model.spec.Immutable && old != nil && !c.fails) {
		w.requireError(err, client.ErrInvalid)
		return
	}
	w.checkWrite(key, v, c, info, err)
}

func (w *world) delete() {
	sdk := pick(w, w.writers)
	key := pick(w, keys)
	var opts []client.WriteOption
	wanted := noVersion
	if w.settle(key) {
		wanted = pick(w, []version{noVersion, w.currentVersion(key), w.retired[key]})
	}
	if wanted != noVersion {
		opts = append(opts, client.IfVersion(wanted))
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
		w.requireError(err, client.ErrNotFound)
	case w.model.spec.Immutable:
		w.requireConflict(key, err)
		return
	case want.mayBeAbsent():
		w.requireError(err, nil, client.ErrNotFound)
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
	_, err := sdk.Put(w.ctx, []byte(key), w.pickData(), client.TTL(time.Millisecond))
	require.NoError(w.t, err)
	testutil.Eventually(w.t, "the value expires", func() bool {
		_, err := sdk.Stat(w.ctx, []byte(key))
		return errors.Is(err, client.ErrNotFound)
	})
	w.record(key, nil)
}

// refusedWrite writes with a token or a view that forbids it. Later reads show that nothing changed.
func (w *world) refusedWrite() {
	sdk := w.reader
	want := client.ErrDenied
	if w.model.readOnly() {
		want = client.ErrInvalid
	}
	if v := w.pickView(); v.revision != nil {
		sdk = v.caller
		want = client.ErrInvalid
	}
	key := pick(w, keys)
	w.logf("%s: Put, Delete and CreateMultipart %s", sdk.name, key)
	_, err := sdk.Put(w.ctx, []byte(key), w.pickData())
	w.requireError(err, want)
	_, err = sdk.Delete(w.ctx, []byte(key))
	w.requireError(err, want)
	_, err = sdk.core().CreateMultipart(w.ctx, []byte(key))
	w.requireError(err, want)
}
