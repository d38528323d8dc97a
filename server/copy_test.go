package server

import (
	"context"
	"fmt"
	"io"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/storage/layout"
)

func (c *largeFixture) store(key string, value []byte, opts ...client.WriteOption) uint64 {
	c.t.Helper()
	version, err := c.sdk.Put(c.t.Context(), []byte(key), value, opts...)
	require.NoError(c.t, err)
	return version
}

func (c *largeFixture) drop(keys ...string) {
	c.t.Helper()
	for _, key := range keys {
		_, err := c.sdk.Delete(c.t.Context(), []byte(key))
		require.NoError(c.t, err)
	}
}

// requireContents checks a key's value, or that the key is absent if want is nil.
func (c *largeFixture) requireContents(key string, want []byte) {
	c.t.Helper()
	v, err := c.sdk.Get(c.t.Context(), []byte(key))
	if want == nil {
		require.ErrorIs(c.t, err, client.ErrNotFound)
		return
	}
	require.NoError(c.t, err)
	require.Equal(c.t, want, v.Data)
}

// defaultUsage returns the first node's usage of the default namespace.
func (c *largeFixture) defaultUsage() (sum fsm.Usage) {
	for _, r := range c.nodes[0].replicas.All() {
		u := r.Usage(1)
		sum.Keys += u.Keys
		sum.Bytes += u.Bytes
		sum.LogicalBytes += u.LogicalBytes
		sum.Chunks += u.Chunks
	}
	return sum
}

// bookkeeping returns the numbers of upload records and references on the first node.
func (c *largeFixture) bookkeeping() (records, references int) {
	for _, r := range c.nodes[0].replicas.All() {
		require.NoError(c.t, r.Store.ScanAux('u', nil, nil, func(_, _ []byte) (bool, error) {
			records++
			return true, nil
		}))
		refs, _, err := r.References(nil, 1<<20)
		require.NoError(c.t, err)
		references += len(refs)
	}
	return records, references
}

// requireNothingLeft checks that no trace of any value remains once garbage has been collected.
func (c *largeFixture) requireNothingLeft() {
	c.t.Helper()
	c.requireStored(0)
	records, references := c.bookkeeping()
	require.Zero(c.t, records+references)
	require.Zero(c.t, c.defaultUsage())
}

func TestCopySharesChunks(t *testing.T) {
	withLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *largeFixture) {
		value := randomValue(9500)
		c.store("0", value, client.ContentType("a/b"), client.Metadata(map[string]string{"x": "y"}), client.TTL(time.Hour))
		first, err := c.sdk.Stat(ctx, []byte("0"))
		require.NoError(t, err)
		time.Sleep(time.Second)
		for i := range 8 {
			_, err := c.sdk.Rename(ctx, fmt.Append(nil, i), fmt.Append(nil, i+1))
			require.NoError(t, err)
			c.requireContents(fmt.Sprint(i), nil)
		}
		c.requireStored(1 + 10)
		records, references := c.bookkeeping()
		require.Equal(t, 2, records, "only the owner of the chunks and the last copy remain")
		require.Equal(t, 1, references)
		last, err := c.sdk.Stat(ctx, []byte("8"))
		require.NoError(t, err)
		last.Version = first.Version
		require.Equal(t, first, last, "a rename keeps all attributes")

		info, err := c.sdk.Copy(ctx, []byte("8"), []byte("copy"), client.ContentType("c/d"))
		require.NoError(t, err)
		require.Equal(t, first.Digest, info.Digest)
		require.Less(t, c.defaultUsage().Bytes, int64(10000), "shared chunks are charged once")
		c.store("8", []byte("other"))
		c.requireStored(2 + 10)
		require.Greater(t, c.defaultUsage().Bytes, int64(9500), "and for as long as a copy needs them")
		c.requireContents("copy", value)
		info, err = c.sdk.Stat(ctx, []byte("copy"))
		require.NoError(t, err)
		require.Equal(t, "c/d", info.ContentType)
		require.Equal(t, first.Metadata, info.Metadata)
		require.Zero(t, info.Expires)

		c.drop("8", "copy")
		c.requireNothingLeft()
	})
}

func TestCopyFailuresChangeNothing(t *testing.T) {
	withLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *largeFixture) {
		src, dst := []byte("src"), []byte("dst")
		for _, size := range []int{10, 3000} {
			value := randomValue(size)
			version := c.store("src", value)
			other := c.store("dst", []byte("other"))
			rename := func(from, to []byte, opts ...client.WriteOption) error {
				_, err := c.sdk.Rename(ctx, from, to, opts...)
				return err
			}
			require.ErrorIs(t, rename(src, src), client.ErrSameKey)
			require.ErrorIs(t, rename([]byte("absent"), dst), client.ErrNotFound)
			require.ErrorIs(t, rename(src, nil), client.ErrInvalid)
			var conflict *client.ConflictError
			require.ErrorAs(t, rename(src, dst, client.IfAbsent()), &conflict)
			require.Equal(t, client.ConflictError{Current: other}, *conflict)
			require.ErrorAs(t, rename(src, dst, client.IfSourceVersion(version+1)), &conflict)
			require.Equal(t, client.ConflictError{Current: version, Source: true}, *conflict)
			_, err := c.sdk.Put(ctx, dst, nil, client.IfSourceVersion(version))
			require.ErrorIs(t, err, client.ErrInvalid)
			c.requireContents("src", value)
			c.requireContents("dst", []byte("other"))

			require.NoError(t, rename(src, dst, client.IfSourceVersion(version), client.IfVersion(other)))
			_, err = c.sdk.Copy(ctx, dst, dst, client.ContentType("a/b"))
			require.NoError(t, err)
			time.Sleep(3 * testGrace)
			c.requireContents("dst", value)
			c.drop("dst")
		}
		c.requireNothingLeft()
	})
}

// The reference keeps the chunks from the moment it is added, and ends if the copy never commits.
func TestCopyOutlivesSourceOrItsClient(t *testing.T) {
	withLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *largeFixture) {
		value := randomValue(5000)
		for _, dies := range []bool{false, true} {
			c.store("src", value)
			copier := c.dial()
			r, err := copier.Open(ctx, []byte("src"))
			require.NoError(t, err)
			w, err := copier.Create(ctx, []byte("dst"))
			require.NoError(t, err)
			_, _ = w.Write([]byte("<"))
			require.NoError(t, w.CopyRange(r, 1500, 2000))
			_, _ = w.Write([]byte(">"))
			require.NoError(t, r.Close())
			c.drop("src")
			c.requireStored(5)
			if dies {
				require.NoError(t, copier.Close())
			} else {
				require.NoError(t, w.Close())
				require.Zero(t, w.Info().Digest)
				c.requireContents("dst", slices.Concat([]byte("<"), value[1500:3500], []byte(">")))
				c.drop("dst")
			}
			c.requireNothingLeft()
		}
	})
}

func TestCopyOfCollectedValueFails(t *testing.T) {
	withLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *largeFixture) {
		c.store("src", randomValue(3000))
		r, err := c.sdk.Open(ctx, []byte("src"))
		require.NoError(t, err)
		require.NoError(t, r.Close())
		c.drop("src")
		c.requireNothingLeft()
		w, err := c.sdk.Create(ctx, []byte("dst"))
		require.NoError(t, err)
		require.ErrorIs(t, w.CopyRange(r, 0, 3000), client.ErrChanged)
		require.ErrorIs(t, w.Close(), client.ErrChanged)
		c.requireNothingLeft()
	})
}

func TestAppend(t *testing.T) {
	withLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *largeFixture) {
		var want []byte
		add := func(data []byte, opts ...client.WriteOption) {
			info, err := c.sdk.Append(ctx, c.key, data, opts...)
			require.NoError(t, err)
			want = append(want, data...)
			require.EqualValues(t, len(want), info.Size)
		}
		add([]byte("inline"), client.IfAbsent(), client.ContentType("a/b"))
		add(randomValue(20000))
		chunks := c.defaultUsage().Chunks
		add(randomValue(1500))
		require.Equal(t, chunks+2, c.defaultUsage().Chunks, "existing chunks are not written again")
		_, err := c.sdk.Append(ctx, c.key, want, client.IfVersion(1))
		require.ErrorIs(t, err, client.ErrConflict)

		for i := range 100 {
			add(randomValue(i + 1))
		}
		time.Sleep(3 * testGrace)
		c.requireContents("key", want)
		resp, err := c.kv(c.leaderOf(c.shardOf(c.key))).Get(ctx, &kvdv1.GetRequest{NamespaceId: 1, Key: c.key})
		require.NoError(t, err)
		m, err := layout.DecodeManifest(resp.GetManifest())
		require.NoError(t, err)
		require.Less(t, len(m.Extents), 25, "small extents are coalesced")
		records, references := c.bookkeeping()
		require.Equal(t, len(m.Extents), records, "earlier versions leave nothing behind")
		require.Equal(t, len(m.Extents)-1, references)
		info, err := c.sdk.Stat(ctx, c.key)
		require.NoError(t, err)
		require.Equal(t, "a/b", info.ContentType)

		w, err := c.sdk.OpenAppend(ctx, c.key)
		require.NoError(t, err)
		add([]byte("first"))
		require.ErrorIs(t, w.Close(), client.ErrConflict)

		var wg sync.WaitGroup
		for i := range byte(5) {
			wg.Go(func() {
				if _, err := c.sdk.Append(ctx, c.key, []byte{i}); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		v, err := c.sdk.Get(ctx, c.key)
		require.NoError(t, err)
		require.Equal(t, want, v.Data[:len(want)])
		require.ElementsMatch(t, []byte{0, 1, 2, 3, 4}, v.Data[len(want):])
		c.drop("key")
		c.requireNothingLeft()
	})
}

func TestReaderHoldsValue(t *testing.T) {
	withLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *largeFixture) {
		value := randomValue(4000)
		c.store("src", value)
		_, err := c.sdk.Rename(ctx, []byte("src"), c.key)
		require.NoError(t, err)
		reader := c.dial()
		r, err := reader.Open(ctx, c.key)
		require.NoError(t, err)
		c.requireStored(1 + 4)
		shard := c.nodes[0].replicas.Get(c.shardOf(c.key))
		applied := shard.AppliedIndex()
		time.Sleep(3 * testGrace)
		require.Equal(t, applied, shard.AppliedIndex(), "holding a current value writes nothing")

		c.drop("key")
		time.Sleep(20 * testGrace)
		got, err := io.ReadAll(r)
		require.NoError(t, err)
		require.Equal(t, value, got)

		require.NoError(t, reader.Close()) // the client dies with the Reader open
		c.requireNothingLeft()
		require.NoError(t, r.Close())
	})
}
