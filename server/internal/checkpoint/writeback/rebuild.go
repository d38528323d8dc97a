package writeback

import (
	"context"
	"errors"
	"fmt"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// # Rebuilding a log
//
// A log is uploaded repeatedly as it grows, so the origin often has the first bytes of a dirty log
// already. Those bytes are the log's uploaded prefix (see package fsm). If holders fail, and all
// unavailable pieces lie within that prefix, no data is lost.
//
// The leader uploads such a log at once, reading the prefix from the origin and the rest from the
// holders. The log is then clean but still lacks copies, so pieces.Monitor replaces it by a stub.
// Reads and appends continue from the origin's object. An append that was already under way and
// refers to the unavailable pieces is refused, and its client writes the whole log again.

// copyableChanges returns the queued changes whose unavailable bytes the origin has.
func (u *uploader) copyableChanges() (indexes []uint64) {
	if report := u.monitor.Report(); report != nil {
		for _, v := range report.Queued {
			if v.Copyable {
				indexes = append(indexes, v.Index)
			}
		}
	}
	return indexes
}

// prefixToDownload returns the part of a change that must be read from the origin, or nil.
func (u *uploader) prefixToDownload(index uint64) (*kvdv1.UploadedPrefix, error) {
	if !slices.Contains(u.copyableChanges(), index) {
		return nil, nil
	}
	c, err := u.queue.Change(index)
	if err != nil {
		return nil, err
	}
	return u.queue.UploadedPrefix(c)
}

// checkDownload returns the error of an upload that has used the given prefix, which may be nil. The
// change is lost after all if another program has replaced or deleted the object.
func checkDownload(prefix *kvdv1.UploadedPrefix, err error) error {
	isGone := errors.Is(err, origin.ErrChanged) || rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_ORIGIN_CHANGED
	if prefix != nil && isGone {
		return fmt.Errorf("%w: the origin no longer has its first part", fsm.ErrValueLost)
	}
	return err
}

// A valueRange is a range of the value that is being uploaded to a key.
type valueRange struct {
	reader    Reader
	origin    *origin.Origin
	namespace uint32
	key       string
	offset    int64                 // within the value
	manifest  layout.Manifest       // of the range only
	uploaded  *kvdv1.UploadedPrefix // of the value; nil if the holders have everything
}

// partSource returns the range as the contents of a part. The part's checksum is needed before its
// bytes are sent. If the checksum is available without reading the whole range, the part is
// streamed chunk by chunk. Otherwise it is loaded into memory at once, so that it is not read
// twice.
func (r valueRange) partSource() origin.PartSource {
	if r.uploaded != nil || !r.reader.HasCRC32(r.namespace, r.manifest) {
		return origin.PartSource{Size: r.manifest.Size, Load: r.load}
	}
	crc := func(ctx context.Context) (uint32, error) { return r.reader.CRC32(ctx, r.namespace, r.manifest) }
	return origin.PartSource{Size: r.manifest.Size, Load: r.loadChunk, CRC32: crc}
}

// loadChunk is like load, but stops at the end of a chunk. If the chunks are short, as they are in
// a log, it loads several of them.
func (r valueRange) loadChunk(ctx context.Context, off, n int64) (segments [][]byte, free func(), err error) {
	const minBytes = layout.BlockSize
	if n > minBytes {
		last := r.manifest.SpanAt(off + minBytes)
		n = min(n, minBytes+int64(last.Length))
	}
	return r.load(ctx, off, n)
}

// load implements origin.Loader. off is relative to the range.
func (r valueRange) load(ctx context.Context, off, n int64) (segments [][]byte, free func(), err error) {
	downloaded := min(max(r.uploaded.GetBytes()-r.offset-off, 0), n)
	if downloaded > 0 {
		state := r.uploaded.GetObject()
		object := origin.Object{Key: r.key, Version: string(state.GetVersion()), Size: state.GetSize()}
		data := make([]byte, downloaded)
		if err := r.origin.ReadAt(ctx, object, data, r.offset+off); err != nil {
			return nil, nil, err
		}
		segments = [][]byte{data}
	}
	if downloaded == n {
		return segments, func() {}, nil
	}
	rest := layout.Compose(layout.ValueID{}, r.manifest.Slice(off+downloaded, n-downloaded))
	held, free, err := r.reader.Load(ctx, r.namespace, rest)
	return append(segments, held...), free, err
}
