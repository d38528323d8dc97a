package sdk

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"strings"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
)

// A view is a client and what it must see: the namespace's current state, or one revision.
type view struct {
	caller
	prefix   string                 // the view is read only under it
	revision map[string]expectation // nil for the current state
	model    *model
}

func (v view) expect(key string) expectation {
	if v.revision != nil {
		return v.revision[key]
	}
	return v.model.expect(key)
}

func (w *world) currentView() view {
	return view{caller: pick(w, slices.Concat(w.writers, []caller{w.reader})), model: w.model}
}

func (w *world) pickView() view {
	if len(w.views) > 0 && w.oneIn(5) {
		return pick(w, w.views)
	}
	return w.currentView()
}

// check fails unless a read's result is expected. It returns the values that it can have read.
func (w *world) check(want expectation, got observation, err error) expectation {
	w.t.Helper()
	switch {
	case errors.Is(err, client.ErrNotFound) && want.mayBeAbsent():
	case errors.Is(err, client.ErrChanged) && w.model.mayBeGone(want):
	case err != nil:
		w.t.Fatalf("%s: got error %v, want %v", want.key, err, want.values)
	default:
		want, err = want.narrow(got)
		require.NoError(w.t, err)
	}
	return want
}

func (w *world) get() {
	v := w.pickView()
	key := pick(w, keysUnder(v.prefix))
	if w.oneIn(2) {
		w.getKey(v, key)
		return
	}
	dst := make([]byte, 0, len(w.pickData()))
	w.logf("%s: GetInto %s, %d bytes", v.name, key, cap(dst))
	got, err := v.GetInto(w.ctx, []byte(key), dst)
	w.check(v.expect(key), observeItem(got), err)
	if size := len(got.Value); size > 0 && size <= cap(dst) && len(v.expect(key).values) == 1 {
		require.True(w.t, &got.Value[0] == &dst[:1][0], "the value fits, but is not in the destination")
	}
}

func (w *world) getKey(v view, key string) {
	w.logf("%s: Get %s", v.name, key)
	got, err := v.Get(w.ctx, []byte(key))
	w.check(v.expect(key), observeItem(got), err)
}

func (w *world) stat() {
	v := w.pickView()
	w.statKey(v, pick(w, keysUnder(v.prefix)))
}

func (w *world) statKey(v view, key string) {
	w.logf("%s: Stat %s", v.name, key)
	info, err := v.Stat(w.ctx, []byte(key))
	require.NotErrorIs(w.t, err, client.ErrChanged)
	w.check(v.expect(key), observeInfo(info), err)
}

// A request is one item of a batch.
type request struct {
	item client.Item
	want expectation
}

func (v view) requests(keys []string) []request {
	var batch []request
	for _, key := range keys {
		batch = append(batch, request{client.Item{Key: []byte(key)}, v.expect(key)})
	}
	return batch
}

func (w *world) getMany() {
	v := w.pickView()
	w.readBatch(v, v.requests(pickSome(w, keysUnder(v.prefix), 8)))
}

// readBatch reads into new memory, into a destination that is just large enough, or into a smaller one.
func (w *world) readBatch(v view, batch []request) {
	var items []client.Item
	var names []string
	enough := 0
	for _, r := range batch {
		items = append(items, r.item)
		names = append(names, fmt.Sprint(r.want.key, r.want.values))
		enough += largest(r.want.values)
	}
	var dst []byte
	if size := pick(w, []int{-1, -1, enough, enough, enough / 2}); size >= 0 {
		dst = make([]byte, size)
	}
	w.logf("%s: GetMany %v, %d of %d bytes", v.name, names, len(dst), enough)
	results := v.GetMany(w.ctx, items, dst)
	require.Len(w.t, results, len(batch))

	free := len(dst)
	for _, r := range results {
		free -= len(r.Value)
	}
	offset := 0
	for i, r := range results {
		require.Equal(w.t, batch[i].want.key, string(r.Key))
		if errors.Is(r.Err, client.ErrTooSmall) && dst != nil && len(dst) < enough {
			require.Greater(w.t, int(r.Size), free, "%s would have fit", batch[i].want.key)
			w.check(batch[i].want, observation{size: r.Size}, nil)
			continue
		}
		w.check(batch[i].want, observeItem(r.Item), r.Err)
		if dst != nil && len(r.Value) > 0 {
			require.True(w.t, &r.Value[0] == &dst[offset], "%s is not at its offset", batch[i].want.key)
		}
		offset += len(r.Value)
	}
}

func largest(values []*value) (size int) {
	for _, v := range values {
		if v != nil {
			size = max(size, len(v.data))
		}
	}
	return size
}

// open reads a value through a Reader, at once and again after other operations.
func (w *world) open() {
	v := w.pickView()
	key := pick(w, keysUnder(v.prefix))
	want := v.expect(key)
	w.logf("%s: Open %s%v", v.name, key, want.values)
	name := fmt.Sprintf("reader from step %d", len(w.history)-1)
	now := w.pickRangeRead(largest(want.values))
	later := w.pickRangeRead(largest(want.values))

	r, err := v.Open(w.ctx, []byte(key))
	if err != nil {
		w.check(want, observation{}, err)
		w.suspend(func() {}) // keeps the later choices independent of the result
		return
	}
	want = w.check(want, observeInfo(r.Info()), nil)
	w.readRange(name, r, want, now)
	w.suspend(func() {
		w.readRange(name, r, want, later)
		require.NoError(w.t, r.Close())
		_, err := r.ReadAt(make([]byte, 1), 0)
		w.requireError(err, fs.ErrClosed)
	})
}

// A rangeRead is one way to read a part of a value. The range may exceed the value.
type rangeRead struct {
	method         string
	offset, length int64
}

func (w *world) pickRangeRead(size int) rangeRead {
	offset, length := w.pickRange(size + 1)
	return rangeRead{pick(w, []string{"ReadAt", "Read", "WriteTo"}), int64(offset), int64(length)}
}

func (w *world) readRange(name string, r *client.Reader, want expectation, read rangeRead) {
	w.logf("%s: %s %d bytes at %d", name, read.method, read.length, read.offset)
	offset := min(read.offset, r.Size())
	length := min(read.length, r.Size()-offset)
	_, err := r.Seek(read.offset, io.SeekStart)
	require.NoError(w.t, err)
	var got bytes.Buffer
	switch read.method {
	case "ReadAt":
		p := make([]byte, read.length)
		var n int
		n, err = r.ReadAt(p, read.offset)
		got.Write(p[:n])
		if length < read.length && !errors.Is(err, client.ErrChanged) {
			w.requireError(err, io.EOF)
			err = nil
		}
	case "Read":
		_, err = got.ReadFrom(io.LimitReader(r, read.length))
	case "WriteTo":
		length = r.Size() - offset
		_, err = r.WriteTo(&got)
	}
	// Bytes that come before an error must be right too.
	o := observation{size: r.Size(), data: got.Bytes(), offset: offset}
	w.check(want, o, nil)
	w.check(want, o, err)
	if err == nil {
		require.EqualValues(w.t, length, got.Len())
	}
}

// A query holds the arguments of a listing.
type query struct {
	prefix, startAfter, delimiter string
	limit                         int
	keysOnly                      bool
}

func (w *world) pickQuery(v view) query {
	q := query{prefix: pick(w, prefixes), keysOnly: w.oneIn(2)}
	if !strings.HasPrefix(q.prefix, v.prefix) {
		q.prefix = v.prefix
	}
	if w.oneIn(3) {
		q.delimiter = "/"
	}
	if w.oneIn(3) {
		q.limit = 1 + w.random.IntN(4)
	}
	if w.oneIn(4) {
		q.startAfter = pick(w, slices.Concat(keys, prefixes))
	}
	return q
}

func (q query) options() []client.ListOption {
	opts := []client.ListOption{client.Limit(q.limit)}
	if q.startAfter != "" {
		opts = append(opts, client.StartAfter([]byte(q.startAfter)))
	}
	if q.delimiter != "" {
		opts = append(opts, client.Delimiter([]byte(q.delimiter)))
	}
	if q.keysOnly {
		opts = append(opts, client.KeysOnly())
	}
	return opts
}

// nameOf returns the item under which a key is listed: itself or a common prefix.
func (q query) nameOf(key string) string {
	if before, _, found := strings.Cut(key[len(q.prefix):], q.delimiter); found && q.delimiter != "" {
		return q.prefix + before + q.delimiter
	}
	return key
}

// list checks a listing, and later reads its items in one batch with other keys.
func (w *world) list() {
	v := w.pickView()
	q := w.pickQuery(v)
	w.logf("%s: List %+v", v.name, q)
	var items []client.Item
	var listErr error
	for item, err := range v.List(w.ctx, []byte(q.prefix), q.options()...) {
		require.NoError(w.t, listErr, "the listing went on after an error")
		listErr = err
		if err == nil {
			items = append(items, item)
		}
	}
	listed := w.checkListing(v, q, items, listErr)
	others := pickSome(w, keysUnder(v.prefix), 4)
	w.suspend(func() {
		var batch []request
		for _, key := range others {
			batch = append(batch, v.requests([]string{key})...)
			if r, ok := listed[key]; ok && len(r.item.Handle) > 0 {
				batch = append(batch, r)
			}
		}
		w.readBatch(v, batch)
	})
}

// checkListing checks the items of a listing that ended with err, and returns those that are keys.
func (w *world) checkListing(v view, q query, items []client.Item, err error) map[string]request {
	wants := map[string]expectation{}
	possible := map[string]bool{}
	var required []string
	mayFail := false
	for _, key := range keysUnder(q.prefix) {
		name := q.nameOf(key)
		if name <= q.startAfter {
			continue
		}
		want := v.expect(key)
		wants[key] = want
		possible[name] = possible[name] || want.mayExist()
		mayFail = mayFail || (!q.keysOnly && name == key && w.model.mayBeGone(want))
		if !want.mayBeAbsent() {
			required = append(required, name)
		}
	}
	if !mayFail || !errors.Is(err, client.ErrChanged) {
		require.NoError(w.t, err)
	}

	listed := map[string]request{}
	var names []string
	last := ""
	for _, item := range items {
		name := string(item.Key)
		names = append(names, name)
		require.True(w.t, possible[name] && name > last, "%s is unexpected after %q", name, last)
		last = name
		want, isKey := wants[name]
		require.Equal(w.t, !isKey, item.IsPrefix, "IsPrefix of %s", name)
		if !isKey {
			continue
		}
		if !q.keysOnly {
			require.EqualValues(w.t, item.Size, len(item.Value), "size of the value of %s", name)
		}
		listed[name] = request{item, w.check(want, observeItem(item), nil)}
	}
	if q.limit > 0 {
		require.LessOrEqual(w.t, len(items), q.limit)
	}
	cutShort := err != nil || (q.limit > 0 && len(items) == q.limit)
	for _, name := range required {
		if !cutShort || name < last {
			require.Contains(w.t, names, name)
		}
	}
	return listed
}
