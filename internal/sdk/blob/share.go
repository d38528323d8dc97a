package blob

import (
	"fmt"
	"maps"
	"slices"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// An append rewrites the end of a value once that consists of coalesceCount small extents,
	// which total at most coalesceBytes.
	coalesceCount = 16
	coalesceBytes = 64 << 20
)

// Share appends the n bytes at off of the value that m describes, without moving them. That value
// must be in the blob's namespace. Share returns kvd.ErrChanged if its chunks are no longer
// kept.
func (w *Writer) Share(m layout.Manifest, off, n int64) error {
	extents := m.Slice(off, n)
	if err := w.reference(extents); err != nil {
		w.fail(err)
		return w.err()
	}
	w.coverWritten()
	w.extents = append(w.extents, extents...)
	w.sharedSize += n
	if n == m.Size {
		w.whole = m
	}
	return w.err()
}

// reference keeps the chunks of extents from being deleted for as long as this blob's value
// exists. It registers with the blobs that own the chunks, so the new value does not depend on
// the value that it was copied from.
func (w *Writer) reference(extents []layout.Extent) error {
	byShard := map[uint32][][]byte{}
	for _, e := range extents {
		if !w.referenced[e.ID] {
			w.referenced[e.ID] = true
			byShard[e.ID.Shard()] = append(byShard[e.ID.Shard()], e.ID[:])
		}
	}
	referrer := w.target.Id
	// A part never becomes a value itself, so the references belong to its multipart blob.
	if w.partOf != nil {
		referrer = w.partOf
	}
	g, ctx := errgroup.WithContext(w.ctx)
	g.SetLimit(fanOut)
	for _, shard := range slices.Sorted(maps.Keys(byShard)) {
		req := &kvdv1.ShareRequest{NamespaceId: w.target.NamespaceId, Referrer: referrer, Ids: byShard[shard]}
		g.Go(func() error {
			resp, err := call(ctx, w.client, shard, kvdv1.BlobsClient.Share, req)
			if err == nil && resp.GetOutcome() != kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
				return fmt.Errorf("share the chunks of the source: %w", kvd.ErrChanged)
			}
			return err
		})
	}
	return g.Wait()
}

// coverWritten appends an extent for the bytes that were written since the previous call. drain
// sets the extent's BlobSize later, once the blob's size is known.
func (w *Writer) coverWritten() {
	written := w.written()
	w.extents = append(w.extents, layout.Extent{
		ID:        w.own.ID,
		ChunkSize: w.own.ChunkSize,
		Offset:    w.covered,
		Length:    written - w.covered,
	})
	w.covered = written
}

func compose(id layout.ValueID, extents []layout.Extent) (layout.Manifest, error) {
	m := layout.Compose(id, extents)
	if len(m.Extents) > layout.MaxExtents {
		return layout.Manifest{}, kvd.ErrTooManyExtents
	}
	return m, nil
}

// CoalesceTail returns how many bytes at the end of a value an append should rewrite instead of
// sharing them, to keep the manifest small. It is usually zero.
//
// It selects the longest run of small trailing extents in which none has more than half the bytes.
// Each rewrite thus at least doubles the extent that a byte is in, as in size-tiered compaction.
func CoalesceTail(m layout.Manifest) (bytes int64) {
	var total, largest int64
	for i, e := range slices.Backward(m.Extents) {
		total += e.Length
		largest = max(largest, e.Length)
		if total > coalesceBytes {
			break
		}
		if len(m.Extents)-i >= coalesceCount && 2*largest <= total {
			bytes = total
		}
	}
	return bytes
}
