package chunk

import (
	"context"
	"fmt"
	"iter"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// A Hint names a range of an origin object that a job is about to read, or has finished with.
type Hint struct {
	Key            []byte
	Manifest       *layout.Manifest
	Offset, Length int64
}

// SendHints sends the chunks that the hints overlap to their owners, with MODE_PREFETCH or MODE_RELEASE. It
// sends one run per request and starts them in order, so the first hints take effect first and its memory does
// not depend on their size. It stops at the first error.
func (r *Reader) SendHints(ctx context.Context, mode kvdv1.FetchRequest_Mode, hints []Hint) error {
	call := func(ctx context.Context, n *session.Node, parts []*part, waiting func()) {
		r.fetchInline(ctx, n, mode, parts, waiting)
	}
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(waitingFactor * r.Parallelism())
	for run := range hintedRuns(hints) {
		if err := ctx.Err(); err != nil {
			g.Go(func() error { return err })
			break
		}
		g.Go(func() error {
			r.callNodes(ctx, run, layout.MaxFetchBytes, call)
			for i := range run {
				if run[i].Err != nil {
					return fmt.Errorf("key %q: %w", run[i].valueKey, run[i].Err)
				}
			}
			return nil
		})
	}
	return g.Wait()
}

// hintedRuns yields the chunks that each hint overlaps, divided into runs.
func hintedRuns(hints []Hint) iter.Seq[[]part] {
	return func(yield func([]part) bool) {
		for _, h := range hints {
			var run []part
			for span := range h.Manifest.Spans(h.Offset, h.Length) {
				if len(run) > 0 && span.Index%layout.RunChunks == 0 {
					if !yield(run) {
						return
					}
					run = nil
				}
				run = append(run, part{Span: span, valueKey: h.Key, manifest: h.Manifest})
			}
			if len(run) > 0 && !yield(run) {
				return
			}
		}
	}
}
