package client_test

import (
	"context"
	"io/fs"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
)

// A writeCall changes a key through one method.
type writeCall func(key []byte, opts ...client.WriteOption) error

// putCalls returns the methods that can create a key. Each gives it the value "1".
func putCalls(t *testing.T, c *client.Client) map[string]writeCall {
	ctx := t.Context()
	value := []byte("1")
	source := func() []byte {
		store(t, c, "1")
		return value
	}
	commit := func(w *client.Writer, err error) error {
		if err != nil {
			return err
		}
		_, _ = w.Write(value) // Close returns any error
		return w.Close()
	}
	return map[string]writeCall{
		"Put": func(key []byte, opts ...client.WriteOption) error {
			return errorOf(c.Put(ctx, key, value, opts...))
		},
		"PutMany": func(key []byte, opts ...client.WriteOption) error {
			return c.PutMany(ctx, []client.Item{{Key: key, Value: value}}, opts...)[0].Err
		},
		"Create": func(key []byte, opts ...client.WriteOption) error {
			return commit(c.Create(ctx, key, opts...))
		},
		"Append": func(key []byte, opts ...client.WriteOption) error {
			return errorOf(c.Append(ctx, key, value, opts...))
		},
		"OpenAppend": func(key []byte, opts ...client.WriteOption) error {
			return commit(c.OpenAppend(ctx, key, opts...))
		},
		"Copy": func(key []byte, opts ...client.WriteOption) error {
			return errorOf(c.Copy(ctx, source(), key, opts...))
		},
		"Rename": func(key []byte, opts ...client.WriteOption) error {
			return errorOf(c.Rename(ctx, source(), key, opts...))
		},
		"Add": func(key []byte, opts ...client.WriteOption) error {
			return errorOf(c.Add(ctx, key, 1, opts...))
		},
	}
}

func TestConditionsOfPuts(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		c := f.dial(client.Config{})
		for name, write := range putCalls(t, c) {
			key := []byte(name)
			require.NoError(t, write(key, client.IfAbsent()), name)
			require.Equal(t, "1", valueOf(t, c, name), name)
			version := stat(t, c, name).Version
			require.ErrorIs(t, write(key, client.IfAbsent()), client.ErrConflict, name)
			require.ErrorIs(t, write(key, client.IfVersion(version+1)), client.ErrConflict, name)
			require.NoError(t, write(key, client.IfVersion(version)), name)
			require.NotEqual(t, version, stat(t, c, name).Version, name)
		}
	})
}

func TestConditionsOfDeletes(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		c := f.dial(client.Config{})
		for name, remove := range map[string]writeCall{
			"Delete": func(key []byte, opts ...client.WriteOption) error {
				return errorOf(c.Delete(t.Context(), key, opts...))
			},
			"DeleteMany": func(key []byte, opts ...client.WriteOption) error {
				result := c.DeleteMany(t.Context(), [][]byte{[]byte("absent"), key}, opts...)[1]
				require.Equal(t, key, result.Key)
				return result.Err
			},
		} {
			key := []byte(name)
			store(t, c, name)
			version := stat(t, c, name).Version
			require.ErrorIs(t, remove(key, client.IfVersion(version+1)), client.ErrConflict, name)
			require.ErrorIs(t, remove(key, client.IfAbsent()), client.ErrInvalid, name)
			require.NoError(t, remove(key, client.IfVersion(version)), name)
			require.ErrorIs(t, remove(key), client.ErrNotFound, name)
		}
	})
}

func TestAttributesAndTTL(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		c := f.dial(client.Config{})
		const ttl = 5 * time.Second
		metadata := map[string]string{"step": "7"}
		modified := time.UnixMilli(1e11)
		for name, write := range putCalls(t, c) {
			key := "k/" + name
			require.NoError(t, write([]byte(key),
				client.ContentType("text/plain"), client.Metadata(metadata), client.ModTime(modified), client.TTL(ttl)), name)
			info := stat(t, c, key)
			require.Equal(t, "text/plain", info.ContentType, name)
			require.Equal(t, metadata, info.Metadata, name)
			require.WithinDuration(t, modified, info.ModTime, 0, name)
			require.WithinDuration(t, time.Now().Add(ttl), info.Expires, time.Second, name)

			item, err := c.Get(t.Context(), []byte(key))
			require.NoError(t, err)
			require.Equal(t, info.Expires, item.Expires, name)
			listed := client.Info{Version: info.Version, Size: 1, Expires: info.Expires, ModTime: info.ModTime, ETag: info.ETag}
			require.Equal(t, listed, list(t, c, key)[0].Info, name)
		}
		time.Sleep(2 * ttl)
		require.Empty(t, list(t, c, "k/"))
	})
}

func TestCopyAndRename(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		ctx := t.Context()
		c := f.dial(client.Config{})
		store(t, c, "a")
		src := []byte("a")
		version := stat(t, c, "a").Version
		require.ErrorIs(t, errorOf(c.Copy(ctx, src, []byte("x"), client.IfSourceVersion(version+1))), client.ErrConflict)
		require.ErrorIs(t, errorOf(c.Rename(ctx, src, []byte("x"), client.IfSourceVersion(version+1))), client.ErrConflict)

		copied, err := c.Copy(ctx, src, []byte("b"), client.IfSourceVersion(version))
		require.NoError(t, err)
		require.Equal(t, stat(t, c, "b").Version, copied.Version)
		require.Equal(t, []string{"a", "b"}, listKeys(t, c, ""))

		renamed, err := c.Rename(ctx, src, []byte("c"), client.IfSourceVersion(version))
		require.NoError(t, err)
		require.Equal(t, stat(t, c, "c").Version, renamed.Version)
		require.Equal(t, []string{"b", "c"}, listKeys(t, c, ""))
	})
}

func TestWriter(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		ctx := t.Context()
		c := f.dial(client.Config{})
		store(t, c, "a", "--d--")
		key := []byte("a")
		require.NoError(t, errorOf(c.Append(ctx, key, []byte("b"))))
		source, err := c.Open(ctx, []byte("--d--"))
		require.NoError(t, err)

		w, err := c.OpenAppend(ctx, key)
		require.NoError(t, err)
		require.NoError(t, errorOf(w.ReadFrom(strings.NewReader("c"))))
		require.NoError(t, w.CopyRange(source, 2, 1))
		require.NoError(t, source.Close())
		require.EqualValues(t, 4, w.Size())
		require.Equal(t, "ab", valueOf(t, c, "a"), "nothing is visible before Close")
		require.NoError(t, w.Close())
		require.Equal(t, "abcd", valueOf(t, c, "a"))
		require.Equal(t, stat(t, c, "a").Version, w.Info().Version)
		require.NotZero(t, w.Info().ETag)
		require.NotZero(t, w.Info().Digest)

		w, err = c.Create(ctx, key)
		require.NoError(t, err)
		require.Zero(t, w.Size())
		w.Abort()
		require.ErrorIs(t, w.Close(), fs.ErrClosed)
		require.Equal(t, "abcd", valueOf(t, c, "a"))
	})
}

func TestFlushAndBacklog(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		c := f.dial(client.Config{Namespace: bucketURL + "run", Writable: true})
		f.down.Store(true)
		store(t, c, "a/1")
		require.True(t, stat(t, c, "a/1").Dirty)
		backlog, err := c.Backlog(t.Context())
		require.NoError(t, err)
		require.EqualValues(t, 1, backlog.Changes)

		for _, progress := range []func(client.Backlog){nil, func(client.Backlog) {}} {
			require.NoError(t, c.Flush(within(t, time.Second), []byte("b/"), progress), "nothing is dirty there")
			require.ErrorIs(t, c.Flush(within(t, time.Second), []byte("a/"), progress), context.DeadlineExceeded)
		}
		require.NoError(t, c.Flush(within(t, time.Minute), nil, func(left client.Backlog) {
			if left.Changes == 1 {
				f.down.Store(false)
			}
		}))
		require.Equal(t, "a/1", string(f.bucket.Contents("run/a/1")))
		require.False(t, stat(t, c, "a/1").Dirty)
	})
}
