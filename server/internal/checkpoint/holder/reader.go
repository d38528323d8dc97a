package holder

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/piece"
)

const (
	// maxRounds limits how often one read asks a chunk's holders, if they are busy or repair keeps
	// moving the data.
	maxRounds = 10
	// maxCachedSpans limits the number of entries in Reader.locations, the cache of where chunks
	// are stored.
	maxCachedSpans = 4096
)

// Locator finds the records of pieces, which say on which nodes a value's chunks are stored.
// pieces.Client implements it.
type Locator interface {
	Locate(context.Context, *kvdv1.LocatePiecesRequest) (*kvdv1.LocatePiecesResponse, error)
}

// ReaderConfig configures a Reader. All fields are required.
type ReaderConfig struct {
	NodeID     uint64
	Store      *piece.Store
	Chunks     *chunks.Reader
	Directory  Locator
	Namespaces auth.Namespaces
}

// A Reader reads the chunks of write-back values, from this node's drives or from other holders. It
// performs no authorization, and is safe for concurrent use.
type Reader struct {
	cfg ReaderConfig
	// locations caches the records that list each piece's holders. An outdated record is harmless:
	// a sealed piece never changes, so the reader may ask a node that no longer has the data, but
	// cannot receive wrong data.
	locations *lru.Cache[span, []*kvdv1.Piece]
}

// NewReader returns a Reader.
func NewReader(cfg ReaderConfig) *Reader {
	locations, _ := lru.New[span, []*kvdv1.Piece](maxCachedSpans) // The size is positive.
	return &Reader{cfg: cfg, locations: locations}
}

func pieceChunk(namespace uint32, c *chunks.Chunk) piece.Chunk {
	return piece.Chunk{Namespace: namespace, Blob: c.Blob, Index: c.Index, Size: c.Size()}
}

// A span is an aligned run of layout.PieceChunks chunks of one blob. Every piece lies
// within one span.
type span struct {
	namespace uint32
	blob      layout.ValueID
	first     int64
}

// locate looks up and caches the records that say which nodes store the chunks in s. lost
// identifies, by the index of its first chunk, each piece whose nodes are presumed dead or whose
// value must now be read from the origin. If stale is set, any replica of the shard may answer, and
// lost is empty.
func (r *Reader) locate(ctx context.Context, s span, stale bool) (pieces []*kvdv1.Piece, lost []int64, err error) {
	resp, err := r.cfg.Directory.Locate(ctx, &kvdv1.LocatePiecesRequest{
		NamespaceId: s.namespace,
		BlobId:      s.blob[:],
		FirstChunk:  s.first,
		Chunks:      layout.PieceChunks,
		Stale:       stale,
	})
	if err == nil {
		r.locations.Add(s, resp.GetPieces())
	}
	return resp.GetPieces(), resp.GetLost(), err
}

// FromHolders reads chunks of write-back values from their holders. Afterwards, each chunk has
// either been passed to read.Use or has a status error: REASON_ORIGIN_CHANGED if its piece no
// longer exists, REASON_VALUE_LOST if no member has the chunk, or another error if a retry may
// succeed. This node's own copies are tried last, because callers have usually tried them already.
func (r *Reader) FromHolders(ctx context.Context, read chunks.Read) {
	spanOf := func(c *chunks.Chunk) span {
		return span{read.Namespace.GetId(), c.Blob, c.Index - c.Index%layout.PieceChunks}
	}
	for rest := read.Chunks; len(rest) > 0; {
		s := spanOf(rest[0])
		n := slices.IndexFunc(rest, func(c *chunks.Chunk) bool { return spanOf(c) != s })
		if n < 0 {
			n = len(rest)
		}
		r.fromSpan(ctx, read, s, slices.Clone(rest[:n]))
		rest = rest[n:]
	}
}

// fromSpan reads the pending chunks, which all lie in s, on behalf of FromHolders. It first asks
// the nodes that the cached location records name. While chunks are missing, it gets the current
// records from the shard's leader and tries again, until the records no longer change.
func (r *Reader) fromSpan(ctx context.Context, read chunks.Read, s span, pending []*chunks.Chunk) {
	pieces, _ := r.locations.Get(s)
	if pieces == nil {
		// The chunks' locations are not cached, so ask any replica of the shard for them. An error
		// is ignored, because the loop below asks the shard's leader if chunks are still missing.
		pieces, _, _ = r.locate(ctx, s, true)
	}
	delays := backoff.Backoff{Min: 50 * time.Millisecond, Max: time.Second}
	var err error
	var lost []int64
	// upToDate is set once the shard's leader has confirmed that the chunks were requested from the
	// right nodes. Until then, a missing chunk may only have moved, so it must not be reported as
	// lost.
	upToDate := false
	for range maxRounds {
		for _, p := range pieces {
			r.fromPiece(ctx, read, p, pending)
		}
		pending = slices.DeleteFunc(pending, func(c *chunks.Chunk) bool { return c.Used })
		if len(pending) == 0 {
			return
		}
		if slices.ContainsFunc(pending, (*chunks.Chunk).Busy) && syncutil.Sleep(ctx, delays.Next()) {
			continue
		}
		asked := pieces
		pieces, lost, err = r.locate(ctx, s, false)
		upToDate = err == nil && slices.EqualFunc(asked, pieces, func(a, b *kvdv1.Piece) bool { return proto.Equal(a, b) })
		if err != nil || upToDate {
			break
		}
	}
	for _, c := range pending {
		i := slices.IndexFunc(pieces, func(p *kvdv1.Piece) bool { return covers(p, c) })
		switch {
		case c.Busy():
		case upToDate && i < 0:
			c.Err = rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_CHANGED, "a chunk of the value no longer exists")
		case upToDate && (c.Err == nil || slices.Contains(lost, pieces[i].GetFirstChunk())):
			c.Err = rpcerr.New(kvdv1.ErrorDetail_REASON_VALUE_LOST,
				"the value was lost: no node that answers has an intact copy of its chunk %d; "+
					"kvctl flush URL names the lost files, and the remedy", c.Index)
		default:
			cause := cmp.Or(c.Err, err, errors.New("they keep changing"))
			c.Err = rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 100*time.Millisecond,
				"cannot read chunk %d of the value from the nodes that hold it: %s", c.Index, rpcerr.Item(cause).GetMessage())
		}
	}
}

// covers reports whether the piece p includes a chunk with the index and size of c.
func covers(p *kvdv1.Piece, c *chunks.Chunk) bool {
	i := c.Index - p.GetFirstChunk()
	contents := piece.Contents{ChunkSize: int(p.GetChunkSize()), Size: p.GetSize()}
	return i >= 0 && i < int64(contents.Chunks()) && contents.ChunkLen(int(i)) == c.Size()
}

// fromPiece reads the chunks of batch that belong to p, asking one holder after another. If every
// holder answers that it lacks a chunk, the chunk is left with neither data nor an error.
func (r *Reader) fromPiece(ctx context.Context, read chunks.Read, p *kvdv1.Piece, batch []*chunks.Chunk) {
	wanted := slices.DeleteFunc(slices.Clone(batch), func(c *chunks.Chunk) bool { return !covers(p, c) })
	if len(wanted) == 0 {
		return
	}
	failures := map[*chunks.Chunk]error{}
	for _, node := range r.holders(p, wanted[0]) {
		for _, c := range wanted {
			c.Err = nil
		}
		if node == r.cfg.NodeID {
			r.fromOwnCopy(ctx, read, wanted)
		} else {
			r.cfg.Chunks.FromHolder(ctx, node, read, wanted)
		}
		wanted = slices.DeleteFunc(wanted, func(c *chunks.Chunk) bool { return c.Used })
		if len(wanted) == 0 {
			return
		}
		for _, c := range wanted {
			failures[c] = cmp.Or(failures[c], c.Err)
		}
	}
	for _, c := range wanted {
		c.Err = failures[c]
	}
}

// holders returns the members that may have a piece, in the order in which to ask them for a chunk.
func (r *Reader) holders(p *kvdv1.Piece, c *chunks.Chunk) []uint64 {
	synced := map[uint64]bool{}
	for _, held := range p.GetCopies() {
		synced[held.GetNodeId()] = synced[held.GetNodeId()] || held.GetSynced()
	}
	others := r.cfg.Chunks.RankHolders(p.GetNamespaceId(), c, synced)
	return append(others, r.cfg.NodeID)
}

// fromOwnCopy reads those chunks of batch that this node has on its own drives.
func (r *Reader) fromOwnCopy(ctx context.Context, read chunks.Read, batch []*chunks.Chunk) {
	for _, c := range batch {
		wanted := pieceChunk(read.Namespace.GetId(), c)
		if !r.cfg.Store.Has(wanted) {
			continue
		}
		data := protoalias.Buffers.Get(c.Size())
		err := r.cfg.Store.ReadAt(ctx, wanted, *data, 0)
		if err == nil {
			c.Used = true
			read.Use(c, data)
			continue
		}
		protoalias.Buffers.Put(data)
		if !piece.Lacks(err) {
			c.Err = err
		}
	}
}

// loadSpan reads a range of one chunk from this node's drives if it can, and otherwise from other
// holders.
func (r *Reader) loadSpan(ctx context.Context, namespace uint32, s layout.Span) (segment, error) {
	c := chunks.WriteBackChunk(s.ID, s.Index, s.ChunkLen)
	own, cancel := context.WithTimeout(ctx, chunks.OwnCopyTimeout)
	defer cancel()
	if data, free, err := r.cfg.Store.Load(own, pieceChunk(namespace, c), s.Offset, s.Length); err == nil {
		return segment{data, free}, nil
	}
	ns, err := r.cfg.Namespaces.NamespaceByID(ctx, namespace)
	if err != nil {
		return segment{}, err
	}
	var loaded segment
	r.FromHolders(ctx, chunks.Read{Namespace: ns, Chunks: []*chunks.Chunk{c}, Use: func(_ *chunks.Chunk, data *[]byte) {
		loaded.data = (*data)[s.Offset:][:s.Length]
		loaded.free = func() { protoalias.Buffers.Put(data) }
	}})
	switch reason := rpcerr.ReasonOf(c.Err); {
	case c.Used:
		return loaded, nil
	case reason == kvdv1.ErrorDetail_REASON_ORIGIN_CHANGED, reason == kvdv1.ErrorDetail_REASON_VALUE_LOST:
		return segment{}, fmt.Errorf("chunk %d is missing", s.Index)
	}
	return segment{}, c.Err
}
