package chunk

import (
	"context"
	"fmt"
	"iter"
	"math"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// A Hint names a range of an origin object that a job is about to read, or has finished with.
type Hint struct {
	Key            []byte
	Manifest       *layout.Manifest
	Offset, Length int64
}

// releaseBatch is the number of chunks that are divided among their owners at a time for a release.
const releaseBatch = 16 * layout.MaxCacheBatch

// SendHints sends the chunks that the hints overlap to their owners, with MODE_PREFETCH or MODE_RELEASE. It
// starts the requests in order, so the first hints take effect first and its memory does not depend on their
// size. A failure affects only its own chunks, so SendHints continues until ctx is done, and then returns the
// first error.
func (r *Reader) SendHints(ctx context.Context, mode kvdv1.FetchRequest_Mode, hints []Hint) error {
	call := func(ctx context.Context, n *session.Node, parts []*part, waiting func()) {
		r.fetchInline(ctx, n, mode, parts, waiting)
	}
	batchSize := layout.RunChunks
	maxBytes := layout.MaxFetchBytes
	concurrency := r.coldParallelism()
	if mode == kvdv1.FetchRequest_MODE_RELEASE {
		// A release moves no data, so only the number of chunks limits a request.
		batchSize = releaseBatch
		maxBytes = math.MaxInt
		concurrency = 2
	}
	var g errgroup.Group
	g.SetLimit(concurrency)
	for parts := range hintedChunks(hints, batchSize) {
		if err := ctx.Err(); err != nil {
			g.Go(func() error { return err })
			break
		}
		g.Go(func() error {
			r.callNodes(ctx, r.placeAll(parts), maxBytes, call)
			for i := range parts {
				if parts[i].Err != nil {
					return fmt.Errorf("key %q: %w", parts[i].valueKey, parts[i].Err)
				}
			}
			return nil
		})
	}
	return g.Wait()
}

// hintedChunks yields the chunks that the hints overlap. It ends a batch at the first boundary between runs at
// which another whole run would take it over size chunks.
func hintedChunks(hints []Hint, size int) iter.Seq[[]part] {
	return func(yield func([]part) bool) {
		var parts []part
		for _, h := range hints {
			isFirst := true
			for span := range h.Manifest.Spans(h.Offset, h.Length) {
				startsRun := isFirst || span.Index%layout.RunChunks == 0
				isFirst = false
				if startsRun && len(parts)+layout.RunChunks > size {
					if !yield(parts) {
						return
					}
					parts = nil
				}
				parts = append(parts, part{Span: span, valueKey: h.Key, manifest: h.Manifest})
			}
		}
		if len(parts) > 0 {
			yield(parts)
		}
	}
}
