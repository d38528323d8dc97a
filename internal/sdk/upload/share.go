package upload

import (
	"fmt"
	"maps"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// An append rewrites the end of a value once that consists of coalesceCount small extents,
	// which total at most coalesceBytes.
	coalesceCount = 16
	coalesceBytes = 64 << 20
)

// Share appends the n bytes at off of the value that m describes, without moving them. That value
// must be in the upload's namespace. Share returns kvd.ErrChanged if its chunks are no longer
// kept.
func (u *Upload) Share(m layout.Manifest, off, n int64) error {
	extents := m.Slice(off, n)
	if err := u.reference(extents); err != nil {
		u.fail(err)
		return u.err()
	}
	u.coverWritten()
	u.extents = append(u.extents, extents...)
	u.sharedSize += n
	if n == m.Size {
		u.whole = m
	}
	return u.err()
}

// reference keeps the chunks of extents from being deleted for as long as this upload's value
// exists. It registers with the uploads that own the chunks, so the new value does not depend on
// the value that it was copied from.
func (u *Upload) reference(extents []layout.Extent) error {
	byShard := map[uint32][][]byte{}
	for _, e := range extents {
		if !u.referenced[e.ID] {
			u.referenced[e.ID] = true
			byShard[e.ID.Shard()] = append(byShard[e.ID.Shard()], e.ID[:])
		}
	}
	referrer := u.target.Id
	// A part never becomes a value itself, so the references belong to its multipart upload.
	if u.partOf != nil {
		referrer = u.partOf
	}
	g, ctx := errgroup.WithContext(u.ctx)
	g.SetLimit(fanOut)
	for _, shard := range slices.Sorted(maps.Keys(byShard)) {
		req := &kvdv1.ShareRequest{NamespaceId: u.target.NamespaceId, Referrer: referrer, Ids: byShard[shard]}
		g.Go(func() error {
			resp, err := call(ctx, u.up, shard, kvdv1.UploadsClient.Share, req)
			if err == nil && resp.GetOutcome() != kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
				return fmt.Errorf("share the chunks of the source: %w", kvd.ErrChanged)
			}
			return err
		})
	}
	return g.Wait()
}

// coverWritten appends an extent for the bytes that were written since the previous call. drain
// sets the extent's UploadSize later, once the upload's size is known.
func (u *Upload) coverWritten() {
	written := u.written()
	u.extents = append(u.extents, layout.Extent{
		ID:        u.own.ID,
		ChunkSize: u.own.ChunkSize,
		Offset:    u.covered,
		Length:    written - u.covered,
	})
	u.covered = written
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
