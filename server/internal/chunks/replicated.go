package chunks

import (
	"context"
	"errors"
	"fmt"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/router"
	"github.com/kvd-io/kvd/storage/layout"
)

// parallelReads is the number of a value's chunks that ReadValue reads at a time.
const parallelReads = 4

// ErrMissing means that a value lacks one of its chunks.
var ErrMissing = errors.New("is missing")

// Replicas reads this node's replicas. kv.Service implements it.
type Replicas interface {
	ShardOf(key []byte) uint32
	ReadRecord(context.Context, *kvdv1.GetRequest) (*kvdv1.GetResponse, error)
	ReadIntact(namespace uint32, key, dst []byte) bool
}

// ReadValue fills dst with the bytes at an offset of a value that is not in an origin, from this node's
// replicas and copies where it has them. An error wraps ErrMissing or is a status error.
func (r *Reader) ReadValue(ctx context.Context, namespace uint32, m layout.Manifest, offset int64, dst []byte) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(parallelReads)
	for span := range m.Spans(offset, int64(len(dst))) {
		part := dst[:span.Length]
		dst = dst[span.Length:]
		group.Go(func() error { return r.readSpan(ctx, namespace, span, part) })
	}
	return group.Wait()
}

func (r *Reader) readSpan(ctx context.Context, namespace uint32, span layout.Span, dst []byte) error {
	if span.ID.InPieces() {
		return r.readWritten(ctx, namespace, span, dst)
	}
	key := layout.ChunkKey(span.ID, span.Index)
	if span.Length == span.ChunkLen && r.cfg.Replicas.ReadIntact(namespace, key, dst) {
		return nil
	}
	stored, err := r.ReadImmutable(ctx, namespace, key)
	if err != nil {
		return err
	}
	if len(stored.GetValue()) != span.ChunkLen {
		return fmt.Errorf("chunk %d %w", span.Index, ErrMissing)
	}
	copy(dst, stored.GetValue()[span.Offset:])
	return nil
}

// ReadImmutable reads a key whose value never changes, such as a chunk or the manifest of an index.
// Any replica's copy is correct, but only the leader can confirm that there is none.
func (r *Reader) ReadImmutable(ctx context.Context, namespace uint32, key []byte) (*kvdv1.GetResponse, error) {
	route := router.Route{Shard: r.cfg.Replicas.ShardOf(key)}
	read := func(consistency kvdv1.Consistency) (*kvdv1.GetResponse, error) {
		req := &kvdv1.GetRequest{NamespaceId: namespace, Key: key, Consistency: consistency}
		return router.Call(ctx, r.cfg.Router, route, kvdv1.Peer_ReadRecord_FullMethodName, req, r.cfg.Replicas.ReadRecord)
	}
	stored, err := read(kvdv1.Consistency_CONSISTENCY_STALE)
	if err != nil || stored.GetFound() {
		return stored, err
	}
	return read(kvdv1.Consistency_CONSISTENCY_LINEARIZABLE)
}
