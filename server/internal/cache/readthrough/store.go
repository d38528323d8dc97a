package readthrough

import (
	"context"
	"log/slog"
	"slices"
	"sync/atomic"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"golang.org/x/sync/semaphore"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/diskcache"
	"github.com/kvd-io/kvd/storage/layout"
)

// store holds the chunks that this node caches for one namespace.
type store struct {
	namespace  uint32
	scope      layout.CacheScope
	origin     *meteredOrigin // nil if the namespace evicts
	catalogs   *catalog.Store
	cluster    *chunks.Reader
	disk       *diskcache.Cache
	memory     *arena.Shard
	backlog    backlog // empty unless the namespace evicts
	counts     *namespaceMetrics
	log        *slog.Logger
	owned      func() func(layout.KeyHash) bool // see Config.Owned
	namespaces func() []*kvdv1.NamespaceInfo    // see Config.ListNamespaces
	announcer  *announcer
	serial     uint32 // distinguishes the stores that this process has opened; never zero

	// caching admits whatever adds a chunk to a tier. Once it is closed, the store only passes reads through.
	caching *lifecycle.Gate

	// info is the namespace's record from when the store was opened. Only its immutable fields are
	// still reliable.
	info *kvdv1.NamespaceInfo
	// hasPreviousOwners means that this node joined the cluster after the namespace was created, so
	// other nodes may have cached the chunks that are now assigned to it.
	hasPreviousOwners bool
	previousOwners    circuitBreaker
	overflow          *overflowCache // shared by all namespaces
	metadata          *metadataCache // shared by all namespaces
	recentMisses      *recentMisses  // shared by all namespaces
	stamps            *stampTable    // shared by all namespaces that have an origin

	// lacksStamps means that the origin has served an object without a stamp, as every bucket does.
	lacksStamps atomic.Bool
	// missedAnnouncement means that this store or one that it has replaced has missed some stamps.
	missedAnnouncement atomic.Bool

	// These fields track the reads in progress, so that concurrent requests can share them. Each
	// role in which a node loads chunks (see roles.go) has its own set. With a single set, two
	// nodes that each asked the other for a chunk would deadlock, because each incoming request
	// would wait for the outgoing one.
	ownerFlights flights
	relayFlights flights
	hostFlights  flights
	hostReads    hostReads
	prefetched   prefetchedChunks
	firstChunks  sizeEstimator
	// awaitedBytes is the total size of the chunks that are being loaded and will need buffers for
	// clients to read.
	awaitedBytes atomic.Int64

	// prefetches has a unit for each request with MODE_PREFETCH that may be loading chunks.
	prefetches *semaphore.Weighted
	// indexLoads has a unit for each chunk of an index that may be loading.
	indexLoads *semaphore.Weighted

	seenAttributes attributeCache
	// tagged keeps open the listing indexes of the revisions that the node has found to have a tag,
	// by revision, so that it need not read the catalog for each object.
	tagged *lru.Cache[string, taggedView]
	// versionIDs remembers the origin's IDs of the overwritten or deleted object versions that the node
	// has read for tagged revisions. An object's later chunks then need neither the check of the tag
	// nor the search for the version.
	versionIDs *lru.Cache[listedVersion, string]
}

// identify sets a chunk's size and cache key from a request, and returns false if the request is
// invalid. The node computes the cache key itself from the object's name, version and size. If the
// client supplied it, the client could have one object's bytes cached as another's.
func (st *store) identify(c *chunk, wanted *kvdv1.FetchRequest_Chunk) bool {
	if len(wanted.GetBlobId()) > 0 {
		return false // The chunk belongs to a value that a client wrote, not to an origin object.
	}
	c.object = origin.Object{Key: string(wanted.GetKey()), Size: wanted.GetSize(), Version: string(wanted.GetVersion())}
	c.indexID = st.indexID(c.object)
	c.index = wanted.GetIndex()
	m := st.scope.Manifest(wanted.GetKey(), c.object.Version, c.object.Size)
	if c.index < 0 || c.index >= m.Chunks() || c.object.Version == "" {
		return false
	}
	c.key = layout.MakeCacheKey(m.ID, c.index)
	c.size = m.ChunkLen(c.index)
	c.stamp = st.stamps.get(c.key)
	return true
}

// placement returns the hash that chooses a chunk's owner.
func (st *store) placement(c *chunk) layout.KeyHash {
	return st.scope.Placement([]byte(c.object.Key), c.index)
}

// locate returns where a chunk would be read from: memory, disk or the origin.
func (st *store) locate(c *chunk) kvdv1.Tier {
	if _, ok := st.memory.Lookup(c.key[:]); ok {
		return kvdv1.Tier_TIER_MEMORY
	}
	if st.disk.Contains(st.diskKey(c)) {
		return kvdv1.Tier_TIER_DISK
	}
	return kvdv1.Tier_TIER_ORIGIN
}

// readLocal sets the results of the chunks that are in memory or on disk, and leaves the others
// unanswered.
func (st *store) readLocal(ctx context.Context, chunks []*chunk, r *reply) {
	var onDisk []*chunk
	for _, c := range chunks {
		if st.readMemory(c, r) {
			c.result.Tier = kvdv1.Tier_TIER_MEMORY
		} else if st.disk.Contains(st.diskKey(c)) {
			onDisk = append(onDisk, c)
		}
	}
	var staged []stagedRead
	var reads []func()
	for _, c := range st.checkStamps(ctx, onDisk) {
		if st.mayAddToMemory() && st.memory.ShouldLoad(c.key[:], c.size, c.length) {
			reads = append(reads, func() { st.promote(ctx, c, r) })
		} else if slot := r.newSlot(diskcache.BufferSize(c.size, c.skip, c.length)); slot != nil {
			staged = append(staged, stagedRead{c, st.diskKey(c), slot})
		} else {
			reads = append(reads, func() { st.readInline(ctx, c, r) })
		}
	}
	if len(staged) > 0 {
		reads = slices.Insert(reads, 0, func() { st.stage(ctx, staged, r) })
	}
	parallel(reads, maxDiskReads, func(read func()) { read() })
}

// readMemory delivers a chunk from the arena, and reports whether the chunk was there.
func (st *store) readMemory(c *chunk, r *reply) bool {
	switch {
	case !r.oneSided:
		_, ok := st.memory.Lookup(c.key[:])
		return ok && r.deliverInline(c, func(dst []byte) bool { return st.copyFromMemory(c, dst, c.skip) })
	case r.peer:
		// The client is another node. It gets the address of the chunk's data, past the cache
		// entry's header, and the checksum separately, so it need not parse the header. The
		// checksum was computed when the chunk was cached, so it also reveals corruption in this
		// node's memory.
		at, checksum, ok := st.memory.LocateValue(c.key[:], c.size)
		if ok {
			r.deliverAddress(c, at)
			c.result.Checksum = checksum
		}
		return ok
	default:
		at, ok := st.memory.Lookup(c.key[:])
		if ok {
			// This read is not recorded for the eviction policy. The client reads the memory
			// directly and reports such reads itself, so the read would be counted twice.
			r.deliverObject(c, at.Place)
		}
		return ok
	}
}

// copyFromMemory fills dst with a chunk's bytes at offset off. It returns false if the chunk is not
// in the arena or is damaged.
func (st *store) copyFromMemory(c *chunk, dst []byte, off int) bool {
	found, err := st.memory.ReadAt(c.key[:], c.size, dst, off)
	if err != nil {
		st.log.Error("a cached chunk is damaged in memory; check this host's RAM", "key", c.object.Key)
	}
	return found
}

// A stagedRead is a chunk that is to be read from the disk tier into a slot.
type stagedRead struct {
	chunk *chunk
	key   diskcache.Key
	slot  *buffer
}

// stage reads chunks from the disk tier into their slots and answers with the slots' addresses. It
// leaves verification to the client. It takes over the references to the slots.
func (st *store) stage(ctx context.Context, staged []stagedRead, r *reply) {
	reads := make([]diskcache.Read, len(staged))
	for i, s := range staged {
		// The disk read holds its own reference to the buffer. A slow drive may still write to the
		// buffer after ReadMany has returned, and would corrupt it if it had been reused.
		s.slot.retain()
		reads[i] = diskcache.Read{
			Key:     s.key,
			Offset:  s.chunk.skip,
			Length:  s.chunk.length,
			Buf:     s.slot.data,
			Release: s.slot.release,
		}
	}
	st.disk.ReadMany(ctx, reads)
	for i, s := range staged {
		if !reads[i].Found {
			s.slot.release()
			continue
		}
		e := reads[i].Extent
		s.chunk.result.Tier = kvdv1.Tier_TIER_DISK
		r.deliverSlot(s.chunk,
			blocks{buf: s.slot, at: e.Offset, start: e.Start, length: e.Length, checksum: e.Checksum, blockSums: e.BlockSums})
	}
}

// readInline reads a chunk from disk, verifies it, and answers with its bytes over gRPC.
func (st *store) readInline(ctx context.Context, c *chunk, r *reply) {
	if r.deliverInline(c, func(dst []byte) bool { return st.disk.ReadAt(ctx, st.diskKey(c), dst, c.skip) }) {
		c.result.Tier = kvdv1.Tier_TIER_DISK
	}
}

// promote reads a whole chunk from the disk tier and offers it to the arena. It must verify the
// chunk first, or the arena would give damaged bytes a valid checksum.
func (st *store) promote(ctx context.Context, c *chunk, r *reply) {
	buf := newHeapBuffer(c.size)
	if !st.disk.ReadAt(ctx, st.diskKey(c), buf.data, 0) {
		buf.release()
		return
	}
	c.result.Tier = kvdv1.Tier_TIER_DISK
	if at, ok := st.admit(c, buf.data); ok && r.oneSided && !r.peer {
		buf.release()
		r.deliverObject(c, at)
	} else {
		r.deliver(c, hashChunk(buf, 0, c.size))
	}
}

// readOrigin reads neighboring chunks from the origin with one request, into a buffer that the
// client can read directly if possible, and passes each chunk to use. The buffer counts against the
// origin's memory limit until the last call of use has returned.
func (st *store) readOrigin(ctx context.Context, neighbors []*chunk, d destination, use func(*chunk, blocks)) error {
	first := neighbors[0]
	size := (len(neighbors)-1)*layout.ChunkSize + neighbors[len(neighbors)-1].size
	trace := logutil.StartTrace("memory")
	defer st.origin.logIfSlow(first.object.Key, &trace)
	release, err := st.origin.reserve(ctx, first.object.Key, size)
	if err != nil {
		return err
	}
	defer release()
	trace.Enter("response")
	if err := ctx.Err(); err != nil {
		return err
	}
	ctx, answered, cancel := withGracePeriod(ctx)
	defer cancel()
	// The buffer is allocated only once the origin has begun to answer. Buffers that clients can
	// read directly are scarce, so a slow origin must not tie them up.
	var buf *buffer
	var served origin.Object
	alloc := func(o origin.Object) []byte {
		served = o
		trace.Enter("transfer")
		answered()
		if first.index == 0 {
			st.rememberAttributes(o)
		}
		// The buffer already exists if an earlier attempt failed after the origin had begun to
		// answer.
		if buf == nil {
			buf = d.newBuffer(size)
		}
		return buf.data
	}
	err = st.readVersion(ctx, first.object, first.revision, func(o origin.Object) error {
		return st.origin.readRange(ctx, o, first.index*layout.ChunkSize, size, alloc)
	})
	if buf != nil {
		defer buf.release()
	}
	if err != nil {
		return err
	}
	trace.Enter("cache")
	st.recordRead(ctx, neighbors, served)
	for i, c := range neighbors {
		use(c, hashChunk(buf, i*layout.ChunkSize, c.size))
	}
	return nil
}

// gracePeriod is how long a transfer from the origin continues after its caller has given up.
const gracePeriod = 2 * time.Second

// withGracePeriod returns the context for a request to the origin. It ends with ctx until answered is
// called, and gracePeriod later from then on. The origin has by then sent much of the data, and would
// have to send it again for the next reader.
func withGracePeriod(ctx context.Context) (_ context.Context, answered func(), cancel context.CancelFunc) {
	request, cancelRequest := context.WithCancel(context.WithoutCancel(ctx))
	var transferring atomic.Bool
	stop := context.AfterFunc(ctx, func() {
		if transferring.Load() {
			syncutil.Sleep(request, gracePeriod)
		}
		cancelRequest()
	})
	answered = func() { transferring.Store(true) }
	cancel = func() {
		stop()
		cancelRequest()
	}
	return request, answered, cancel
}

// keep offers a whole chunk to the memory and disk caches, without waiting for the disk.
func (st *store) keep(c *chunk, data []byte) {
	if !st.caching.Enter() {
		return
	}
	defer st.caching.Leave()
	st.disk.Put(st.diskKey(c), data)
	st.admit(c, data)
}

// storeOnDisk waits for the disk tier to write or decline a chunk.
func (st *store) storeOnDisk(ctx context.Context, c *chunk, data []byte, evicts diskcache.Eviction) {
	if !st.caching.Enter() {
		return
	}
	defer st.caching.Leave()
	_ = st.disk.Store(ctx, st.diskKey(c), data, evicts)
}

// admit tries to cache a verified chunk in memory. The cache's admission policy may reject it.
func (st *store) admit(c *chunk, data []byte) (layout.Place, bool) {
	if !st.caching.Enter() {
		return layout.Place{}, false
	}
	defer st.caching.Leave()
	at, ok := st.memory.Lookup(c.key[:])
	if !ok && st.mayAddToMemory() {
		at, ok = st.memory.Admit(arena.Item{Key: c.key[:], Value: data, Flags: layout.FlagLocal})
	}
	if ok && st.dropIfOutdated(c) {
		return layout.Place{}, false
	}
	return at.Place, ok
}

// release makes chunks the first that memory and drives evict.
func (st *store) release(chunks []*chunk) {
	for _, c := range chunks {
		st.memory.Release(c.key[:])
		st.disk.Release(st.diskKey(c))
	}
}

// drop removes a chunk from this node's caches in memory, on disk and on the heap.
func (st *store) drop(c *chunk) {
	st.overflow.drop(c.key)
	st.disk.Delete(st.diskKey(c))
	st.dropFromMemory(c)
}

func (st *store) dropFromMemory(c *chunk) {
	st.memory.Delete(c.key[:], layout.StateDeleted)
}

// table returns the location in client-readable memory of the hash table that indexes the
// namespace's chunks, or nil if there is no table yet.
func (st *store) table() *kvdv1.IndexTable {
	t, _, ok := st.memory.Table()
	if !ok {
		return nil
	}
	return &kvdv1.IndexTable{
		TableId:  t.ID,
		Region:   t.Place.Region,
		Offset:   t.Place.Offset,
		Buckets:  t.Buckets,
		Overflow: t.Overflow,
	}
}

// close frees the store's memory. Requests that still use the store cache nothing.
func (st *store) close() {
	st.caching.Close()
	for _, key := range st.prefetched.keys() {
		st.cachePrefetched(context.Background(), key, readDestination{store: st})
	}
	st.memory.Drop()
}
