package servertest

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// CacheFixture is a cluster whose namespace "data" caches a directory. All nodes share one driver,
// so its statistics are cluster totals. A file's contents are determined by its size.
type CacheFixture struct {
	*Cluster
	Ctx          context.Context
	Dir          string
	Driver       *FaultyDriver
	ClientConfig core.Config
	Admin        *admin.Client
	Client       *core.Client
	Sizes        map[string]int
}

// CacheShards is the number of shards of a CacheFixture.
const CacheShards = 3

// StartCache starts a CacheFixture. Its origin is empty.
func StartCache(t *testing.T, nodes int, change ...func(*server.Config)) *CacheFixture {
	c := &CacheFixture{Ctx: t.Context(), Dir: t.TempDir(), Sizes: map[string]int{}}
	dir, err := dirstore.New(c.Dir).Open("")
	require.NoError(t, err)
	c.Driver = &FaultyDriver{Driver: dir}
	store := origin.Store{URL: "s3://files/", Open: func(string) (origin.Driver, error) { return c.Driver, nil }}
	aliases := origin.Store{URL: "s3://aliases/", Open: store.Open}
	c.Cluster = Start(t, nodes, CacheShards,
		append(change, func(cfg *server.Config) { cfg.Stores = append(cfg.Stores, aliases, store) })...)
	testutil.Eventually(t, "all shards have leaders", func() bool {
		return c.AllShards(c.Configs[0].Shards, func([]uint64) bool { return true })
	})
	if nodes <= 3 { // all of them have every shard
		for shard := range c.Configs[0].Shards {
			c.LeaderOf(shard + 1)
		}
	}
	c.ClientConfig = core.Config{Config: kvd.Config{Endpoints: []string{c.Nodes[0].Address()}, Dialer: Dial}}
	if auth := c.Configs[0].Auth; auth.Mode == server.AuthTokens {
		c.ClientConfig.TokenFile = auth.RootTokenFile
		c.ClientConfig.AllowPlaintextToken = true
	}
	if virtualNet != nil {
		c.ClientConfig.Transport = kvd.TransportGRPC
	}
	c.Admin, err = admin.Dial(c.ClientConfig.Config)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.Admin.Close()) })
	c.Client = c.createCache("data", store.URL)
	c.Driver.Requests.Store(0) // creating the namespace has checked the origin
	return c
}

// WithCache runs f with a CacheFixture, in virtual time.
func WithCache(t *testing.T, nodes int, f func(*testing.T, *CacheFixture), change ...func(*server.Config)) {
	Virtual(t, func(t *testing.T) { f(t, StartCache(t, nodes, change...)) })
}

// FilesStore returns a directory under the URL that a CacheFixture's nodes have for theirs.
func FilesStore(dir string) origin.Store {
	store := dirstore.New(dir)
	store.URL = "s3://files/"
	return store
}

// CreateCache returns a client of a new cache of the fixture's directory, to which all URLs under s3://aliases lead.
func (c *CacheFixture) CreateCache(namespace string) *core.Client {
	return c.createCache(namespace, "s3://aliases/"+namespace)
}

func (c *CacheFixture) createCache(namespace, url string) *core.Client {
	_, err := c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: namespace, Origin: url})
	require.NoError(c.T, err)
	return c.Dial(namespace)
}

// Dial returns a new client of a namespace or URL, which is closed when the test ends.
func (c *CacheFixture) Dial(namespace string) *core.Client {
	cfg := c.ClientConfig
	cfg.Namespace = namespace
	cl, err := core.Dial(c.Ctx, cfg)
	require.NoError(c.T, err)
	c.T.Cleanup(func() { require.NoError(c.T, cl.Close()) })
	return cl
}

// DialThrough returns a client whose only endpoint is the node at index i.
func (c *CacheFixture) DialThrough(i int, namespace string) *core.Client {
	defer func(endpoints []string) { c.ClientConfig.Endpoints = endpoints }(c.ClientConfig.Endpoints)
	c.ClientConfig.Endpoints = []string{c.Nodes[i].Address()}
	return c.Dial(namespace)
}

// DialStalling replaces the fixture's client with one that hears nothing from the given nodes while the
// result is true.
func (c *CacheFixture) DialStalling(nodes ...*Node) (stalled *atomic.Bool) {
	stalled = new(atomic.Bool)
	c.ClientConfig.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := Dial(ctx, addr)
		if err == nil && slices.ContainsFunc(nodes, func(n *Node) bool { return n.Address() == addr }) {
			conn = stallingConn{conn, stalled}
		}
		return conn, err
	}
	c.Client = c.Dial("data")
	context.AfterFunc(c.Ctx, func() { stalled.Store(false) }) // before the clients are closed
	return stalled
}

// WriteFile writes RandomValue(size) directly to the origin, and returns the key.
func (c *CacheFixture) WriteFile(key string, size int) []byte {
	path := filepath.Join(c.Dir, key)
	require.NoError(c.T, os.MkdirAll(filepath.Dir(path), 0o700))
	require.NoError(c.T, os.WriteFile(path, RandomValue(size), 0o600))
	c.Sizes[key] = size
	return []byte(key)
}

// WriteSamples writes n small files under "train/", and returns their keys and their total size.
func (c *CacheFixture) WriteSamples(n int) (keys [][]byte, bytes uint64) {
	for i := range n {
		keys, bytes = append(keys, c.WriteFile(fmt.Sprintf("train/%04d", i), 1000+i)), bytes+uint64(1000+i)
	}
	return keys, bytes
}

// OnOrigin sets the hook of the fixture's [FaultyDriver].
func (c *CacheFixture) OnOrigin(hook func(op string) error) { c.Driver.Hook.Store(&hook) }

// Epoch reads the keys and checks that they have their latest contents. It returns how many chunks
// came from each cache tier.
func (c *CacheFixture) Epoch(cl *core.Client, keys ...[]byte) kvd.ChunkStats {
	c.T.Helper()
	before := cl.Stats()
	for i, r := range cl.GetMany(c.Ctx, core.Items(keys...), nil) {
		if !assert.NoError(c.T, r.Err) || !assert.Equal(c.T, RandomValue(c.Sizes[string(keys[i])]), r.Value.Data) {
			break
		}
	}
	return cl.Stats().Sub(before).Chunks
}

// Load reads a file, checks it and returns where its chunks came from.
func (c *CacheFixture) Load(sdk *core.Client, item kvd.Item) kvd.ChunkStats {
	before := sdk.Stats()
	r := sdk.GetMany(c.Ctx, []kvd.Item{item}, nil)[0]
	if assert.NoError(c.T, r.Err) {
		assert.True(c.T, bytes.Equal(RandomValue(c.Sizes[string(item.Key)]), r.Value.Data), "wrong contents")
	}
	return sdk.Stats().Sub(before).Chunks
}

// GetErr returns the error of reading a key.
func (c *CacheFixture) GetErr(key string) error {
	_, err := c.Client.Get(c.Ctx, []byte(key))
	return err
}

// List returns the items under a prefix, without their values.
func (c *CacheFixture) List(prefix string, opts ...core.ListOption) (items []kvd.Item) {
	c.T.Helper()
	for it, err := range c.Client.List(c.Ctx, []byte(prefix), append(opts, core.KeysOnly())...) {
		assert.NoError(c.T, err)
		items = append(items, it)
	}
	return items
}

// Names returns the keys under a prefix, separated by spaces.
func (c *CacheFixture) Names(prefix string, opts ...core.ListOption) string {
	c.T.Helper()
	var names []string
	for _, it := range c.List(prefix, opts...) {
		names = append(names, string(it.Key))
	}
	return strings.Join(names, " ")
}

// Warm loads the whole namespace into the cache.
func (c *CacheFixture) Warm(opts kvd.WarmOptions) kvd.Job {
	c.T.Helper()
	p, err := c.Client.Warm(c.Ctx, nil, opts)
	require.NoError(c.T, err)
	return p
}

// Listing lists a prefix in the origin, and returns the revision.
func (c *CacheFixture) Listing(prefix string) *core.Listing {
	c.T.Helper()
	listing, err := c.Client.Listing(c.Ctx, []byte(prefix))
	require.NoError(c.T, err)
	return listing
}

// Snapshot returns a view of a new listing of a prefix.
func (c *CacheFixture) Snapshot(prefix string) *core.Client {
	c.T.Helper()
	view, err := c.Client.At(c.Ctx, "", core.ForPrefix([]byte(prefix)))
	require.NoError(c.T, err)
	return view
}

// Pinned returns the items of a new listing of a prefix, with their handles.
func (c *CacheFixture) Pinned(prefix string) (items []kvd.Item) {
	c.T.Helper()
	for it, err := range c.Snapshot(prefix).List(c.Ctx, []byte(prefix), core.KeysOnly()) {
		require.NoError(c.T, err)
		items = append(items, it)
	}
	return items
}

// At returns a new client's view of a revision.
func (c *CacheFixture) At(revision string, opts ...core.ReadOption) *core.Client {
	c.T.Helper()
	view, err := c.Dial("data").At(c.Ctx, revision, opts...)
	require.NoError(c.T, err)
	return view
}

// NamespaceID returns the ID of the namespace "data".
func (c *CacheFixture) NamespaceID() uint32 {
	return c.Nodes[0].Cluster.Namespaces.ByName("data").GetId()
}

// OwnedChunks returns how many chunks of a file a node owns while all are healthy.
func (c *CacheFixture) OwnedChunks(key string, size int, node uint64) (chunks int) {
	reader := c.Nodes[0].Cache.Chunks
	for i := range int64(size / layout.ChunkSize) {
		if reader.Owner(reader.Nodes(), c.NamespaceID(), key, i) == node {
			chunks++
		}
	}
	return chunks
}
