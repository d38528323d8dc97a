package origin

import (
	"context"

	"golang.org/x/sync/errgroup"
)

// relayConcurrency is the number of parts of one object that are relayed at a time.
const relayConcurrency = 4

// RelayParts is like CopyParts for a store that cannot copy. The bytes pass through this node.
func (o *Origin) RelayParts(ctx context.Context, u Upload, source Object) ([]Part, error) {
	size := PartSize(source.Size)
	parts := make([]Part, (source.Size+size-1)/size)
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(relayConcurrency)
	for i := range parts {
		group.Go(func() (err error) {
			p := Part{Number: i + 1, Offset: int64(i) * size}
			parts[i], err = o.relayPart(ctx, u, source, p, int(min(size, source.Size-p.Offset)))
			return err
		})
	}
	return parts, group.Wait()
}

func (o *Origin) relayPart(ctx context.Context, u Upload, source Object, p Part, size int) (Part, error) {
	if err := ctx.Err(); err != nil {
		return Part{}, err
	}
	release, err := o.Reserve(ctx, u.Key, size)
	if err != nil {
		return Part{}, err
	}
	defer release()
	data := make([]byte, size)
	if err := o.ReadAt(ctx, source, data, p.Offset); err != nil {
		return Part{}, err
	}
	return o.PutPart(ctx, u, p, data)
}
