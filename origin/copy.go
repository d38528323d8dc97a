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
	var refused bool
	if _, isKnown := o.enforced.Load(sourceCondition{}); !isKnown && o.CopiesRanges() {
		refused = o.refusesFalseSource(ctx, u, source.Key)
	}
	if err := o.copyAll(ctx, u, source, copies); err != nil {
		return nil, err
	}
	o.enforced.LoadOrStore(sourceCondition{}, refused)
	if err := o.checkSource(ctx, source); err != nil {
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
	if err := o.copyAll(ctx, u, source, parts); err != nil {
		return err
	}
	return o.checkSource(ctx, source)
}

func (o *Origin) copyAll(ctx context.Context, u Upload, source Object, parts []*SizedPart) error {
	if err := CheckKey(source.Key); err != nil {
		return o.wrap("copy", source.Key, err)
	}
	group, groupCtx := errgroup.WithContext(ctx)
	group.SetLimit(copyConcurrency)
	for _, p := range parts {
		group.Go(func() error { return o.copyPart(groupCtx, u, source, p) })
	}
	return o.wrapCopyError(source, group.Wait())
}

func (o *Origin) wrapCopyError(source Object, err error) error {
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

// sourceCondition is the key in Origin.enforced that says whether the store refuses to copy a part from another
// version than the request names.
type sourceCondition struct{}

// refusesFalseSource tries to fill the first part from a version that the source does not have. The caller must
// then replace that part. A spare part would not do, because Ceph refuses to complete an upload without all its parts.
func (o *Origin) refusesFalseSource(ctx context.Context, u Upload, key string) bool {
	first := &SizedPart{Part: Part{Number: 1}, Size: 1}
	err := o.copyPart(ctx, u, Object{Key: key, Version: falseVersion}, first)
	return errors.Is(err, ErrChanged)
}

// checkSource returns [ErrChanged] if the parts that were just copied may be from another version of source.
func (o *Origin) checkSource(ctx context.Context, source Object) error {
	if enforced, ok := o.enforced.Load(sourceCondition{}); ok && enforced.(bool) {
		return nil
	}
	current, _, err := o.inspect(ctx, source.Key)
	if err == nil && current.Version != source.Version {
		err = ErrChanged
	}
	return o.wrapCopyError(source, err)
}
