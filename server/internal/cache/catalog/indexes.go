package catalog

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"github.com/zeebo/xxh3"
	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// writeWindow is the number of a listing index's chunks that are written to the cluster at
	// once.
	writeWindow = 4
	// recentChunks is the number of a listing index's chunks that an indexFile caches in memory.
	recentChunks = 4
)

// PutIndex stores a listing index in the cluster, as a large value in chunks. A running job or a
// restore in the catalog must already refer to the ID, or [Store.Sweep] may delete the index.
func (s *Store) PutIndex(ctx context.Context, namespace uint32, id uint64, data *io.SectionReader) error {
	key := layout.IndexKey(namespace, id)
	m := layout.Manifest{Size: data.Size(), ChunkSize: layout.ChunkSize}
	binary.BigEndian.PutUint32(m.ID[:], s.Local.ShardOf(key))
	_, _ = rand.Read(m.ID[4:]) // never fails
	updateBlob := func(action kvdv1.BlobOp_Action) error {
		op := &kvdv1.BlobOp{Action: action, Id: m.ID[:], NamespaceId: namespace, Key: key}
		return applied(s.write(ctx, key, &kvdv1.Command{Op: &kvdv1.Command_Blob{Blob: op}}))
	}
	put := func(op *kvdv1.PutOp) (kvdv1.WriteOutcome, error) {
		return s.write(ctx, op.Key, &kvdv1.Command{Op: &kvdv1.Command_Put{Put: op}})
	}

	renewed := time.Now()
	if err := updateBlob(kvdv1.BlobOp_ACTION_BEGIN); err != nil {
		return err
	}
	digest := xxh3.New()
	for next := int64(0); next < m.Chunks(); {
		var window errgroup.Group
		for end := min(next+writeWindow, m.Chunks()); next < end; next++ {
			op := &kvdv1.PutOp{
				NamespaceId: namespace,
				Key:         layout.ChunkKey(m.ID, next),
				Value:       make([]byte, m.ChunkLen(next)),
				Immutable:   true,
			}
			if n, err := data.ReadAt(op.Value, next*layout.ChunkSize); n < len(op.Value) {
				_ = window.Wait()
				return err
			}
			_, _ = digest.Write(op.Value) // never fails
			window.Go(func() error { return applied(put(op)) })
		}
		if err := window.Wait(); err != nil {
			return err
		}
		if time.Since(renewed) > s.BlobTTL/4 {
			renewed = time.Now()
			if err := updateBlob(kvdv1.BlobOp_ACTION_RENEW); err != nil {
				return err
			}
		}
	}
	m.Digest = digest.Sum128().Bytes()
	if _, err := put(&kvdv1.PutOp{NamespaceId: namespace, Key: key, Value: m.Encode(), Manifest: true}); err != nil {
		return err
	}
	// The index is stored in chunks, and exists only once the manifest that describes them has been
	// written. The outcome of that write is ambiguous: BLOB_CLOSED can mean that the blob of
	// the chunks expired, or that a successful write was retried. Read the manifest back to find
	// out whether it was stored.
	stored, err := s.get(ctx, &kvdv1.GetRequest{NamespaceId: namespace, Key: key})
	if err == nil && !stored.GetFound() {
		return applied(kvdv1.WriteOutcome_WRITE_OUTCOME_BLOB_CLOSED, nil)
	}
	return err
}

func applied(outcome kvdv1.WriteOutcome, err error) error {
	if err == nil && outcome != kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
			"store the index: the write ended with %v; try again", outcome)
	}
	return err
}

// OpenIndex returns a stored listing index, which it reads from the copy in a bucket if the
// replicas fail. If the index or one of its chunks is missing or corrupt, the file's errors wrap
// index.ErrDamaged.
func (s *Store) OpenIndex(namespace uint32, id uint64) index.File {
	recent, _ := lru.New[string, []byte](recentChunks) // the size is positive
	replicas := &indexFile{chunks: s.Chunks, namespace: namespace, id: id, recent: recent}
	if archived := s.Archive.OpenIndex(namespace, id); archived != nil {
		return archivedFile{replicas: replicas, archive: archived, preference: &s.preferArchive}
	}
	return replicas
}

// indexFile reads a listing index from its replicas. It fetches whole chunks and keeps the last
// few, because a node mostly reads indexes sequentially.
type indexFile struct {
	chunks    *chunks.Reader
	namespace uint32
	id        uint64

	mu       sync.Mutex
	manifest layout.Manifest            // zero until it has been read
	recent   *lru.Cache[string, []byte] // chunks by key
}

func (s *indexFile) Size(ctx context.Context) (int64, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	err := s.loadManifestLocked(ctx)
	return s.manifest.Size, err
}

func (s *indexFile) loadManifestLocked(ctx context.Context) error {
	if s.manifest.Size > 0 {
		return nil
	}
	resp, err := s.get(ctx, layout.IndexKey(s.namespace, s.id))
	if err != nil {
		return err
	}
	m, err := layout.DecodeManifest(resp.GetManifest())
	if err != nil {
		return fmt.Errorf("%w: %w", index.ErrDamaged, err)
	}
	s.manifest = m
	return nil
}

func (s *indexFile) Read(ctx context.Context, reads []index.Read) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.loadManifestLocked(ctx); err != nil {
		return err
	}
	for _, read := range reads {
		dst := read.Dst
		for span := range s.manifest.Spans(read.Offset, int64(len(dst))) {
			data, err := s.chunk(ctx, layout.ChunkKey(span.ID, span.Index))
			if err != nil {
				return err
			}
			if len(data) != span.ChunkLen {
				return fmt.Errorf("%w: chunk %d has the wrong length", index.ErrDamaged, span.Index)
			}
			dst = dst[copy(dst, data[span.Offset:][:span.Length]):]
		}
	}
	return nil
}

func (s *indexFile) chunk(ctx context.Context, key []byte) ([]byte, error) {
	if data, ok := s.recent.Get(string(key)); ok {
		return data, nil
	}
	resp, err := s.get(ctx, key)
	if err != nil {
		return nil, err
	}
	s.recent.Add(string(key), resp.GetValue())
	return resp.GetValue(), nil
}

func (s *indexFile) get(ctx context.Context, key []byte) (*kvdv1.GetResponse, error) {
	resp, err := s.chunks.ReadImmutable(ctx, s.namespace, key)
	switch {
	case rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_CORRUPT:
		return nil, fmt.Errorf("%w: %s", index.ErrDamaged, rpcerr.Item(err).GetMessage())
	case err == nil && !resp.GetFound():
		return nil, fmt.Errorf("%w: it is missing or incomplete", index.ErrDamaged)
	}
	return resp, err
}

// Sweep deletes the unused listing indexes of a namespace from the shards that this node leads.
func (s *Store) Sweep(ctx context.Context, namespace uint32) error {
	garbage, err := s.Local.LedIndexes(namespace)
	if err != nil {
		return err
	}
	// An index may be deleted only if the namespace's catalog does not refer to it. Check a
	// possibly stale catalog first (Peek), because that read does not wake an idle Raft group and
	// usually shows that all indexes are in use. A stale catalog may lack a recently added index,
	// so confirm with a linearizable read (Read) before deleting any.
	for _, read := range []func(context.Context, uint32) (Catalog, error){s.Peek, s.Read} {
		if len(garbage) == 0 {
			return nil
		}
		c, err := read(ctx, namespace)
		if err != nil {
			return err
		}
		// The catalog records that no job has ever listed the bucket, yet indexes of such listings
		// exist. They must come from a restore of the cluster's metadata that may not have written
		// the catalog yet. Keep them, because the restored catalog may refer to them.
		if c.Sequence == 0 {
			return nil
		}
		garbage = slices.DeleteFunc(garbage, c.uses)
	}
	for _, id := range garbage {
		op := &kvdv1.DeleteOp{NamespaceId: namespace, Key: layout.IndexKey(namespace, id)}
		if _, err := s.write(ctx, op.Key, &kvdv1.Command{Op: &kvdv1.Command_Delete{Delete: op}}); err != nil {
			return err
		}
	}
	return nil
}
