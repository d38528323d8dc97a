package cloud

import (
	"bytes"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/origin"
)

// testOvertaken has another program change a key during its upload. A store may complete the upload
// or demand another, but kvd must not go on repeating the completion.
func testOvertaken(t *testing.T, f fixture) {
	ctx := t.Context()
	o := f.openWritable()
	require.NoError(t, o.CheckWritable(ctx))
	upload := func(key string, meanwhile func()) error {
		w := origin.Write{Key: key, ID: "id", Approve: func(origin.Object, string) error { return nil }}
		u, err := o.CreateUpload(ctx, w)
		require.NoError(t, err)
		defer func() { require.NoError(t, o.Abort(ctx, u)) }()
		part, err := o.PutPart(ctx, u, origin.Part{Number: 1}, []byte("ours"))
		require.NoError(t, err)
		meanwhile()
		_, err = o.Complete(ctx, w, u, []origin.Part{part})
		return err
	}
	for key, deletes := range map[string]bool{"written": false, "deleted": true} {
		err := upload(key, func() {
			f.put(key, []byte("theirs"))
			if deletes {
				f.remove(key)
			}
		})
		t.Logf("completing the upload of a key that was %s meanwhile: %v", key, err)
		if errors.Is(err, origin.ErrOvertaken) {
			err = upload(key, func() {})
		}
		require.NoError(t, err, key)
		require.Equal(t, "ours", string(readAll(t, o, key)))
	}
}

// testRefusedCreations creates keys concurrently, half of which exist. Whatever a store does to the
// connection of a refused request must not make the outcome of another request uncertain.
func testRefusedCreations(t *testing.T, f fixture) {
	ctx := t.Context()
	d := openDirect(t, f.url, time.Minute)
	require.NoError(t, d.CheckWritable(ctx))
	// A store may refuse a request before it has read the body, which matters if the body is large.
	for size, keys := range map[int]int{10: 200, 1 << 20: 32} {
		value := bytes.Repeat([]byte("x"), size)
		var writes errgroup.Group
		writes.SetLimit(16)
		for i := 0; i < keys; i += 2 {
			writes.Go(func() error {
				return putDirect(ctx, d, origin.Write{Key: f.absolute(fmt.Sprint(size, "/", i))}, nil)
			})
		}
		require.NoError(t, writes.Wait())
		for i := range keys {
			writes.Go(func() error {
				w := origin.Write{
					Key:         f.absolute(fmt.Sprint(size, "/", i)),
					Approve:     onlyIfAbsent,
					ProbablyNew: true,
					AtMostOnce:  true,
				}
				err := putDirect(ctx, d, w, value)
				if i%2 == 0 {
					assert.ErrorIs(t, err, origin.ErrConflict)
					return nil
				}
				return err
			})
		}
		require.NoError(t, writes.Wait())
	}
}
