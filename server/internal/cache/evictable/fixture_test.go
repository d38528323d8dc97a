package evictable_test

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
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
)

func TestMain(m *testing.M) { servertest.Main(m) }

const (
	// large is the size of a value with many tiny chunks, all on one node.
	large = 60 * servertest.ChunkSize
	ample = 1 << 30
)

// A fixture is a cluster of three servers, with a client of a namespace that evicts.
type fixture struct {
	*servertest.LargeValueFixture
	ctx   context.Context
	admin *admin.Client
	id    uint32
}

// withTinyChunks runs a test with a fixture whose chunks are tiny.
func withTinyChunks(t *testing.T, test func(*testing.T, *fixture)) {
	servertest.WithLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		f := &fixture{LargeValueFixture: c, ctx: ctx}
		f.create(admin.NamespaceSpec{Name: "a", StorageQuota: ample})
		test(t, f)
	})
}

// withQuota runs a test with a fixture whose chunks have the usual size.
func withQuota(t *testing.T, quota uint64, test func(*testing.T, *fixture)) {
	servertest.Virtual(t, func(t *testing.T) { test(t, startFullSize(t, quota)) })
}

// startFullSize returns a fixture with chunks of the usual size.
func startFullSize(t *testing.T, quota uint64, change ...func(*server.Config)) *fixture {
	c := &servertest.LargeValueFixture{Cluster: servertest.Start(t, 3, 3, change...)}
	c.ClientConfig.Config = kvd.Config{Endpoints: c.Configs[0].Join, Dialer: c.Configs[0].Dial}
	c.ClientConfig.Transport = kvd.TransportGRPC
	f := &fixture{LargeValueFixture: c, ctx: t.Context()}
	f.create(admin.NamespaceSpec{Name: "a", StorageQuota: quota})
	return f
}

func (f *fixture) create(spec admin.NamespaceSpec) {
	spec.Evict = true
	f.admin, f.id = f.UseNamespace(spec)
}

func (f *fixture) addCacheNode() int {
	return f.AddCacheNodes(1, func(cfg *server.Config) {
		cfg.MaxInlineBytes = f.Configs[0].MaxInlineBytes
		cfg.ChunkGrace = f.Configs[0].ChunkGrace
		cfg.ArenaBytes = f.Configs[0].ArenaBytes
		cfg.DiskCacheBytes = f.Configs[0].DiskCacheBytes
	})[0]
}

// valueOf returns bytes that differ for each seed.
func valueOf(seed, size int) []byte {
	value := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{byte(seed), byte(seed >> 8)}).Read(value)
	return value
}

// hits reports whether a key has a value, which must be the given one.
func (f *fixture) hits(key string, want []byte) bool {
	f.T.Helper()
	got, err := f.Client.Get(f.ctx, []byte(key))
	if errors.Is(err, kvd.ErrNotFound) {
		return false
	}
	require.NoError(f.T, err)
	require.True(f.T, bytes.Equal(want, got.Data), "key %s has a wrong value", key)
	return true
}

func (f *fixture) listed() (keys []string, size int64) {
	for item, err := range f.Client.List(f.ctx, nil, core.KeysOnly()) {
		require.NoError(f.T, err)
		keys = append(keys, string(item.Key))
		size += item.Size
	}
	return keys, size
}

func (f *fixture) manifest(key string) layout.Manifest {
	resp, err := f.LeaderKV().Get(f.ctx, &kvdv1.GetRequest{NamespaceId: f.id, Key: []byte(key)})
	require.NoError(f.T, err)
	m, err := layout.DecodeManifest(resp.GetManifest())
	require.NoError(f.T, err)
	return m
}

// loseLastChunk removes a value's last chunk from all tiers.
func (f *fixture) loseLastChunk(key string) {
	m := f.manifest(key)
	for _, n := range f.Nodes {
		if n != nil {
			n.Cache.ReadThrough.DropChunk(n.Cluster.Namespaces.ByID(f.id), m.EvictableChunk(key, m.Chunks()-1))
		}
	}
}

// chunks waits for any releases, and returns the number of the namespace's chunks on all drives.
func (f *fixture) chunks() (total int) {
	time.Sleep(servertest.ChunkGrace + 3*time.Second)
	for _, n := range f.Nodes {
		total += n.Cache.Disk.Namespaces()[f.id].Entries
	}
	return total
}

// requireChunks checks how many values of the size large the drives hold.
func (f *fixture) requireChunks(values int) {
	f.T.Helper()
	require.Equal(f.T, values*large/servertest.ChunkSize, f.chunks())
}
