package cache_test

import (
	"bufio"
	"bytes"
	"context"
	"encoding/hex"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/zeebo/xxh3"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/simnic"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cache"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/diskcache"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// An inventedListing lists objects that the origin does not have, with names like ImageNet's.
type inventedListing struct {
	id      uint64 // of its index
	objects int64
	padding int // bytes added to each version, which make a large index of few objects
}

func (l inventedListing) entry(position int64) index.Entry {
	dir := strconv.FormatInt(10_000_000+1234*(position/10_000), 10)
	file := strconv.FormatInt(10_000_000+7*(position%10_000), 10)
	key := "train/n" + dir + "/n" + dir + "_" + file + ".JPEG"
	hash := xxh3.HashString128(key)
	etag := hash.Bytes()
	return index.Entry{
		Key:     key,
		Size:    20_000 + int64(hash.Lo%200_000),
		ModTime: 1_700_000_000_000 + 1000*int64(hash.Hi%3600),
		Version: hex.EncodeToString(etag[:]) + strings.Repeat("-", l.padding),
	}
}

// publish adds a listing as a revision without the cost of a job, and returns its ID.
func publish(c *servertest.CacheFixture, l inventedListing) string {
	f, err := os.Create(filepath.Join(c.T.TempDir(), "index"))
	require.NoError(c.T, err)
	defer f.Close()
	buffered := bufio.NewWriterSize(f, 1<<20)
	ns := c.Nodes[0].Cluster.Namespaces.ByName("data")
	w := index.NewWriter(buffered, ns.GetOrigin())
	for position := range l.objects {
		if err := w.Add(l.entry(position)); err != nil {
			c.T.Fatal(err)
		}
	}
	require.NoError(c.T, w.Close())
	require.NoError(c.T, buffered.Flush())

	built := io.NewSectionReader(f, 0, w.Size())
	r, err := index.NewView(index.NewReader(index.Section(built), nil)).Revision(c.Ctx, ns.GetOrigin(), "train/")
	require.NoError(c.T, err)
	store := c.Nodes[0].Cache.Catalogs
	require.NoError(c.T, store.PutIndex(c.Ctx, c.NamespaceID(), l.id, built))
	_, err = store.Update(c.Ctx, c.NamespaceID(), func(current catalog.Catalog) error {
		current.Add(catalog.NewRevision(r, l.id, w.Size()), time.Now())
		return nil
	})
	require.NoError(c.T, err)
	return r.ID
}

// indexChunks returns the chunks of the indexes of the namespace "data", as a node knows them.
func indexChunks(c *servertest.CacheFixture, node int) (keys []diskcache.Key) {
	scope := cacheScope(c, "data")
	current, err := c.Nodes[node].Cache.Catalogs.Read(c.Ctx, scope.Namespace)
	require.NoError(c.T, err)
	for _, p := range current.Revisions {
		key := layout.IndexKey(scope.Namespace, p.Index)
		m := scope.Manifest(key, layout.IndexVersion, p.IndexBytes)
		for i := range m.Chunks() {
			keys = append(keys, diskcache.Key{
				Namespace: scope.Namespace,
				ID:        layout.MakeCacheKey(m.ID, i),
				Placement: scope.Placement(key, i),
				Index:     i,
				Size:      m.ChunkLen(i),
			})
		}
	}
	return keys
}

// dataOnDisk returns the number of chunks in a node's disk tier, other than those of indexChunks.
func dataOnDisk(c *servertest.CacheFixture, node int) int {
	disk := c.Nodes[node].Cache.Disk
	entries := disk.Stats().Entries
	for _, key := range indexChunks(c, node) {
		if disk.Contains(key) {
			entries--
		}
	}
	return entries
}

// lookUp finds and checks random objects of a listing, in batches. Half are found by position, as by a
// dataset, and half by key, as by a mount.
func lookUp(c *servertest.CacheFixture, cl *core.Client, l inventedListing, rng *rand.Rand, samples int) {
	const batch = 50
	listing, err := cl.Listing(c.Ctx, []byte("train/"))
	require.NoError(c.T, err)
	for range samples / (2 * batch) {
		positions := make([]int64, batch)
		for i := range positions {
			positions[i] = rng.Int64N(l.objects)
		}
		items, err := listing.Items(c.Ctx, positions)
		require.NoError(c.T, err)
		for i, item := range items {
			require.Equal(c.T, l.entry(positions[i]).Key, string(item.Key))
		}
		for range batch {
			want := l.entry(rng.Int64N(l.objects))
			r, err := cl.Open(c.Ctx, []byte(want.Key))
			require.NoError(c.T, err)
			require.Equal(c.T, want.Size, r.Size())
			require.NoError(c.T, r.Close())
		}
	}
}

// touchLeaves looks up enough objects to read every block of a listing, as a first epoch does.
func touchLeaves(c *servertest.CacheFixture, cl *core.Client, l inventedListing) {
	listing, err := cl.Listing(c.Ctx, []byte("train/"))
	require.NoError(c.T, err)
	var positions []int64
	for position := int64(0); position < l.objects; position += int64(4000 / (60 + l.padding)) {
		positions = append(positions, position)
	}
	_, err = listing.Items(c.Ctx, positions)
	require.NoError(c.T, err)
}

// receivedBytes counts what clients receive, over gRPC and by one-sided READs.
type receivedBytes struct{ total, fromServers, overGRPC atomic.Int64 }

func (r *receivedBytes) add(n int, fromServer bool) {
	r.total.Add(int64(n))
	if fromServer {
		r.fromServers.Add(int64(n))
	}
}

func (r *receivedBytes) reset() {
	r.total.Store(0)
	r.fromServers.Store(0)
	r.overGRPC.Store(0)
}

type meteredSocket struct {
	net.Conn
	received *receivedBytes
	toServer bool
}

func (s meteredSocket) Read(p []byte) (int, error) {
	n, err := s.Conn.Read(p)
	s.received.add(n, s.toServer)
	s.received.overGRPC.Add(int64(n))
	return n, err
}

// meteredNIC wraps a simnic provider, on whose fabric the servers' hosts have "server" in their names.
type meteredNIC struct {
	rdma.Provider
	received *receivedBytes
}

func (n meteredNIC) NewInitiator(cfg rdma.InitiatorConfig) (rdma.Initiator, error) {
	initiator, err := n.Provider.NewInitiator(cfg)
	return meteredInitiator{initiator, n.received}, err
}

type meteredInitiator struct {
	rdma.Initiator
	received *receivedBytes
}

func (i meteredInitiator) Prepare(ctx context.Context) (rdma.Dial, error) {
	dial, err := i.Initiator.Prepare(ctx)
	return meteredDial{dial, i.received}, err
}

type meteredDial struct {
	rdma.Dial
	received *receivedBytes
}

func (d meteredDial) Connect(ctx context.Context, answer []byte) (rdma.Conn, error) {
	conn, err := d.Dial.Connect(ctx, answer)
	if err != nil {
		return nil, err
	}
	return meteredReads{conn, d.received, bytes.Contains(answer, []byte("server"))}, nil
}

type meteredReads struct {
	rdma.Conn
	received *receivedBytes
	toServer bool
}

func (c meteredReads) Post(b *rdma.Batch) {
	for _, read := range b.Reads {
		c.received.add(len(read.Dst), c.toServer)
	}
	c.Conn.Post(b)
}

func TestListingBytesPerSample(t *testing.T) {
	testListingBytesPerSample(t, inventedListing{id: 1, objects: 30_000, padding: 400}, 4<<20, 1000)
}

func TestListingBytesPerSampleOfTenMillion(t *testing.T) {
	testutil.Slow(t)
	testListingBytesPerSample(t, inventedListing{id: 1, objects: 10_000_000}, machine.Size{}.IndexCacheBytes(), 5000)
}

// testListingBytesPerSample counts what the lookups of a later shuffled epoch cost a client whose cache is
// too small for the listing, and one on a large host.
func testListingBytesPerSample(t *testing.T, l inventedListing, cacheBytes, samples int) {
	const servers, cacheNodes = 3, 5
	servertest.Virtual(t, func(t *testing.T) {
		// With clock.System itself the fabric would spin, which stops virtual time.
		fabric, err := simnic.New(simnic.Config{Clock: struct{ clock.Clock }{clock.System}})
		require.NoError(t, err)
		t.Cleanup(fabric.Close)
		hosts := 0
		onHost := func(kind string) func(*server.Config) {
			return func(cfg *server.Config) {
				hosts++
				cfg.Providers = []rdma.Provider{fabric.Host(fmt.Sprint(kind, hosts))}
				cfg.ArenaBytes = 512 << 20
				cfg.DiskCacheBytes = 1 << 30
			}
		}
		c := servertest.StartCache(t, servers, onHost("server"))
		c.AddCacheNodes(cacheNodes, onHost("cache"))
		id := publish(c, l)
		time.Sleep(5 * time.Second) // for all nodes to agree on the owners

		var received receivedBytes
		var serverAddrs []string
		for _, n := range c.Nodes[:servers] {
			serverAddrs = append(serverAddrs, n.Address())
		}
		c.ClientConfig.Providers = []rdma.Provider{meteredNIC{fabric.Host("client"), &received}}
		c.ClientConfig.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := servertest.Dial(ctx, addr)
			if err != nil {
				return nil, err
			}
			return meteredSocket{conn, &received, slices.Contains(serverAddrs, addr)}, nil
		}
		rng := rand.New(rand.NewPCG(1, 2))
		laterEpoch := func(transport string, cacheBytes int) (perSample int) {
			c.ClientConfig.Transport = transport
			c.ClientConfig.IndexCacheBytes = cacheBytes
			job := c.At(id)
			touchLeaves(c, job, l)
			time.Sleep(reportDelay)
			received.reset()
			lookUp(c, job, l, rng, samples)
			require.Zero(t, job.Stats().Chunks, "a listing is not data")
			return int(received.total.Load()) / samples
		}

		var size, ownedByServers float64
		for _, key := range indexChunks(c, 0) {
			size += float64(key.Size)
			owns := func(n *servertest.Node) bool { return cache.OwnedChunks(n.Cluster.Members)(key.Placement) }
			if slices.ContainsFunc(c.Nodes[:servers], owns) {
				ownedByServers += float64(key.Size)
			}
		}
		for _, transport := range []string{"simnic", kvd.TransportGRPC} {
			perSample := laterEpoch(transport, cacheBytes)
			share := float64(received.fromServers.Load()) / float64(received.total.Load())
			t.Logf("%s: %d bytes per sample of an index of %.0f MB; the servers own %.0f%% and sent %.0f%%",
				transport, perSample, size/1e6, 100*ownedByServers/size, 100*share)
			require.InDelta(t, 5000, perSample, 1000, "a lookup reads one leaf")
			require.InDelta(t, ownedByServers/size, share, 0.1)
			if transport != kvd.TransportGRPC {
				require.Less(t, received.overGRPC.Load(), received.total.Load()/100)
			}
		}
		require.Zero(t, laterEpoch("simnic", machine.Size{Memory: 1 << 40}.IndexCacheBytes()))

		usage, _, err := c.Admin.Usage(c.Ctx)
		require.NoError(t, err)
		u := usage[c.NamespaceID()]
		require.Zero(t, u.ReadFromMemory+u.ReadFromDisk+u.ReadFromPeer+u.ReadFromOrigin, "no value has been read")
		require.InEpsilon(t, size, u.DiskTierBytes, 0.05, "the cluster caches one copy")
		require.Zero(t, c.Driver.Requests.Load())
	})
}

func TestCachedListingOutlivesOwnersAndServers(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		l := inventedListing{id: 1, objects: 5000, padding: 400}
		added := c.AddCacheNodes(2)
		owner, next := added[0], added[1]
		time.Sleep(5 * time.Second)
		members, _ := c.Nodes[0].Cluster.Members.Members()
		score := func(node int) float64 {
			id := c.Nodes[node].Cluster.Members.NodeID()
			m := members[slices.IndexFunc(members, func(m *kvdv1.Member) bool { return m.GetNodeId() == id })]
			placement := cacheScope(c, "data").Placement(layout.IndexKey(c.NamespaceID(), l.id), 0)
			return placement.Score(m.GetCacheId(), m.GetCacheWeight())
		}
		for score(owner) < score(next) || score(next) < score(0) {
			l.id++
		}
		id := publish(c, l)
		c.ClientConfig.IndexCacheBytes = 1 << 20
		job := c.At(id)
		touchLeaves(c, job, l)
		c.StopNode(owner)
		touchLeaves(c, job, l)

		c.StopNode(0)
		c.StopNode(next)
		c.MustStart(next)
		lookUp(c, job, l, rand.New(rand.NewPCG(1, 2)), 100)
	})
}

func TestListingDisplacesDataFromAFullCache(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		l := inventedListing{id: 1, objects: 5000, padding: 400}
		id := publish(c, l)
		var keys [][]byte
		for i := range 16 {
			keys = append(keys, c.WriteFile(fmt.Sprint("unlisted/", i), slotSample))
		}
		for range 4 {
			time.Sleep(time.Second)
			c.Epoch(c.Client, keys...)
		}
		disk := c.Nodes[0].Cache.Disk
		require.NotZero(t, disk.Stats().DeclinedWrites)
		touchLeaves(c, c.At(id), l)
		time.Sleep(time.Second)
		for _, key := range indexChunks(c, 0) {
			require.True(t, disk.Contains(key), "chunk %d", key.Index)
		}
	}, func(cfg *server.Config) {
		cfg.ArenaBytes = 4 << 20
		cfg.DiskCacheBytes = 8 << 20
	})
}

func TestListingIsCachedOnlyUnderItsOwnName(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		c.WriteFile("t/a", 1)
		c.Listing("t/")
		c.CreateCache("other")
		own := c.NamespaceID()
		other := cacheScope(c, "other").Namespace
		current, err := c.Nodes[0].Cache.Catalogs.Read(c.Ctx, own)
		require.NoError(t, err)
		p := current.Revisions[0]
		key := layout.IndexKey(own, p.Index)
		served := func(namespace uint32, key []byte, version string, size int64) bool {
			ctx, cancel := context.WithCancel(c.Ctx)
			defer cancel()
			stream, err := kvdv1.NewCacheClient(c.Conns[0]).Fetch(ctx)
			require.NoError(t, err)
			require.NoError(t, stream.Send(&kvdv1.FetchRequest{
				NamespaceId: namespace,
				Mode:        kvdv1.FetchRequest_MODE_READ,
				Chunks:      []*kvdv1.FetchRequest_Chunk{{Key: key, Version: []byte(version), Size: size}},
			}))
			for {
				resp, err := stream.Recv()
				require.NoError(t, err)
				if results := resp.GetResults(); len(results) > 0 {
					return results[0].GetError() == nil
				}
			}
		}
		require.True(t, served(own, key, layout.IndexVersion, p.IndexBytes))
		require.False(t, served(other, key, layout.IndexVersion, p.IndexBytes))
		require.False(t, served(other, layout.IndexKey(other, p.Index), layout.IndexVersion, p.IndexBytes))
		require.False(t, served(own, key, layout.IndexVersion, p.IndexBytes-1))
		require.False(t, served(own, key, "v2", p.IndexBytes))
		padded := fmt.Appendf(layout.IndexKeyPrefix(own), "0%x", p.Index)
		require.False(t, served(own, padded, layout.IndexVersion, p.IndexBytes))
		require.Equal(t, 1, c.Nodes[0].Cache.Disk.Stats().Entries)

		measured, err := c.Client.Warm(c.Ctx, []byte("t/"), kvd.WarmOptions{MeasureOnly: true})
		require.NoError(t, err)
		require.Zero(t, measured.CachedBytes)
		evictAll(c)
		require.Zero(t, c.Nodes[0].Cache.Disk.Stats().Entries)
	})
}
