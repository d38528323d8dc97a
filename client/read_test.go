package client_test

import (
	"context"
	"io"
	"io/fs"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/storage/layout"
)

func TestReadsFillTheirDestination(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		c := f.dial(client.Config{})
		store(t, c, "abc", "d")
		key := []byte("abc")
		dst := []byte("----")
		require.NoError(t, errorOf(c.GetInto(t.Context(), key, dst)))
		require.Equal(t, "abc", string(dst[:3]))
		c.GetMany(t.Context(), client.Items([]byte("d"), key), dst)
		require.Equal(t, "dabc", string(dst))
		c.GetRanges(t.Context(), []client.Range{{Key: key, Offset: 1, Length: 2}, {Key: key, Length: 2}}, dst)
		require.Equal(t, "bcab", string(dst))
	})
}

func TestReader(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		c := f.dial(client.Config{})
		store(t, c, "abcdef")
		r, err := c.Open(t.Context(), []byte("abcdef"))
		require.NoError(t, err)
		require.EqualValues(t, 6, r.Size())
		require.Equal(t, stat(t, c, "abcdef"), r.Info())

		p := make([]byte, 2)
		require.NoError(t, errorOf(r.ReadAt(p, 3)))
		require.Equal(t, "de", string(p))
		require.NoError(t, errorOf(r.Seek(-5, io.SeekEnd)))
		require.NoError(t, errorOf(r.Read(p)))
		require.Equal(t, "bc", string(p))
		var rest strings.Builder
		require.NoError(t, errorOf(r.WriteTo(&rest)))
		require.Equal(t, "def", rest.String())
		require.NoError(t, r.Close())
		require.ErrorIs(t, errorOf(r.ReadAt(p, 0)), fs.ErrClosed)
	})
}

// TestScans covers the other options.
func TestListOptions(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		c := f.dial(client.Config{})
		store(t, c, "a", "b/c")
		require.Equal(t, "a", string(list(t, c, "")[0].Value))
		require.Nil(t, list(t, c, "", client.KeysOnly())[0].Value)
		require.Equal(t, []string{"b/c"}, listKeys(t, c, "", client.StartAfter([]byte("a"))))
		require.True(t, list(t, c, "b", client.Delimiter([]byte("/")))[0].IsPrefix)
	})
}

func TestAttributesOfObjects(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		for _, key := range []string{"data/a", "data/b"} {
			f.bucket.Put(key, []byte("image"))
			object, _ := f.bucket.Get(key)
			object.Attributes = string(layout.Attributes{ContentType: "image/png"}.Encode())
			f.bucket.PutObject(object)
		}
		view := at(t, f.dataset(), "")
		require.Empty(t, stat(t, view, "a").ContentType)
		require.Equal(t, "image/png", stat(t, view, "a", client.WithAttributes()).ContentType)

		r, err := view.Open(t.Context(), []byte("b"))
		require.NoError(t, err)
		require.Empty(t, r.Info().ContentType)
		info, err := r.Stat(t.Context())
		require.NoError(t, err)
		require.Equal(t, "image/png", info.ContentType)
		require.NoError(t, r.Close())
	})
}

func TestPrefetchAndRelease(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		c := f.dataset("a", "b")
		firstByte := func(key string) []client.Range { return []client.Range{{Key: []byte(key), Length: 1}} }
		require.NoError(t, c.Prefetch(t.Context(), firstByte("a")))
		valueOf(t, c, "a")
		require.Equal(t, map[string]uint64{"memory": 1, "disk": 0, "peer": 0, "origin": 0}, c.Stats().Chunks)

		// The order of eviction is the nodes' concern, and is tested there.
		require.ErrorIs(t, c.Release(t.Context(), firstByte("absent")), client.ErrNotFound)
		require.NoError(t, c.Release(t.Context(), firstByte("b")))
		valueOf(t, c, "b")
		require.EqualValues(t, 1, c.Stats().Chunks["origin"], "Release fetches nothing")
	})
}

// A readCall makes one call that takes a consistency.
type readCall func(context.Context, *client.Client, client.ReadOption) error

func readsOf(key []byte) map[string]readCall {
	return map[string]readCall{
		"Get": func(ctx context.Context, c *client.Client, o client.ReadOption) error {
			return errorOf(c.Get(ctx, key, o))
		},
		"GetMany": func(ctx context.Context, c *client.Client, o client.ReadOption) error {
			return c.GetMany(ctx, client.Items(key), nil, o)[0].Err
		},
		"GetRanges": func(ctx context.Context, c *client.Client, o client.ReadOption) error {
			return c.GetRanges(ctx, []client.Range{{Key: key, Length: 1}}, nil, o)[0].Err
		},
		"Stat": func(ctx context.Context, c *client.Client, o client.ReadOption) error {
			return errorOf(c.Stat(ctx, key, o))
		},
		"Open": func(ctx context.Context, c *client.Client, o client.ReadOption) error {
			r, err := c.Open(ctx, key, o)
			if err != nil {
				return err
			}
			return r.Close()
		},
		"List": func(ctx context.Context, c *client.Client, o client.ReadOption) error {
			for _, err := range c.List(ctx, key, o) {
				return err
			}
			return client.ErrNotFound
		},
	}
}

var readsOfRevisions = map[string]readCall{
	"At": func(ctx context.Context, c *client.Client, o client.ReadOption) error {
		return errorOf(c.At(ctx, "v1", o))
	},
	"Listing": func(ctx context.Context, c *client.Client, o client.ReadOption) error {
		return errorOf(c.Listing(ctx, nil, o))
	},
	"Revisions": func(ctx context.Context, c *client.Client, o client.ReadOption) error {
		return errorOf(c.Revisions(ctx, o))
	},
}

func TestConsistencyWithoutAQuorum(t *testing.T) {
	withFixture(t, 3, func(t *testing.T, f *fixture) {
		c := f.dial(client.Config{})
		staleClient := f.dial(client.Config{Consistency: client.Stale})
		dataset := f.dataset("a")
		store(t, c, "k")
		require.NoError(t, errorOf(dataset.Tag(t.Context(), "v1", "")))
		time.Sleep(5 * time.Second) // for all nodes to learn of both
		for _, node := range []int{1, 2} {
			f.cluster.StopNode(node)
		}

		unset := client.WithConsistency(client.DefaultConsistency)
		linearizable := client.WithConsistency(client.Linearizable)
		stale := client.WithConsistency(client.Stale)
		for name, read := range readsOf([]byte("k")) {
			require.ErrorIs(t, read(within(t, time.Second), c, unset), client.ErrUnavailable, name)
			require.NoError(t, read(t.Context(), c, stale), name)
			require.NoError(t, read(t.Context(), staleClient, unset), name)
			require.ErrorIs(t, read(within(t, time.Second), staleClient, linearizable), client.ErrUnavailable, name)
		}
		for name, read := range readsOfRevisions {
			require.NoError(t, read(within(t, 20*time.Second), dataset, unset), name)
			require.ErrorIs(t, read(within(t, 20*time.Second), dataset, linearizable), client.ErrUnavailable, name)
		}
	})
}
