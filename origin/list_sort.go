package origin

import (
	"bytes"
	"cmp"
	"context"
	"encoding/gob"
	"fmt"
	"io"
	"iter"
	"os"
	"sort"
)

// A store that does not list in order can have its first key on its last page, and cannot start after
// a key. Its listing is therefore scanned once and sorted here, with an external merge sort:
//
//  1. Each runEntries entries are sorted in memory, and appended to a temporary file as a run.
//  2. The runs are merged into one, which is appended to the same file.
//
// A run consists of blocks. Only their last keys stay in memory, and let a reader start after any key. A
// listing that fits in one run needs no file.
//
// Keeping only the next keys of each scan would need no file, but a quadratic number of requests. A
// driver has to declare that its store does not list in order, because most pages of such a listing
// look sorted.

const (
	// runEntries is the number of entries that are sorted in memory. They take about 10 MB.
	runEntries = 50_000
	// blockEntries is small, because a merge has a block of each run in memory.
	blockEntries = 500
)

// A Listing is the whole result of one scan, in byte order. It is safe for concurrent use. Its temporary
// file has no name, and is released when the Listing is garbage collected.
type Listing struct {
	prefix string
	blocks []block

	file     *os.File // nil if the blocks are in memory
	fileSize int64
}

// A block is a part of a run. It is not empty.
type block struct {
	lastKey      string
	objects      []Object // nil if the block is in the file
	offset, size int64
}

// An OrderReporter is a [Driver] that may know, without a request, that its store does not list in byte order.
type OrderReporter interface {
	IsUnsorted() bool
}

// IsUnsorted reports whether the store is known not to list in byte order. Each call of List then scans
// its whole prefix, so a caller that lists in several steps should use Sort.
func (o *Origin) IsUnsorted() bool {
	reporter, ok := o.driver.(OrderReporter)
	return o.order.Load() == orderArbitrary || (ok && reporter.IsUnsorted())
}

// Sort scans a prefix, as Scan does, and returns the result for use with [Origin.ListSorted].
func (o *Origin) Sort(ctx context.Context, prefix string, shallow bool) (*Listing, error) {
	if err := CheckPrefix(prefix); err != nil {
		return nil, o.wrap("list", prefix, err)
	}
	l, err := sortListing(prefix, o.pages(ctx, Query{Prefix: prefix, Shallow: shallow}), runEntries)
	return l, o.wrap("list", prefix, err)
}

// ListSorted is like List or ListDir, but takes the entries from a Listing of the same URL.
func (o *Origin) ListSorted(ctx context.Context, l *Listing, after string) iter.Seq2[Object, error] {
	return o.entries(ctx, l.prefix, l.pages(l.blocks, after))
}

// A KeptScan lets the pages of one listing share a scan, if the store does not list in order. The zero
// value has no scan yet. It is not safe for concurrent use.
type KeptScan struct{ listing *Listing }

// ScannedPages returns the number of pages that the store has listed since it is known to be unsorted.
func (o *Origin) ScannedPages() uint64 { return o.scanned.Load() }

type scanProgressKey struct{}

// WithScanProgress returns a context whose listings call progress while they scan a store that does not
// list in order. Such a scan yields nothing until it ends, so the caller could not tell it from a stall.
func WithScanProgress(ctx context.Context, progress func()) context.Context {
	return context.WithValue(ctx, scanProgressKey{}, progress)
}

// ReportScanProgress calls the function that was passed to [WithScanProgress], if any.
func ReportScanProgress(ctx context.Context) {
	if progress, ok := ctx.Value(scanProgressKey{}).(func()); ok {
		progress()
	}
}

// sortedScan yields the result of one scan in byte order. kept may be nil.
func (o *Origin) sortedScan(ctx context.Context, q Query, kept *KeptScan) pageSeq {
	return func(yield func([]Object, error) bool) {
		if kept != nil && kept.listing != nil {
			kept.listing.pages(kept.listing.blocks, q.After)(yield)
			return
		}
		l, err := sortListing(q.Prefix, o.pages(ctx, Query{Prefix: q.Prefix, Shallow: q.Shallow}), runEntries)
		if err != nil {
			yield(nil, err)
			return
		}
		if kept != nil {
			kept.listing = l
		} else {
			defer l.close()
		}
		l.pages(l.blocks, q.After)(yield)
	}
}

// Weight estimates the cost of keeping the Listing, as a number of entries in memory. A file counts as a
// run, so that a cache keeps few of them.
func (l *Listing) Weight() int {
	if l.file != nil {
		return runEntries
	}
	entries := 0
	for _, b := range l.blocks {
		entries += len(b.objects)
	}
	return entries
}

func sortListing(prefix string, pages pageSeq, runSize int) (_ *Listing, err error) {
	l := &Listing{prefix: prefix}
	defer func() {
		if err != nil {
			l.close()
		}
	}()
	var runs []objectSeq
	var unsorted []Object
	for page, err := range pages {
		if err != nil {
			return nil, err
		}
		unsorted = append(unsorted, page...)
		if len(unsorted) < runSize {
			continue
		}
		if len(runs) == 0 {
			// A container may have no directory that it can write. The runs then stay in memory.
			l.file, _ = CreateSpoolFile(os.TempDir())
		}
		run, err := l.addRun(objectsIn(sortByKey(unsorted)))
		if err != nil {
			return nil, err
		}
		runs = append(runs, flatten(l.pages(run, "")))
		unsorted = unsorted[:0]
	}
	runs = append(runs, objectsIn(sortByKey(unsorted)))
	if l.blocks, err = l.addRun(merge(runs)); err != nil {
		return nil, err
	}
	return l, nil
}

func (l *Listing) close() {
	if l.file != nil {
		_ = l.file.Close() // its contents are no longer needed
	}
}

// addRun stores sorted objects, and returns their blocks.
func (l *Listing) addRun(objects objectSeq) (run []block, _ error) {
	var pending []Object
	flush := func() error {
		if len(pending) == 0 {
			return nil
		}
		b, err := l.addBlock(pending)
		run = append(run, b)
		pending = nil
		return err
	}
	for obj, err := range objects {
		if err == nil && len(pending) == blockEntries {
			err = flush()
		}
		if err != nil {
			return nil, err
		}
		pending = append(pending, obj)
	}
	err := flush()
	return run, err
}

func (l *Listing) addBlock(objects []Object) (block, error) {
	if l.file == nil {
		return block{lastKey: lastKey(objects), objects: objects}, nil
	}
	var encoded bytes.Buffer
	if err := gob.NewEncoder(&encoded).Encode(objects); err != nil {
		return block{}, sortError(err)
	}
	b := block{lastKey: lastKey(objects), offset: l.fileSize, size: int64(encoded.Len())}
	if _, err := l.file.WriteAt(encoded.Bytes(), b.offset); err != nil {
		return block{}, sortError(err)
	}
	l.fileSize += b.size
	return b, nil
}

func sortError(err error) error {
	return fmt.Errorf("%w: sort the listing in a temporary file: %v; set TMPDIR to a directory with free space",
		ErrMisconfigured, err)
}

// pages yields the objects of a run whose keys are greater than after. The caller must not modify them.
func (l *Listing) pages(run []block, after string) pageSeq {
	return func(yield func([]Object, error) bool) {
		first := sort.Search(len(run), func(i int) bool { return run[i].lastKey > after })
		for _, b := range run[first:] {
			objects := b.objects
			if objects == nil {
				if err := gob.NewDecoder(io.NewSectionReader(l.file, b.offset, b.size)).Decode(&objects); err != nil {
					yield(nil, sortError(err))
					return
				}
			}
			if !yield(following(objects, after), nil) {
				return
			}
		}
	}
}

// An objectSeq yields objects in byte order. An error ends it.
type objectSeq = iter.Seq2[Object, error]

func objectsIn(sorted []Object) objectSeq {
	return flatten(func(yield func([]Object, error) bool) { yield(sorted, nil) })
}

func flatten(pages pageSeq) objectSeq {
	return func(yield func(Object, error) bool) {
		for page, err := range pages {
			if err != nil {
				yield(Object{}, err)
				return
			}
			for _, obj := range page {
				if !yield(obj, nil) {
					return
				}
			}
		}
	}
}

// merge combines one or more runs. It yields a key once, even if several runs have it.
func merge(runs []objectSeq) objectSeq {
	if len(runs) == 1 {
		return runs[0]
	}
	return func(yield func(Object, error) bool) {
		nextRight, stop := iter.Pull2(merge(runs[len(runs)/2:]))
		defer stop()
		right, rightErr, more := nextRight()
		for left, err := range merge(runs[:len(runs)/2]) {
			for err == nil && more && rightErr == nil && right.Key <= left.Key {
				if right.Key < left.Key && !yield(right, nil) {
					return
				}
				right, rightErr, more = nextRight()
			}
			if err := cmp.Or(err, rightErr); !yield(left, err) || err != nil {
				return
			}
		}
		for more && yield(right, rightErr) {
			right, rightErr, more = nextRight()
		}
	}
}

// CreateSpoolFile returns a file that is already unlinked, so that a crash leaves nothing to clean up.
func CreateSpoolFile(dir string) (*os.File, error) {
	f, err := os.CreateTemp(dir, "kvd-spool-")
	if err != nil {
		return nil, err
	}
	if err := os.Remove(f.Name()); err != nil {
		_ = f.Close()
		return nil, err
	}
	return f, nil
}
