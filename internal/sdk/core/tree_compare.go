package core

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"os"
	"slices"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/sdk/object"
)

// A file depends on the files of earlier waves that it may mark as complete. If kvd has recorded its order, those
// are all of them. A likely marker depends on the files in its directory's tree, and any other file on none.
//
// Equal contents are not enough to keep a target. A completion marker is often the same in every checkpoint, and
// an old marker would be older than its new data, and so be deleted last. A target is therefore written again if
// any file that it depends on is. If such a file is replaced, the target is even deleted first, because it would
// mark a mixture of two checkpoints as complete.

// blockSize is the number of bytes that a transfer reads at a time.
const blockSize = 256 << 10

// A dirState summarizes the targets in a directory's tree that belong to the waves so far.
type dirState struct {
	newest   uint64 // the highest WriteOrder among the targets, or the maximum if any will be written
	replaced bool
}

// prepareTargets takes steps 2 and 3.
func (t *transfer) prepareTargets(ctx context.Context, waves [][]*treeFile) error {
	files := slices.Concat(waves...)
	old, err := t.listTargets(ctx, files)
	if err != nil || len(old) == 0 {
		return err
	}
	byKey := map[string]*kvd.Item{}
	for i := range old {
		byKey[string(old[i].Key)] = &old[i]
	}
	err = forEachFile(ctx, files, func(f *treeFile) error {
		f.old = byKey[f.Target]
		if err := t.compare(ctx, f); err != nil {
			return t.finish(f, FileResult{Err: err})
		}
		return nil
	})
	if err != nil {
		return err
	}
	outdated := t.chooseTargets(waves)
	isSource := t.sourceTest(t.tree.Pairs)
	var markers []kvd.Item
	for _, it := range old {
		if outdated[string(it.Key)] && !isSource(string(it.Key)) {
			markers = append(markers, it)
		}
	}
	if t.failure != nil && len(markers) > 0 { // they could not be written again
		return fmt.Errorf("%w; nothing was changed", t.withhold(files))
	}
	return t.to.DeleteNewestFirst(ctx, markers, func(kvd.Item) { t.advance(0) })
}

// listTargets returns the targets that exist. A writer that may not list finds none.
func (t *transfer) listTargets(ctx context.Context, files []*treeFile) ([]kvd.Item, error) {
	if t.Exclusive {
		return nil, nil
	}
	keys := convert(files, func(f *treeFile) string { return f.Target })
	keys = slices.DeleteFunc(keys, t.isNew)
	if len(keys) == 0 {
		return nil, nil
	}
	items, err := t.to.inWriteOrder(ctx, t.to.listKeys(ctx, keys))
	if errors.Is(err, kvd.ErrDenied) || errors.Is(err, kvd.ErrOriginDenied) {
		return nil, nil
	}
	return items, err
}

// chooseTargets decides which targets to keep, and returns the keys of those to delete before any is written.
func (t *transfer) chooseTargets(waves [][]*treeFile) (outdated map[string]bool) {
	outdated = map[string]bool{}
	mayReplace := !copyOptions(t.Write).IfAbsent
	rewrites := t.Remainder && !t.to.Immutable()
	earlier := map[string]dirState{}
	for _, wave := range waves {
		for _, f := range wave {
			f.keep = f.equal && !rewrites
			if f.old == nil || !mayReplace || (!f.Recorded && !f.Delayed) {
				continue
			}
			state := earlier[""]
			if f.Delayed {
				state = earlier[dirset.Dir(f.Target)]
			}
			// Which file of a directory is the newest changes while a rename deletes the sources, so such a file is
			// not out of order merely because its target is older than others.
			isCertain := f.Recorded || object.HasMarkerName(f.Target)
			if state.newest == math.MaxUint64 || (isCertain && state.newest != 0 && f.old.WriteOrder <= state.newest) {
				f.keep = false
			}
			outdated[f.Target] = state.replaced
		}
		for _, f := range wave {
			order := uint64(math.MaxUint64)
			if f.keep {
				order = f.old.WriteOrder
			}
			for _, dir := range dirset.Ancestors(f.Target) {
				state := earlier[dir]
				earlier[dir] = dirState{newest: max(state.newest, order), replaced: state.replaced || f.replaces}
			}
		}
	}
	return outdated
}

// compare sets f.equal and f.replaces.
func (t *transfer) compare(ctx context.Context, f *treeFile) (err error) {
	if f.old == nil {
		return nil
	}
	same := f.old.Size == f.item.Size
	// A bucket gives a copy another ETag if it divides it into other parts.
	if same && (t.from != t.to || f.old.ETag != f.item.ETag) {
		same, err = t.sameBytes(ctx, f)
	}
	if err == nil {
		f.replaces = !same
	}
	if err == nil && same {
		f.equal, err = t.sameAttributes(ctx, f)
	}
	if err == nil && f.equal && f.old.Dirty {
		f.equal, err = t.isFinished(ctx, f.old)
	}
	if errors.Is(err, kvd.ErrNotFound) {
		return nil // the write reports a source that is gone
	}
	return err
}

// isFinished reports whether a target that awaits upload is safe. An interrupted call can leave a copy that only
// refers to its source, and another program may still replace that source.
func (t *transfer) isFinished(ctx context.Context, target *kvd.Item) (bool, error) {
	depends, err := t.to.objects.DependsOnSource(ctx, t.to.fullPrefix(target.Key))
	return err == nil && !depends, err
}

// sameAttributes reports whether the target has the attributes that the write would give it.
func (t *transfer) sameAttributes(ctx context.Context, f *treeFile) (_ bool, err error) {
	o := copyOptions(t.Write)
	want := o.Attributes
	switch {
	case o.TTL != 0, t.from != t.to && !f.old.Expires.IsZero(): // the write would renew a TTL
		return false, nil
	case t.renames && !t.ordered && t.from == t.to && !f.old.ModTime.Equal(f.item.ModTime):
		return false, nil // another client has written the target, because a rename keeps the time
	case t.from == nil && want.ContentType == "" && want.Metadata == nil && want.Headers == nil:
		return true, nil
	}
	var from kvd.Info
	if t.from != nil {
		if from, err = t.from.CacheListings(bulkListingAge).Stat(ctx, f.item.Key, WithAttributes()); err != nil {
			return false, err
		}
	}
	to, err := t.to.CacheListings(bulkListingAge).Stat(ctx, f.old.Key, WithAttributes())
	if err != nil {
		return false, err
	}
	t.advance(0)
	if t.from != t.to { // the target's bucket supplies what the write omits
		from.ContentType = cmp.Or(from.ContentType, to.ContentType)
		from.Headers = to.Headers
		from.Expires = to.Expires
	}
	if want.Metadata == nil {
		want.Metadata = from.Metadata
	}
	if want.Headers == nil {
		want.Headers = from.Headers
	}
	return to.ContentType == cmp.Or(want.ContentType, from.ContentType) && maps.Equal(to.Metadata, want.Metadata) &&
		maps.Equal(to.Headers, want.Headers) && to.Expires.Equal(from.Expires), nil
}

// sameBytes compares a source with its target, which has the same size.
func (t *transfer) sameBytes(ctx context.Context, f *treeFile) (_ bool, err error) {
	var source io.ReadCloser
	if t.from == nil {
		source, err = os.Open(f.Source)
	} else {
		source, err = t.from.Open(ctx, f.item.Key)
	}
	if err != nil {
		return false, err
	}
	defer source.Close()
	if r, ok := source.(*Reader); ok {
		f.item.Version = r.Info().Version
	}
	// A target that can never be read counts as different, so that the transfer repairs it.
	differs := func(err error) (bool, error) {
		if ctx.Err() != nil || Retryable(err) {
			return false, err
		}
		return false, nil
	}
	target, err := t.to.Open(ctx, f.old.Key)
	if err != nil {
		return differs(err)
	}
	defer target.Close()
	want := make([]byte, min(f.item.Size+1, blockSize))
	got := make([]byte, len(want))
	for compared := int64(0); ; t.advance(0) {
		n, sourceErr := source.Read(want)
		if sourceErr != nil && !errors.Is(sourceErr, io.EOF) {
			return false, sourceErr
		}
		if _, err := io.ReadFull(target, got[:n]); err != nil || !bytes.Equal(want[:n], got[:n]) {
			return differs(err)
		}
		compared += int64(n)
		if sourceErr != nil {
			return compared == target.Size(), nil
		}
	}
}
