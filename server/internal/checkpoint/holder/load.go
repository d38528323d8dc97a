package holder

import (
	"context"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/storage/layout"
)

// parallelReads is the number of a value's chunks that Load reads at a time.
const parallelReads = 4

// A segment is a run of consecutive bytes of a value.
type segment struct {
	data []byte
	// free returns data's buffer to its pool. It is nil if the read has failed.
	free func()
}

// Load reads a large write-back value, from this node's drives where possible and otherwise from
// other holders. It returns the value as consecutive segments, which occupy at most twice the
// value's size in memory. Unless Load fails, the caller must call free once it no longer needs the
// segments.
func (r *Reader) Load(
	ctx context.Context, namespace uint32, m layout.Manifest,
) (data [][]byte, free func(), err error) {
	spans := slices.Collect(m.Spans(0, m.Size))
	segments := make([]segment, len(spans))
	free = func() {
		for _, s := range segments {
			if s.free != nil {
				s.free()
			}
		}
	}
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(parallelReads)
	for i, span := range spans {
		group.Go(func() error {
			s, err := r.loadSpan(ctx, namespace, span)
			segments[i] = s.compact()
			return err
		})
	}
	if err := group.Wait(); err != nil {
		free()
		return nil, nil, err
	}
	for _, s := range segments {
		data = append(data, s.data)
	}
	return data, free, nil
}

// compact moves a short segment to a buffer of less than twice its size, because its own may be as
// large as a whole chunk.
func (s segment) compact() segment {
	if s.free == nil || len(s.data) > layout.ChunkSize/2 {
		return s
	}
	defer s.free()
	short := protoalias.Buffers.Get(len(s.data))
	copy(*short, s.data)
	return segment{data: *short, free: func() { protoalias.Buffers.Put(short) }}
}
