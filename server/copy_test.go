package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/sweeper"
	"github.com/kvd-io/kvd/storage/layout"
)

func (c *largeFixture) store(key string, value []byte, opts ...core.WriteOption) uint64 {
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
		require.ErrorIs(c.t, err, kvd.ErrNotFound)
		return
	}
	require.NoError(c.t, err)
	require.Equal(c.t, want, v.Data)
}

// defaultUsage returns the first node's usage of the default namespace.
func (c *largeFixture) defaultUsage() (sum fsm.Usage) {
	time.Sleep(100 * time.Millisecond) // a follower learns of a commit up to 50 ms late
	for _, r := range c.nodes[0].store.Replicas.All() {
		u := r.Usage(1)
		sum.Keys += u.Keys
		sum.Bytes += u.Bytes
		sum.LogicalBytes += u.LogicalBytes
		sum.Chunks += u.Chunks
	}
	return sum
}

// bookkeeping returns the numbers of blob records and references on the first node.
func (c *largeFixture) bookkeeping() (records, references int) {
	for _, r := range c.nodes[0].store.Replicas.All() {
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
		c.store("0", value, core.ContentType("a/b"), core.Metadata(map[string]string{"x": "y"}), core.TTL(time.Hour))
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

		info, err := c.sdk.Copy(ctx, []byte("8"), []byte("copy"), core.ContentType("c/d"))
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
			rename := func(from, to []byte, opts ...core.WriteOption) error {
				_, err := c.sdk.Rename(ctx, from, to, opts...)
				return err
			}
			require.ErrorIs(t, rename(src, src), kvd.ErrInvalid)
			require.ErrorIs(t, rename([]byte("absent"), dst), kvd.ErrNotFound)
			require.ErrorIs(t, rename(src, nil), kvd.ErrInvalid)
			var conflict *kvd.ConflictError
			require.ErrorAs(t, rename(src, dst, core.IfAbsent()), &conflict)
			require.Equal(t, kvd.ConflictError{Current: other}, *conflict)
			require.ErrorAs(t, rename(src, dst, core.IfSourceVersion(version+1)), &conflict)
			require.Equal(t, kvd.ConflictError{Current: version, Source: true}, *conflict)
			_, err := c.sdk.Put(ctx, dst, nil, core.IfSourceVersion(version))
			require.ErrorIs(t, err, kvd.ErrInvalid)
			c.requireContents("src", value)
			c.requireContents("dst", []byte("other"))

			require.NoError(t, rename(src, dst, core.IfSourceVersion(version), core.IfVersion(other)))
			_, err = c.sdk.Copy(ctx, dst, dst, core.ContentType("a/b"))
			require.NoError(t, err)
			time.Sleep(3 * testGrace)
			c.requireContents("dst", value)
			c.drop("dst")
		}
		c.requireNothingLeft()
	})
}

func TestCopyOntoItselfKeepsConcurrentWrites(t *testing.T) {
	withLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *largeFixture) {
		for i := range 10 {
			c.store("key", randomValue(3000))
			var wg sync.WaitGroup
			wg.Go(func() {
				if _, err := c.sdk.Copy(ctx, c.key, c.key, core.ContentType("a/b")); err != nil {
					t.Error(err)
				}
			})
			newer := fmt.Append(nil, i)
			c.store("key", newer)
			wg.Wait()
			c.requireContents("key", newer)
		}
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
		require.ErrorIs(t, w.CopyRange(r, 0, 3000), kvd.ErrChanged)
		require.ErrorIs(t, w.Close(), kvd.ErrChanged)
		c.requireNothingLeft()
	})
}

func TestAppend(t *testing.T) {
	withLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *largeFixture) {
		var want []byte
		add := func(data []byte, opts ...core.WriteOption) {
			info, err := c.sdk.Append(ctx, c.key, data, opts...)
			require.NoError(t, err)
			want = append(want, data...)
			require.EqualValues(t, len(want), info.Size)
		}
		add([]byte("inline"), core.IfAbsent(), core.ContentType("a/b"))
		add(randomValue(20000))
		chunks := c.defaultUsage().Chunks
		add(randomValue(1500))
		require.Equal(t, chunks+2, c.defaultUsage().Chunks, "existing chunks are not written again")
		_, err := c.sdk.Append(ctx, c.key, want, core.IfVersion(1))
		require.ErrorIs(t, err, kvd.ErrConflict)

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
		require.ErrorIs(t, w.Close(), kvd.ErrConflict)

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
		shard := c.nodes[0].store.Replicas.Get(c.shardOf(c.key))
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

func TestCopyBetweenNamespacesMovesBytes(t *testing.T) {
	withLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *largeFixture) {
		c.store("src", randomValue(3000))
		source := c.sdk
		r, err := source.Open(ctx, []byte("src"))
		require.NoError(t, err)
		c.useNamespace(admin.NamespaceSpec{Name: "other"})
		w, err := c.sdk.Create(ctx, c.key)
		require.NoError(t, err)
		require.NoError(t, w.CopyRange(r, 0, 3000))
		require.NoError(t, errors.Join(w.Close(), r.Close()))
		_, err = source.Delete(ctx, []byte("src"))
		require.NoError(t, err)
		c.requireStored(1 + 3)
		c.requireValue(3000)
	})
}

// Deleting a renamed value frees its quota only later. Eviction must not go on in the meantime.
func TestEvictionOfRenamedValues(t *testing.T) {
	withQuotas(t, 3, func(t *testing.T, ctx context.Context, c *largeFixture) {
		a, id := c.useNamespace(admin.NamespaceSpec{Name: "a", StorageQuota: testQuota, Evict: true})
		for i := range 12 {
			c.store("tmp", randomValue(2*twentieth))
			_, err := c.sdk.Rename(ctx, []byte("tmp"), numberedKey(i))
			require.NoError(t, err)
		}
		time.Sleep(20 * time.Second)
		require.InDelta(t, 8, usageOf(t, a, id).Keys, 2)
	})
}

// A rename that cannot delete its source says so, and leaves the value under both keys.
func TestRenameInterruptedBetweenSteps(t *testing.T) {
	withLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *largeFixture) {
		value := randomValue(3000)
		c.store("src", value)
		writer := c.sdk
		c.sdk = c.dial()
		// The rename is canceled as soon as it has written the destination.
		renameCtx, cancel := context.WithCancel(ctx)
		defer cancel()
		interrupted := stepContext{renameCtx, func() {
			if writer.Stats().Writes == 2 {
				cancel()
			}
		}}
		info, err := writer.Rename(interrupted, []byte("src"), []byte("dst"))
		require.ErrorIs(t, err, kvd.ErrSourceRemains)
		require.False(t, core.Retryable(err))
		require.EqualValues(t, 3000, info.Size)
		require.NoError(t, writer.Close())
		c.requireStored(2 + 3)
		c.requireContents("src", value)
		c.requireContents("dst", value)

		_, err = c.sdk.Rename(ctx, []byte("src"), []byte("dst"))
		require.NoError(t, err)
		c.requireStored(1 + 3)
		c.requireContents("dst", value)
	})
}

// stepContext calls a function before each request, when the SDK looks for the caller's deadline.
type stepContext struct {
	context.Context
	beforeRequest func()
}

func (c stepContext) Deadline() (time.Time, bool) {
	c.beforeRequest()
	return c.Context.Deadline()
}

// The shard that has the reference may be recovered from an older replica than the copy's shard.
func TestRecoverRestoresReferences(t *testing.T) {
	withLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *largeFixture) {
		src, dst := c.keyOf(1, 3), c.keyOf(2, 3)
		value := randomValue(3000)
		c.store(src, value)
		_, err := c.sdk.Copy(ctx, []byte(src), []byte(dst))
		require.NoError(t, err)
		leader := c.nodes[c.leaderOf(1)]
		refs, _, err := leader.store.Replicas.Get(1).References(nil, 10)
		require.NoError(t, err)
		require.Len(t, refs, 1)
		forget := sweeper.RaftCluster{Replicas: leader.store.Replicas, Life: leader.life, Clock: clock.System}
		require.NoError(t, forget.Propose(ctx, 1, &kvdv1.SweepOp{Ended: refs}))
		time.Sleep(testGrace)
		require.NoError(t, c.sdk.Close())
		c.stop()

		old := c.cfgs[0].DataDir
		c.cfgs[0].DataDir = t.TempDir()
		_, err = Recover(ctx, []string{old}, c.cfgs[0].DataDir)
		require.NoError(t, err)
		c.mustStart(0)
		c.cfg.Endpoints = []string{c.nodes[0].Address()}
		c.sdk = c.dial()
		c.drop(src)
		c.requireStored(1 + 3)
		c.requireContents(dst, value)
		c.drop(dst)
		c.requireNothingLeft()
	})
}

func TestBackupOfComposedAndDamagedValues(t *testing.T) {
	withLargeValues(t, 1, func(t *testing.T, ctx context.Context, c *largeFixture) {
		c.store("key", randomValue(1500))
		appended, err := c.sdk.Append(ctx, c.key, []byte("tail"))
		require.NoError(t, err)
		want := append(randomValue(1500), "tail"...)
		a, err := admin.Dial(c.cfg.Config)
		require.NoError(t, err)
		defer func() { require.NoError(t, a.Close()) }()
		importer, err := a.NewImporter(ctx)
		require.NoError(t, err)
		e, err := a.OpenExport(ctx, c.shardOf(c.key))
		require.NoError(t, err)
		defer e.Close(ctx)
		c.drop("key")
		time.Sleep(10 * testGrace) // the export's hold also keeps the value's references

		items, err := e.Next(ctx)
		require.NoError(t, err)
		m, err := layout.DecodeManifest(items[0].GetValue())
		require.NoError(t, err)
		contents := func(w io.Writer) error {
			for span := range m.Spans(0, m.Size) {
				data, err := e.Span(ctx, importer.Cluster(), items[0], adminSpan(span))
				require.NoError(t, err)
				_, _ = w.Write(data)
			}
			return nil
		}
		for identical := range 2 {
			resp, err := importer.ImportLarge(ctx, items[0], contents)
			require.NoError(t, err)
			require.EqualValues(t, identical, resp.GetIdentical())
		}
		c.requireContents("key", want)
		restored, err := c.sdk.Stat(ctx, c.key)
		require.NoError(t, err)
		require.Equal(t, appended.ETag, restored.ETag)

		begun, err := kvdv1.NewBlobsClient(c.conns[0]).Begin(ctx, &kvdv1.BeginBlobRequest{NamespaceId: 1, Key: c.key})
		require.NoError(t, err)
		m = layout.Manifest{ID: layout.ValueID(begun.GetId()), Size: 10, ChunkSize: 5}
		_, err = c.kv(0).Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: c.key, Value: m.Encode(), Manifest: true})
		require.NoError(t, err)
		damaged := &kvdv1.BackupItem{NamespaceId: 1, Key: c.key, Value: m.Encode()}
		_, err = e.Span(ctx, importer.Cluster(), damaged, adminSpan(m.SpanAt(0)))
		require.ErrorIs(t, err, kvd.ErrCorrupt, "a new export would not help")
	})
}
