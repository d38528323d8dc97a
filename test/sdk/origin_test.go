package sdk

import (
	"bytes"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// fillOrigin gives most keys a value before the cluster looks at any.
func (w *world) fillOrigin() {
	for _, key := range keys {
		if !w.oneIn(4) {
			w.writeOrigin(key)
			w.model.catchUp(key)
		}
	}
}

// changeOrigin writes or deletes an object as another program would.
func (w *world) changeOrigin() {
	w.flush() // otherwise the order of the changes in the origin would be unknown
	key := pick(w, keys)
	if w.model.current(key) == nil || !w.oneIn(3) {
		w.writeOrigin(key)
		return
	}
	w.logf("origin: delete %s", key)
	require.NoError(w.t, os.Remove(filepath.Join(w.origin, key)))
	for dir := path.Dir(key); dir != "."; dir = path.Dir(dir) {
		_ = os.Remove(filepath.Join(w.origin, dir)) // fails unless it is empty
	}
	w.model.changeOrigin(key, nil)
}

func (w *world) writeOrigin(key string) {
	v := w.newValue(w.pickData(), attributes{})
	w.logf("origin: write %s = %v", key, v)
	file := filepath.Join(w.origin, key)
	temporary := filepath.Join(w.t.TempDir(), "object")
	modified := time.Unix(1e9+int64(v.id), 0) // a file's version depends on it
	require.NoError(w.t, os.WriteFile(temporary, v.data, 0o600))
	require.NoError(w.t, os.Chtimes(temporary, modified, modified))
	require.NoError(w.t, os.MkdirAll(filepath.Dir(file), 0o700))
	require.NoError(w.t, os.Rename(temporary, file))
	w.model.changeOrigin(key, v)
}

// flush checks that the origin of a writable namespace gets exactly the model's values.
func (w *world) flush() {
	if !w.model.spec.Writable {
		return
	}
	sdk := pick(w, w.writers)
	w.logf("%s: Flush", sdk.name)
	require.NoError(w.t, sdk.Flush(w.ctx, nil, nil))
	for _, key := range keys {
		data, err := os.ReadFile(filepath.Join(w.origin, key))
		want := w.model.current(key)
		if want == nil {
			require.ErrorIs(w.t, err, fs.ErrNotExist, "the origin still has %s", key)
			continue
		}
		require.NoError(w.t, err)
		require.True(w.t, bytes.Equal(want.data, data), "%s is not %v in the origin", key, want)
	}
}

// reopen makes all clients see what the origin has now.
func (w *world) reopen() {
	w.logf("all: Reopen")
	for _, c := range slices.Concat(w.writers, []caller{w.reader}) {
		c.core().Reopen()
	}
	for _, key := range keys {
		w.model.catchUp(key)
	}
}

func (w *world) evict() {
	w.logf("Evict")
	_, err := w.admin.Evict(w.ctx, w.model.spec.Name, admin.EvictOptions{})
	require.NoError(w.t, err)
}

func (w *world) warm() {
	v := w.currentView()
	prefix := pick(w, prefixes)
	w.logf("%s: Warm %q", v.name, prefix)
	_, err := v.Warm(w.ctx, []byte(prefix), client.WarmOptions{})
	// An upload can replace an object after it was listed.
	if w.model.spec.Writable {
		w.requireError(err, nil, client.ErrChanged)
		return
	}
	require.NoError(w.t, err)
}

// openRevision adds a view that must keep showing what a prefix has now.
func (w *world) openRevision() {
	prefix := pick(w, prefixes)
	if !slices.ContainsFunc(keysUnder(prefix), func(key string) bool { return w.model.current(key) != nil }) {
		return // an empty prefix is not listed
	}
	w.flush()
	v := w.currentView()
	at, err := v.At(w.ctx, "", client.ForPrefix([]byte(prefix)))
	require.NoError(w.t, err)
	v.caller = caller{at, v.name + "@" + at.Revision()}
	v.prefix = prefix
	v.revision = map[string]expectation{}
	w.logf("%s: At", v.name)
	for _, key := range keysUnder(prefix) {
		v.revision[key] = w.model.expectInRevision(key)
	}
	w.views = append(w.views, v)

	if key := pick(w, keys); !strings.HasPrefix(key+"/", prefix) {
		_, err := at.Get(w.ctx, []byte(key))
		w.requireError(err, client.ErrNotListed)
	}
}

// listing reads a prefix by position, as a dataset does.
func (w *world) listing() {
	v := w.currentView()
	prefix := pick(w, prefixes)
	w.logf("%s: Listing %q", v.name, prefix)
	l, err := v.Listing(w.ctx, []byte(prefix))
	require.NoError(w.t, err)
	var wants []expectation
	var positions []int64
	size := 0
	for _, key := range keysUnder(prefix) {
		if want := w.model.expectInRevision(key); want.mayExist() {
			positions = append(positions, int64(len(wants)))
			wants = append(wants, want)
			size += largest(want.values)
		}
	}
	require.EqualValues(w.t, len(wants), l.Len())
	require.EqualValues(w.t, size, l.Size())
	if len(wants) == 0 {
		return
	}
	positions = pickSome(w, positions, 4)
	w.suspend(func() {
		items, err := l.Items(w.ctx, positions)
		require.NoError(w.t, err)
		var batch []request
		for i, item := range items {
			want := wants[positions[i]]
			require.Equal(w.t, want.key, string(item.Key))
			batch = append(batch, request{item, w.check(want, observeItem(item), nil)})
		}
		w.readBatch(v, batch)
	})
}
