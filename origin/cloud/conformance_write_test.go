package cloud

import (
	"bytes"
	"errors"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

const oddKey = "run 1/a+b%é"

func testReadOnly(t *testing.T, f fixture) {
	f.put("key", []byte(content))
	o := f.openWritable()
	require.ErrorIs(t, o.CheckWritable(t.Context()), origin.ErrMisconfigured)
	_, err := o.Put(t.Context(), origin.Write{Key: "new", ID: "id"}, nil)
	require.ErrorIs(t, err, origin.ErrMisconfigured)
	require.NotErrorIs(t, err, origin.ErrUncertain)
}

func testCopy(t *testing.T, f fixture) {
	ctx := t.Context()
	o := f.openWritable()
	require.NoError(t, o.CheckWritable(ctx))
	key := oddKey
	if f.cannotPass(t, "copy/percent") {
		key = "run 1/a+bé"
	}
	data := randomBytes(17<<20 + 3)
	source, err := o.Put(ctx, origin.Write{Key: key, ID: "source"}, data)
	require.NoError(t, err)
	source.Size = int64(len(data))

	w := origin.Write{Key: "copy", ID: "copy", CopiesParts: true}
	upload, err := o.CreateUpload(ctx, w)
	require.NoError(t, err)
	_, err = o.CopyParts(ctx, upload, origin.Object{Key: key, Size: source.Size, Version: "7777"})
	require.ErrorIs(t, err, origin.ErrChanged)
	parts, err := o.CopyParts(ctx, upload, source)
	require.NoError(t, err)
	copied, err := o.Complete(ctx, w, upload, parts)
	require.NoError(t, err)
	assert.True(t, bytes.Equal(data, readAll(t, o, "copy")))
	current, writeID, err := o.Inspect(ctx, "copy")
	require.NoError(t, err)
	assert.Equal(t, []string{copied.Version, w.ID}, []string{current.Version, writeID})
	require.NoError(t, o.Delete(ctx, origin.Write{Key: source.Key, Replaces: source.Version}))
	require.NoError(t, o.Delete(ctx, origin.Write{Key: copied.Key, Replaces: copied.Version}))
}

func testWrites(t *testing.T, f fixture) {
	ctx := t.Context()
	o := f.openWritable()
	other := f.openWritable()
	require.NoError(t, o.CheckWritable(ctx))

	const key = oddKey
	first := origin.Write{
		Key:         key,
		ID:          "first",
		ContentType: "text/plain",
		Metadata:    map[string]string{"step": "1", "bad name": "\n"},
	}
	v1, err := o.Put(ctx, first, []byte("one"))
	require.NoError(t, err)
	again, err := other.Put(ctx, first, []byte("one"))
	require.NoError(t, err)
	assert.Equal(t, v1, again, "a repeated write is recognized")
	assert.Equal(t, v1.Version, f.listed(o, key).Version)

	_, err = o.Put(ctx, origin.Write{Key: key, ID: "second"}, []byte("second"))
	conflict, ok := errors.AsType[*origin.ConflictError](err)
	require.True(t, ok, "%v", err)
	assert.Equal(t, v1.Version, conflict.Current.Version)
	assert.Equal(t, "first", conflict.WriteID)
	assert.Equal(t, "one", string(readAll(t, o, key)))

	data := randomBytes(6 << 20)
	second := origin.Write{Key: key, ID: "second", Replaces: v1.Version}
	upload, err := o.CreateUpload(ctx, second)
	require.NoError(t, err)
	tail, err := other.PutPart(ctx, upload, origin.Part{Number: 2, Offset: 5 << 20}, data[5<<20:])
	require.NoError(t, err)
	head, err := o.PutPart(ctx, upload, origin.Part{Number: 1}, data[:5<<20])
	require.NoError(t, err)
	keys, err := listKeys(ctx, o)
	require.NoError(t, err)
	assert.Equal(t, []string{key}, keys, "parts are invisible")
	v2, err := other.Complete(ctx, second, upload, []origin.Part{head, tail})
	require.NoError(t, err)
	again, err = o.Complete(ctx, second, upload, []origin.Part{head, tail})
	require.NoError(t, err)
	assert.Equal(t, v2, again)
	assert.Equal(t, v2.Version, f.listed(o, key).Version)
	require.NoError(t, o.Abort(ctx, upload))
	assert.True(t, bytes.Equal(data, readAll(t, o, key)))

	empty, err := o.Put(ctx, origin.Write{Key: "empty", ID: "fifth"}, nil)
	require.NoError(t, err)
	assert.Empty(t, readAll(t, o, "empty"))

	require.ErrorIs(t, o.Delete(ctx, origin.Write{Key: key, Replaces: v1.Version}), origin.ErrConflict)
	require.NoError(t, o.Delete(ctx, origin.Write{Key: key, Replaces: v2.Version}))
	require.NoError(t, o.Delete(ctx, origin.Write{Key: key, Replaces: v2.Version}))
	require.NoError(t, o.Delete(ctx, origin.Write{Key: "empty", Replaces: empty.Version}))
	_, err = o.Put(ctx, origin.Write{Key: key, ID: "sixth", Replaces: v2.Version}, nil)
	require.ErrorIs(t, err, origin.ErrConflict)
	keys, err = listKeys(ctx, o)
	require.NoError(t, err)
	assert.Empty(t, keys)
}

func testAbort(t *testing.T, f fixture) {
	ctx := t.Context()
	o := f.openWritable()
	require.NoError(t, o.CheckWritable(ctx))
	w := origin.Write{Key: "key", ID: "id"}
	upload, err := o.CreateUpload(ctx, w)
	require.NoError(t, err)
	part, err := o.PutPart(ctx, upload, origin.Part{Number: 1}, []byte(content))
	require.NoError(t, err)
	require.NoError(t, f.openWritable().Abort(ctx, upload))
	_, err = o.Complete(ctx, w, upload, []origin.Part{part})
	require.ErrorIs(t, err, origin.ErrNoUpload)
}

// testConditions has another program write the key between its inspection and a request.
func testConditions(t *testing.T, f fixture) {
	ctx := t.Context()
	o := f.openWritable()
	require.NoError(t, o.CheckWritable(ctx))
	put := func(w origin.Write) error {
		_, err := o.Put(ctx, w, []byte("ours"))
		return err
	}
	complete := func(w origin.Write) error {
		upload, err := o.CreateUpload(ctx, w)
		require.NoError(t, err)
		defer func() { require.NoError(t, o.Abort(ctx, upload)) }()
		part, err := o.PutPart(ctx, upload, origin.Part{Number: 1}, []byte("ours"))
		require.NoError(t, err)
		_, err = o.Complete(ctx, w, upload, []origin.Part{part})
		return err
	}
	for _, c := range []struct {
		name   string
		exists bool
		change func(origin.Write) error
	}{
		{name: "create", exists: false, change: put},
		{name: "replace", exists: true, change: put},
		{name: "create from parts", exists: false, change: complete},
		{name: "replace from parts", exists: true, change: complete},
		{name: "delete", exists: true, change: func(w origin.Write) error { return o.Delete(ctx, w) }},
	} {
		required := origin.Write{Key: "required " + c.name, ID: "id", RequireCondition: true}
		if c.exists {
			old, err := o.Put(ctx, origin.Write{Key: required.Key, ID: "old"}, []byte("old"))
			require.NoError(t, err)
			required.Replaces = old.Version
		}
		warned := false
		required.ConditionDropped = func() { warned = true }
		requiredErr := c.change(required)
		if f.cannotPass(t, "conditions/"+c.name) {
			if !warned {
				require.ErrorIs(t, requiredErr, origin.ErrNotAtomic, c.name)
			}
			continue
		}
		t.Run(c.name, func(t *testing.T) {
			require.NoError(t, requiredErr)
			require.False(t, warned)
			if c.exists {
				f.put(c.name, []byte("old"))
			}
			raced := false
			err := c.change(origin.Write{Key: c.name, ID: "id", Approve: func(origin.Object, string) error {
				if raced {
					return origin.ErrConflict
				}
				raced = true
				f.put(c.name, []byte("theirs"))
				return nil
			}})
			require.ErrorIs(t, err, origin.ErrConflict)
			require.Equal(t, "theirs", string(readAll(t, o, c.name)))
		})
	}
}

func testWrittenAttributes(t *testing.T, f fixture) {
	ctx := t.Context()
	o := f.openWritable()
	require.NoError(t, o.CheckWritable(ctx))
	a := f.attributes
	w := origin.Write{Key: "whole", ID: "1", ContentType: a.ContentType, Metadata: a.Metadata, Headers: a.Headers}
	w.ClassDropped = func(class string) { t.Errorf("dropped the storage class %s", class) }
	_, err := o.Put(ctx, w, []byte(content))
	require.NoError(t, err)
	f.checkAttributes(o, w.Key)

	w.Key = "parts"
	upload, err := o.CreateUpload(ctx, w)
	require.NoError(t, err)
	part, err := o.PutPart(ctx, upload, origin.Part{Number: 1}, []byte(content))
	require.NoError(t, err)
	_, err = o.Complete(ctx, w, upload, []origin.Part{part})
	require.NoError(t, err)
	f.checkAttributes(o, w.Key)

	if a.Headers[layout.StorageClass] == "" {
		return
	}
	var dropped []string
	w = origin.Write{Key: "odd", ID: "1", Headers: map[string]string{layout.StorageClass: "TAPE"}}
	w.ClassDropped = func(class string) { dropped = append(dropped, class) }
	_, err = o.Put(ctx, w, nil)
	require.NoError(t, err, "an unknown storage class must not block uploads")
	require.Equal(t, []string{"TAPE"}, dropped)
}
