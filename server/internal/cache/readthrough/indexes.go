package readthrough

import (
	"context"
	"errors"
	"fmt"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/diskcache"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/layout"
)

// Caching listings
//
// A client looks up each sample in an index, the sorted listing of a revision. If the index is too
// large for the client's memory, every lookup of a shuffled epoch reads a block of it. Indexes are
// replicated on a few servers, which could not keep up with that.
//
// An index is immutable, so nodes cache it like an object of the origin. Its key is its
// layout.IndexKey, which no such object can have. Owners, tiers, quotas, failover and one-sided READs
// thus all apply. There are three differences:
//
//   - A miss is loaded from any replica, or else from the saved cluster state (catalog.Store.OpenIndex).
//     It needs neither a quorum nor the origin.
//   - A miss always loads the whole chunk, which may displace the namespace's data from a full disk
//     tier. An epoch reads a sample once, but a chunk of the index some 30,000 times.
//   - Reads count as neither hits nor misses. Users read those figures as statements about their data.
//
// Jobs read the replicas instead. They scan an index once, and must notice if it is damaged there.

const (
	// maxIndexLoads limits the chunks of a namespace's indexes that a node loads at once.
	maxIndexLoads = 8
	// indexWriteWait is how long a reader waits for the disk tier to take a chunk of an index.
	indexWriteWait = 10 * time.Millisecond
)

// indexObject returns the object as which nodes cache the index of a revision.
func indexObject(namespace uint32, r *kvdv1.Revision) origin.Object {
	key := layout.IndexKey(namespace, r.GetIndex())
	return origin.Object{Key: string(key), Size: r.GetIndexBytes(), Version: layout.IndexVersion}
}

// indexID returns the ID of the namespace's index that an object stands for, or zero if there is none.
// It accepts only one name for each index, or a client could fill the cache with duplicates.
func (st *store) indexID(o origin.Object) uint64 {
	if o.Version != layout.IndexVersion {
		return 0
	}
	id, ok := layout.ParseIndexKey(st.namespace, []byte(o.Key))
	if !ok || o.Key != string(layout.IndexKey(st.namespace, id)) {
		return 0
	}
	return id
}

func (c *chunk) inIndex() bool { return c.indexID != 0 }

// loadIndexChunks reads chunks of an index from where it is stored, and calls finish for each.
func (st *store) loadIndexChunks(ctx context.Context, wanted []*chunk, finish finishFunc) {
	for _, c := range wanted {
		if err := st.readIndexChunk(ctx, c, func(b blocks) { finish(c, b, nil) }); err != nil {
			finish(c, blocks{}, indexStatus(err))
		}
	}
}

// readIndexChunk reads a chunk of an index from where it is stored, and passes it to use.
func (st *store) readIndexChunk(ctx context.Context, c *chunk, use func(blocks)) error {
	if err := st.indexLoads.Acquire(ctx, 1); err != nil {
		return err
	}
	defer st.indexLoads.Release(1)
	file := st.catalogs.OpenIndex(st.namespace, c.indexID)
	size, err := file.Size(ctx)
	if err != nil {
		return err
	}
	if size != c.object.Size {
		return fmt.Errorf("%w: it has %d bytes, want %d", index.ErrDamaged, size, c.object.Size)
	}
	buf := newHeapBuffer(c.size)
	defer buf.release()
	if err := file.Read(ctx, []index.Read{{Offset: c.index * layout.ChunkSize, Dst: buf.data}}); err != nil {
		return err
	}
	b := hashChunk(buf, 0, c.size)
	b.tier = kvdv1.Tier_TIER_PEER
	use(b)
	return nil
}

// indexStatus converts the error of loading an index to a status error. Unless the index is damaged,
// the client then asks another node, which may reach a replica or the saved state.
func indexStatus(err error) error {
	if errors.Is(err, index.ErrDamaged) {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_DAMAGED_INDEX, "%v", err)
	}
	return rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
		"read an index: %s; start a server that has a replica, or see kvctl cluster health", rpcerr.Item(err).GetMessage())
}

// storeIndexChunk writes a chunk of an index to the disk tier even if that is full. A write that has
// been queued continues after the wait, and the next miss repeats one that has failed.
func (st *store) storeIndexChunk(ctx context.Context, c *chunk, data []byte) {
	ctx, cancel := context.WithTimeout(ctx, indexWriteWait)
	defer cancel()
	st.storeOnDisk(ctx, c, data, diskcache.EvictOwn)
}

// cachedIndex is the index.File for this node's own lookups. Like a client, it reads ranges from the
// owners of their chunks.
type cachedIndex struct {
	store  *store
	object origin.Object
}

func (st *store) openIndex(r *kvdv1.Revision) index.File {
	return cachedIndex{store: st, object: indexObject(st.namespace, r)}
}

func (f cachedIndex) Size(context.Context) (int64, error) { return f.object.Size, nil }

func (f cachedIndex) Read(ctx context.Context, reads []index.Read) error {
	m := layout.Manifest{Size: f.object.Size, ChunkSize: layout.ChunkSize}
	for _, read := range reads {
		dst := read.Dst
		for span := range m.Spans(read.Offset, int64(len(dst))) {
			part := &kvdv1.ByteRange{Offset: uint32(span.Offset), Length: uint32(span.Length)}
			err := f.store.readAtOwner(ctx, &chunks.Chunk{Object: f.object, Index: span.Index, Range: part}, dst)
			if rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_DAMAGED_INDEX {
				return fmt.Errorf("%w: %s", index.ErrDamaged, rpcerr.Item(err).GetMessage())
			}
			if err != nil {
				return err
			}
			dst = dst[span.Length:]
		}
	}
	return nil
}

// readAtOwner copies a range of a chunk to dst from the chunk's owner, which may be this node.
func (st *store) readAtOwner(ctx context.Context, request *chunks.Chunk, dst []byte) error {
	use := func(_ *chunks.Chunk, data *[]byte) {
		copy(dst, *data)
		protoalias.Buffers.Put(data)
	}
	batch := []*chunks.Chunk{request}
	st.cluster.FromOwners(ctx, chunks.Read{Namespace: st.info, Chunks: batch, Use: use})
	if request.Used || request.Err != nil {
		return request.Err
	}
	owned, _, err := parseChunks(chunks.NewRequest(st.namespace, kvdv1.FetchRequest_MODE_READ, batch), st.identify)
	if err != nil {
		return err
	}
	c := owned[0]
	d := readDestination{store: st, backing: st, reply: &reply{}}
	if !d.cached(ctx, c) {
		st.load(ctx, owned, d, func(*chunk) {})
	}
	if failure := c.result.GetError(); failure != nil {
		return rpcerr.FromItem(failure)
	}
	use(request, c.inline)
	return nil
}
