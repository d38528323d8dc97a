package evictable_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestObsoleteChunksAreReleased(t *testing.T) {
	withTinyChunks(t, func(t *testing.T, f *fixture) {
		f.Store("key", valueOf(0, large))
		f.Store("key", valueOf(1, large))
		f.Store("expires", valueOf(2, large), core.TTL(time.Second))
		_, err := f.Client.Put(f.ctx, f.Key, valueOf(3, large), core.IfAbsent())
		require.ErrorIs(t, err, kvd.ErrConflict)
		f.BeginWrite(large).Abort()
		f.requireChunks(1)
		require.True(t, f.hits("key", valueOf(1, large)))
		require.Zero(t, f.Usage().Chunks, "no chunk is replicated")

		ctx, crash := context.WithCancel(f.ctx)
		abandoned, err := f.Client.Create(ctx, f.Key)
		require.NoError(t, err)
		_, err = abandoned.Write(valueOf(4, large))
		require.NoError(t, err)
		slow := f.BeginWrite(large)
		f.requireChunks(3)
		crash()
		require.NoError(t, slow.Close())
		f.requireChunks(1)
		f.RequireValue(large)

		f.Delete("key")
		f.requireChunks(0)
		require.Zero(t, f.Usage())
	})
}

// The network delivers a commit after its writer has given up. The value must then have its chunks.
func TestLateCommitFindsItsChunks(t *testing.T) {
	const (
		size  = layout.RunChunks * servertest.ChunkSize // Write sends all of it.
		delay = 3 * time.Second                         // Owners drop aborted chunks sooner.
	)
	servertest.Virtual(t, func(t *testing.T) {
		f := startFullSize(t, ample, func(cfg *server.Config) {
			cfg.MaxInlineBytes = servertest.ChunkSize
			cfg.ChunkGrace = time.Minute
		})
		// An abort would be delayed too if the key's leader owned the chunks, so several keys are tried.
		for i := range 4 {
			key := fmt.Sprint(i)
			leader := f.Nodes[f.LeaderOf(f.ShardOf([]byte(key)))].Address()
			var toLeader servertest.WatchedDialer
			f.ClientConfig.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
				if addr == leader {
					return toLeader.Dial(ctx, addr)
				}
				return servertest.Dial(ctx, addr)
			}
			writer := f.Dial()
			_, err := writer.Put(f.ctx, []byte(key), nil) // opens the stream of writes
			require.NoError(t, err)
			ctx, giveUp := context.WithCancel(f.ctx)
			w, err := writer.Create(ctx, []byte(key))
			require.NoError(t, err)
			_, err = w.Write(valueOf(i, size))
			require.NoError(t, err)
			time.Sleep(time.Second)

			toLeader.Hung.Store(true)
			time.AfterFunc(delay, func() { toLeader.Hung.Store(false) })
			time.AfterFunc(100*time.Millisecond, giveUp)
			require.ErrorIs(t, w.Close(), kvd.ErrOutcomeUnknown)
			time.Sleep(2 * delay)
			require.True(t, f.hits(key, valueOf(i, size)), key)
		}
	})
}

func TestLostChunkIsAMiss(t *testing.T) {
	withTinyChunks(t, func(t *testing.T, f *fixture) {
		for _, immutable := range []bool{false, true} {
			f.create(admin.NamespaceSpec{Name: fmt.Sprint(immutable), StorageQuota: ample, Immutable: immutable})
			f.Store("intact", valueOf(0, large))
			for name, read := range map[string]func(key []byte) error{
				"get": func(key []byte) error {
					_, err := f.Client.Get(f.ctx, key)
					return err
				},
				"stale": func(key []byte) error {
					_, err := f.Client.Get(f.ctx, key, core.WithConsistency(kvd.Stale))
					return err
				},
				"batch": func(key []byte) error {
					results := f.Client.GetMany(f.ctx, core.Items(key, []byte("intact")), make([]byte, 2*large))
					require.Equal(t, valueOf(0, large), results[1].Value.Data)
					return results[0].Err
				},
				"range": func(key []byte) error {
					return f.Client.GetRanges(f.ctx, []kvd.Range{{Key: key, Offset: large - 1, Length: 1}}, nil)[0].Err
				},
				"copy": func(key []byte) error {
					_, err := f.Client.Copy(f.ctx, key, []byte("destination"))
					return err
				},
				"stream": func(key []byte) error {
					r, err := f.Client.Open(f.ctx, key)
					require.NoError(t, err)
					defer r.Close()
					_, err = io.ReadAll(r)
					require.ErrorIs(t, err, kvd.ErrChanged)
					_, err = f.Client.Stat(f.ctx, key)
					return err
				},
			} {
				version := f.Store(name, valueOf(1, large))
				removal := servertest.StartWait(t, f.Client, name, version)
				time.Sleep(time.Second) // A stale read must find the record.
				f.loseLastChunk(name)
				require.ErrorIs(t, read([]byte(name)), kvd.ErrNotFound, name)
				require.Zero(t, <-removal)
				f.Store(name, []byte("refilled"), core.IfAbsent())
			}
			f.Store("intact", valueOf(0, large))
			f.requireChunks(1)
			require.True(t, f.hits("intact", valueOf(0, large)))
		}
	})
}

func TestDurableOperationsAreRefused(t *testing.T) {
	withTinyChunks(t, func(t *testing.T, f *fixture) {
		_, err := f.Client.Append(f.ctx, f.Key, []byte("more"))
		require.ErrorIs(t, err, kvd.ErrInvalid)
		_, err = f.Client.CreateMultipart(f.ctx, f.Key)
		require.ErrorIs(t, err, kvd.ErrInvalid)
		_, err = kvdv1.NewBlobsClient(f.Conns[0]).Begin(f.ctx, &kvdv1.BeginBlobRequest{NamespaceId: f.id, Key: f.Key})
		servertest.RequireInvalidArgument(t, err)
	})
}

// A model holds the latest value of each key, and says which ones may be lost.
type model struct {
	*fixture
	rng       *rand.Rand
	values    map[string][]byte
	mayBeLost map[string]bool
	writes    int
}

// run makes random calls. No call may fail or stall, and only the values that may be lost may miss.
func (m *model) run() {
	for range 12 {
		key := fmt.Sprint(m.rng.IntN(8))
		if m.rng.IntN(3) == 0 || m.values[key] == nil {
			m.put(key)
			continue
		}
		ctx, cancel := context.WithTimeout(m.ctx, 5*time.Second)
		got, err := m.Client.Get(ctx, []byte(key))
		cancel()
		switch {
		case err == nil:
			require.True(m.T, bytes.Equal(m.values[key], got.Data), "key %s has a wrong value", key)
		case errors.Is(err, kvd.ErrNotFound):
			require.True(m.T, m.mayBeLost[key], "key %s is missing", key)
			m.put(key, core.IfAbsent())
		default:
			require.NoError(m.T, err, "get %s", key)
		}
	}
}

func (m *model) put(key string, opts ...core.WriteOption) {
	m.writes++
	m.values[key] = valueOf(m.writes, 1+m.rng.IntN(large/4))
	m.mayBeLost[key] = false
	m.Store(key, m.values[key], opts...)
}

// allowLosses records that the values with a chunk on the node at an index may be lost.
func (m *model) allowLosses(node int) {
	isOwner := func(r layout.Receipt) bool { return r.Owner == m.Nodes[node].Cluster.Members.NodeID() }
	for key, value := range m.values {
		if len(value) > servertest.ChunkSize && slices.ContainsFunc(m.manifest(key).Receipts, isOwner) {
			m.mayBeLost[key] = true
		}
	}
}

func TestGetsReturnTheLatestValueOrMiss(t *testing.T) {
	withTinyChunks(t, func(t *testing.T, f *fixture) {
		rng := rand.New(rand.NewPCG(testutil.Seed(t), 0))
		m := &model{fixture: f, rng: rng, values: map[string][]byte{}, mayBeLost: map[string]bool{}}
		hanging, hangs := f.addHangingNode()
		defer hangs.Store(false)
		m.run()
		events := []string{"join", "hang", "restart", "death"}
		for _, i := range m.rng.Perm(2 * len(events)) {
			node := m.rng.IntN(len(f.Nodes))
			event := events[i/2]
			t.Log(event, node)
			switch event {
			case "join":
				f.addCacheNode()
			case "hang":
				m.allowLosses(hanging)
				hangs.Store(true)
				m.run()
				hangs.Store(false)
			case "restart":
				m.allowLosses(node)
				f.StopNode(node)
				m.run()
				f.MustStart(node)
			case "death":
				m.allowLosses(node)
				_ = f.Nodes[node].Kill()
				f.StopNode(node)
				m.run()
				f.MustStart(node)
			}
			time.Sleep(10 * time.Second)
			m.run()
		}
	})
}

func TestNobodyCanPlantBytes(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.StartAuth(t, 1, 1, func(cfg *server.Config) { cfg.Auth.AllowPlaintext = true })
		durable := c.CreateNamespace("durable")
		_, err := c.ClusterClient(0).CreateNamespace(servertest.WithToken(t.Context(), c.Root),
			&kvdv1.CreateNamespaceRequest{Name: "a", StorageQuotaBytes: ample, Evict: true})
		require.NoError(t, err)
		id := c.Nodes[0].Cluster.Namespaces.ByName("a").GetId()
		readToken := c.CreateToken(0, "a:read")
		reader := servertest.WithToken(t.Context(), readToken)
		writer := servertest.WithToken(t.Context(), c.CreateToken(0, "a:read,write", "durable:write"))
		other := servertest.WithToken(t.Context(), c.CreateToken(0, "a:read,write"))
		service := kvdv1.NewEvictableClient(c.Conns[0])

		m := layout.Manifest{Size: 4, ChunkSize: layout.ChunkSize, ID: layout.ValueID{1}}
		request := func(namespace uint32, data string) *kvdv1.PutChunksRequest {
			chunk := &kvdv1.PutChunksRequest_Chunk{Size: 4, Checksum: layout.ValueSum([]byte(data))}
			chunk.Value = &kvdv1.UncommittedValue{Key: []byte("key"), WriteId: m.ID[:]}
			return &kvdv1.PutChunksRequest{
				NamespaceId: namespace,
				Chunks:      []*kvdv1.PutChunksRequest_Chunk{chunk},
				Data:        []byte(data),
			}
		}
		commit := func(ctx context.Context, namespace uint32, key string) error {
			req := &kvdv1.PutRequest{NamespaceId: namespace, Key: []byte(key), Value: m.Encode(), Manifest: true}
			_, err := c.LeaderKV().Put(ctx, req)
			return err
		}
		_, err = service.PutChunks(reader, request(id, "evil"))
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_DENIED)
		_, err = service.PutChunks(writer, request(durable, "evil"))
		servertest.RequireInvalidArgument(t, err)
		_, err = service.PutChunks(writer, request(id, "too long"))
		servertest.RequireInvalidArgument(t, err)
		_, err = service.Release(writer, &kvdv1.ChunkSet{NamespaceId: id})
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_DENIED)
		damaged := request(id, "good")
		damaged.Data[0]++
		_, err = service.PutChunks(writer, damaged)
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_READY)

		resp, err := service.PutChunks(writer, request(id, "good"))
		require.NoError(t, err)
		m.Receipts = []layout.Receipt{{Owner: resp.GetNodeId(), Nonce: resp.GetNonces()[0]}}
		f := &fixture{LargeValueFixture: &servertest.LargeValueFixture{Cluster: c.Cluster}, ctx: t.Context(), id: id}
		f.ClientConfig.Config = kvd.Config{
			Endpoints:           c.Configs[0].Join,
			Namespace:           "a",
			Token:               readToken,
			AllowPlaintextToken: true,
			Dialer:              servertest.Dial,
			Transport:           kvd.TransportGRPC,
		}
		f.Client = f.Dial()
		servertest.RequireInvalidArgument(t, commit(writer, durable, "key"))
		require.NoError(t, commit(other, id, "key"))
		require.False(t, f.hits("key", nil), "another writer has committed the chunk")
		require.NoError(t, commit(writer, id, "other key"))
		require.False(t, f.hits("other key", nil))
		require.NoError(t, commit(writer, id, "key"))
		require.True(t, f.hits("key", []byte("good")))

		withToken := *f
		withToken.ctx = reader
		withToken.loseLastChunk("key")
		_, err = service.PutChunks(writer, request(id, "evil"))
		require.NoError(t, err)
		require.False(t, f.hits("key", nil), "the same writer has replaced a lost chunk")
	})
}

func TestBackupOmitsValues(t *testing.T) {
	withTinyChunks(t, func(t *testing.T, f *fixture) {
		f.Store("large", valueOf(0, large))
		f.Store("small", valueOf(0, 10), core.ContentType("text/plain"))
		f.UseNamespace(admin.NamespaceSpec{Name: "durable"})
		f.Store("key", []byte("value"))
		var keys, size, items uint64
		for shard := uint32(1); shard <= 3; shard++ {
			backup := kvdv1.NewBackupClient(f.Conns[f.LeaderOf(shard)])
			export, err := backup.OpenExport(f.ctx, &kvdv1.OpenExportRequest{Shard: shard})
			require.NoError(t, err)
			page, err := backup.ReadExport(f.ctx, &kvdv1.ReadExportRequest{ExportId: export.GetExportId()})
			require.NoError(t, err)
			keys += export.GetShard().GetKeys()
			size += export.GetShard().GetBytes()
			items += uint64(len(page.GetItems()))
		}
		require.EqualValues(t, 1, items)
		require.Equal(t, items, keys)
		require.EqualValues(t, len("key")+len("value"), size)
	})
}
