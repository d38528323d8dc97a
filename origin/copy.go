package origin

import (
	"context"
	"errors"
	"fmt"

	"golang.org/x/sync/errgroup"
)

// copyConcurrency is the number of parts of one object that are copied at a time.
const copyConcurrency = 32

// A SizedPart is a Part with its length in bytes.
type SizedPart struct {
	Part
	Size int64
}

// CopiesRanges reports whether a server-side copy is divided into parts. See [Writer].
func (o *Origin) CopiesRanges() bool {
	_, assembles := o.driver.(Assembler)
	return o.location.Bucket != "" && !assembles
}

// DivideCopy returns the parts for a server-side copy of an object.
func (o *Origin) DivideCopy(size, partSize int64) (parts []*SizedPart) {
	if !o.CopiesRanges() {
		partSize = size
	}
	for off := int64(0); off < size; off += partSize {
		p := Part{Number: len(parts) + 1, Offset: off}
		parts = append(parts, &SizedPart{p, min(partSize, size-off)})
	}
	return parts
}

// CopyParts fills an upload with a copy of source, an object in the origin that is not empty. It
// returns [ErrChanged] if source.Version is no longer current.
func (o *Origin) CopyParts(ctx context.Context, u Upload, source Object) ([]Part, error) {
	copies := o.DivideCopy(source.Size, PartSize(source.Size))
	if err := o.CopySizedParts(ctx, u, source, copies); err != nil {
		return nil, err
	}
	parts := make([]Part, len(copies))
	for i, p := range copies {
		parts[i] = p.Part
	}
	return parts, nil
}

// CopySizedParts fills parts with the bytes at the same offsets of source, and sets their tags. Each part is a
// request with its own retries.
func (o *Origin) CopySizedParts(ctx context.Context, u Upload, source Object, parts []*SizedPart) error {
	if err := CheckKey(source.Key); err != nil {
		return o.wrap("copy", source.Key, err)
	}
	group, groupCtx := errgroup.WithContext(ctx)
	group.SetLimit(copyConcurrency)
	for _, p := range parts {
		group.Go(func() error { return o.copyPart(groupCtx, u, source, p) })
	}
	err := group.Wait()
	if err == nil {
		err = o.checkUnchanged(ctx, source) // the store may have ignored the condition
	}
	if errors.Is(err, ErrNotFound) {
		err = fmt.Errorf("%w: the object was deleted", ErrChanged)
	}
	return o.wrap("copy", source.Key, err)
}

func (o *Origin) copyPart(ctx context.Context, u Upload, source Object, p *SizedPart) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	r := Range{Key: source.Key, Version: source.Version, Offset: p.Offset, Length: p.Size}
	return o.invisibleWrite(ctx, u.Key, func(ctx context.Context) (err error) {
		watchdogOf(ctx).transferred = p.Size
		p.Tag, err = o.driver.CopyPart(ctx, u, p.Part, r)
		return err
	})
}

func (o *Origin) checkUnchanged(ctx context.Context, obj Object) error {
	current, _, err := o.inspect(ctx, obj.Key)
	if err == nil && current.Version != obj.Version {
		return ErrChanged
	}
	return err
}
