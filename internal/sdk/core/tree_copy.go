package core

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/origin/direct"
)

var errSourceGone = errors.New("deleted since it was listed")

func (t *transfer) copyTree(ctx context.Context) error {
	if err := t.checkCopy(); err != nil {
		return err
	}
	t.ordered = t.from.Origin() != "" || t.to.WritesBack()
	defer t.begin(ctx)()
	var listed []object.Item
	var skipped kvd.Skipped
	pages := t.from.listPrefix(ctx, t.tree.Source, &skipped)
	targets := map[string][]string{}
	for _, p := range t.tree.Pairs {
		targets[p.Source] = append(targets[p.Source], p.Target)
	}
	if t.tree.Pairs != nil {
		pages = t.from.listKeys(ctx, slices.Collect(maps.Keys(targets)))
	}
	for page, err := range pages {
		if err != nil {
			return err
		}
		if t.ordered {
			listed = append(listed, page...)
			continue
		}
		items := convert(page, func(it object.Item) object.OrderedItem { return object.OrderedItem{Item: it} })
		if err := t.run(ctx, t.filesOf(items, targets)); err != nil {
			return err
		}
	}
	if !t.ordered {
		return t.failure
	}
	if err := t.checkListing(listed, skipped); err != nil {
		return err
	}
	items, err := t.from.objects.InWriteOrder(ctx, listed)
	if err != nil {
		return err
	}
	files := t.filesOf(items, targets)
	if t.renames {
		if err := t.checkLinks(ctx, files); err != nil {
			return err
		}
	}
	return cmp.Or(t.run(ctx, files), t.failure)
}

// checkLinks refuses a rename that could not delete its sources. A link affects all files of a directory alike.
func (t *transfer) checkLinks(ctx context.Context, files []*treeFile) error {
	byDir := map[string]*treeFile{}
	for _, f := range files {
		byDir[dirset.Dir(f.Source)] = f
	}
	return forEachFile(ctx, slices.Collect(maps.Values(byDir)), func(f *treeFile) error {
		if err := t.from.objects.CheckDeleteLinks(ctx, t.from.fullPrefix(f.item.Key)); err != nil {
			return fmt.Errorf("%q: %w", f.Source, err)
		}
		return nil
	})
}

// checkCopy refuses a transfer that could only stop halfway, or would destroy its own sources.
func (t *transfer) checkCopy() error {
	src, dst := t.tree.Source, t.tree.Target
	switch {
	case !t.to.Writable():
		return t.to.CheckKey([]byte(dst)) // says why
	case t.renames && !t.from.Writable():
		return t.from.CheckKey([]byte(src))
	case t.renames && t.from.Immutable():
		return fmt.Errorf("%w: keys of an immutable namespace cannot be deleted; copy them instead", kvd.ErrInvalid)
	case t.tree.Pairs != nil && t.renames:
		isSource := t.sourceTest(t.tree.Pairs)
		for _, p := range t.tree.Pairs {
			if isSource(p.Target) {
				return fmt.Errorf("%w: %q is both a source and a target; go through another name", kvd.ErrInvalid, p.Target)
			}
			if err := t.from.CheckBoundary([]byte(p.Source)); err != nil {
				return err
			}
		}
		return nil
	case t.tree.Pairs != nil:
		return nil
	}
	err := cmp.Or(
		CheckOverlap(t.from.locate(""), src, t.to.locate(""), dst),
		checkSize("prefix", []byte(src), []byte(dst)),
		t.to.CheckBoundaries([]byte(dst)),
	)
	if err != nil || !t.renames {
		return err
	}
	return t.from.CheckBoundaries([]byte(src))
}

// CheckOverlap returns [kvd.ErrInvalid] if one prefix of a transfer starts with the other. Each prefix is relative
// to its root.
func CheckOverlap(srcRoot, src, dstRoot, dst string) error {
	overlap := func(src, dst string) bool {
		return strings.HasPrefix(srcRoot+src, dstRoot+dst) || strings.HasPrefix(dstRoot+dst, srcRoot+src)
	}
	if !overlap(src, dst) {
		return nil
	}
	remedy := "go through a third prefix that overlaps neither"
	srcDir := strings.TrimSuffix(src, "/") + "/"
	dstDir := strings.TrimSuffix(dst, "/") + "/"
	if src != "" && dst != "" && !overlap(srcDir, dstDir) {
		remedy = fmt.Sprintf("write %q and %q for the directories, or else %s", srcDir, dstDir, remedy)
	}
	return fmt.Errorf("%w: prefixes %q and %q overlap; %s", kvd.ErrInvalid, src, dst, remedy)
}

// locate returns a name for a key that is the same in all Clients.
func (c *Client) locate(key string) string {
	return cmp.Or(c.Origin(), c.Namespace()+"/") + c.Prefix() + key
}

// sourceTest returns a function that reports whether a target is the source of any pair.
func (t *transfer) sourceTest(pairs []Pair) func(target string) bool {
	sources := map[string]bool{}
	if t.from != nil {
		for _, p := range pairs {
			sources[t.from.locate(p.Source)] = true
		}
	}
	return func(target string) bool { return sources[t.to.locate(target)] }
}

// checkListing refuses a prefix that is ambiguous, or under which the listing has omitted names.
func (t *transfer) checkListing(listed []object.Item, skipped kvd.Skipped) error {
	switch {
	case t.tree.Pairs != nil:
		return nil
	case skipped.Count > 0 && t.SkipInvalid == nil:
		return fmt.Errorf("%w: %q has %d that kvd cannot serve and would leave behind, such as %s; fix them in the bucket",
			ErrInvalidNames, t.tree.Source, skipped.Count, skipped.Example)
	case skipped.Count > 0:
		t.SkipInvalid(skipped)
	}
	return t.tree.Mode.checkCopy(convert(listed, t.from.itemOf), []byte(t.tree.Source), []byte(t.tree.Target))
}

// filesOf returns the files of listed sources. targets has the Tree's Pairs, if any.
func (t *transfer) filesOf(items []object.OrderedItem, targets map[string][]string) (files []*treeFile) {
	for _, it := range items {
		item := t.from.itemOf(it.Item)
		source := string(item.Key)
		names := targets[source]
		if t.tree.Pairs == nil {
			names = []string{t.tree.Target + source[len(t.tree.Source):]}
		}
		for _, target := range names {
			files = append(files, &treeFile{Pair: Pair{source, target}, Place: it.Place, item: item})
		}
	}
	return files
}

// copy copies a file within one Client. It relies on the listings, and so asks the origin about neither key.
func (t *transfer) copy(ctx context.Context, f *treeFile, opts []WriteOption) error {
	if t.renames {
		opts = append(opts, ModTime(f.item.ModTime))
	}
	view := t.to.CacheListings(bulkListingAge)
	for {
		_, err := view.Copy(ctx, f.item.Key, []byte(f.Target), append(opts, IfSourceVersion(f.item.Version))...)
		// A source that has been rewritten is copied as it is now. A key's version also changes if the cluster
		// drops its record, so that is no sign of another writer.
		if conflict, ok := errors.AsType[*kvd.ConflictError](err); ok && conflict.Source {
			f.item.Version = conflict.Current
			continue
		}
		if errors.Is(err, kvd.ErrNotFound) {
			return errSourceGone
		}
		if err == nil {
			t.advance(f.item.Size)
		}
		return err
	}
}

// stream copies a file between two Clients. It omits the headers, which may name things of the source's bucket.
func (t *transfer) stream(ctx context.Context, f *treeFile, opts []WriteOption) error {
	return direct.RepeatUpload(func() error {
		info, err := t.from.CacheListings(bulkListingAge).Stat(ctx, f.item.Key, WithAttributes())
		var r *Reader
		if err == nil {
			r, err = t.from.Open(ctx, f.item.Key)
		}
		if errors.Is(err, kvd.ErrNotFound) {
			return errSourceGone
		}
		if err != nil {
			return err
		}
		defer r.Close()
		f.item.Version = r.Info().Version
		inherited := []WriteOption{ContentType(info.ContentType), Metadata(info.Metadata)}
		return t.store(ctx, f.Target, r, r.Size(), append(inherited, opts...))
	})
}

// store writes the contents of r, which had the given size when it was opened. A log may have grown since.
func (t *transfer) store(ctx context.Context, key string, r io.Reader, size int64, opts []WriteOption) error {
	w, err := t.to.CacheListings(bulkListingAge).Create(ctx, []byte(key), append(opts, ExpectedSize(size))...)
	if err != nil {
		return err
	}
	defer w.Abort()
	buf := make([]byte, min(size+1, blockSize))
	for {
		n, readErr := r.Read(buf)
		if _, err := w.Write(buf[:n]); err != nil {
			return err
		}
		t.advance(int64(n))
		switch {
		case readErr == nil:
		case !errors.Is(readErr, io.EOF):
			return readErr
		case w.Size() < size:
			return fmt.Errorf("it shrank from %d to %d bytes while it was read; stop its writer", size, w.Size())
		default:
			return w.Close()
		}
	}
}

// deleteSource ends the rename of a file that has no order. As in [Client.Rename], a rewritten source remains.
func (t *transfer) deleteSource(ctx context.Context, f *treeFile) error {
	if err := t.beforeDelete(); err != nil {
		return err
	}
	_, err := t.from.Delete(ctx, f.item.Key, IfUnchanged(f.item.Version))
	if errors.Is(err, kvd.ErrConflict) {
		return nil
	}
	return err
}

// deleteSources ends a rename whose files have all been copied.
func (t *transfer) deleteSources(ctx context.Context, files []*treeFile) error {
	copied := map[string]*treeFile{}
	var items []kvd.Item
	for _, f := range files {
		if !f.ended && copied[f.Source] == nil {
			copied[f.Source] = f
			items = append(items, f.item)
		}
	}
	if len(items) == 0 {
		return nil
	}
	if err := t.beforeDelete(); err != nil {
		return err
	}
	// The upload queue orders a delete after the copies only if they declare the same directory.
	if t.from != t.to || len(t.to.cfg.Targets) > 0 {
		flush := func(ctx context.Context, progress func(kvd.Backlog)) error {
			return t.to.objects.Flush(ctx, t.to.fullPrefix([]byte(t.targetPrefix())), progress)
		}
		if err := whileProgressing(ctx, DefaultFlushTimeout, func(kvd.Backlog) { t.advance(0) }, flush); err != nil {
			return fmt.Errorf("%w; no source was deleted", err)
		}
	}
	return t.from.DeleteNewestFirst(ctx, items, func(it kvd.Item) {
		_ = t.finish(copied[string(it.Key)], FileResult{})
		t.advance(0)
	})
}

func (t *transfer) beforeDelete() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.BeforeDelete == nil {
		return nil
	}
	err := t.BeforeDelete()
	if err == nil {
		t.BeforeDelete = nil
	}
	return err
}
