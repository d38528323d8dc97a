package object

import (
	"context"
	"fmt"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/chunk"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/revision"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/layout"
)

// revisionFinder finds the objects of one revision. It asks neither the origin nor a quorum.
type revisionFinder struct {
	cluster  *session.Cluster
	chunks   *chunk.Reader
	snapshot *revision.Snapshot
}

func (f *revisionFinder) describe(ctx context.Context, key []byte, opts read.Options) (read.Record, error) {
	return f.lookup(ctx, key, nil, opts)
}

func (f *revisionFinder) lookup(ctx context.Context, key, _ []byte, opts read.Options) (read.Record, error) {
	var results [1]read.Result
	f.lookupMany(ctx, [][]byte{key}, results[:], nil, opts)
	return results[0].Record, results[0].Err
}

func (f *revisionFinder) lookupMany(
	ctx context.Context, keys [][]byte, results []read.Result, _ *read.Packer, _ read.Options,
) {
	f.snapshot.Hold()
	names := make([]string, len(keys))
	for i, key := range keys {
		names[i] = string(key)
	}
	var entries []index.Entry
	err := f.snapshot.Read(ctx, func(view index.View) (err error) {
		entries, err = view.Find(ctx, names)
		return err
	})
	view := f.snapshot.View()
	for i, key := range keys {
		r := &results[i]
		*r = read.Result{Err: f.cluster.Namespace().CheckKey(key)}
		switch covered := view.Covers(names[i]); {
		case r.Err != nil:
		case !covered && view.Covers(names[i]+"/"):
			r.Err = kvd.ErrNotFound // programs try a directory's name as a file before they list it
		case !covered:
			r.Err = f.notListed("get", key)
		case err != nil:
			r.Err = err
		case entries[i].Key == "":
			r.Err = kvd.ErrNotFound
		default:
			r.Record = entryRecord(f.chunks.Scope(), key, entries[i])
		}
	}
}

func (f *revisionFinder) notListed(op string, name []byte) error {
	return fmt.Errorf("%s %q: %w in revision %s", op, name, kvd.ErrNotListed, f.snapshot.ID)
}

// invalidate does nothing, because reads never change a revision.
func (*revisionFinder) invalidate(context.Context, *Object) {}

func (f *revisionFinder) lost(o *Object) error {
	return fmt.Errorf("get %q: %w: %s no longer has the listed version; open the dataset again without a revision",
		o.Key, kvd.ErrChanged, f.cluster.Namespace().Origin)
}

func (f *revisionFinder) list(ctx context.Context, q Query, yield func([]Item) bool) error {
	prefix := string(q.Prefix)
	if !f.snapshot.View().Covers(prefix) { // the part that it lists would pass for a whole dataset
		return f.notListed("list all of", q.Prefix)
	}
	f.snapshot.Hold()
	last := string(q.StartAfter) // a repeated attempt continues after it
	var page []Item
	stopped := false
	err := f.snapshot.Read(ctx, func(view index.View) error {
		if len(q.Delimiter) > 0 { // as in a live listing, those who browse see empty directories
			view = view.WithMarkers()
		}
		for e, err := range view.WithSkipped().After(last).Directory(ctx, prefix, string(q.Delimiter)) {
			if err != nil {
				return err
			}
			common, isPrefix := index.CommonPrefix(e.Name(), prefix, string(q.Delimiter))
			switch {
			case !isPrefix && e.IsSkipped():
				q.skip(1, e.Version)
				last = e.Key
			case !isPrefix:
				page = append(page, entryItem(f.chunks.Scope(), e))
				last = e.Key
			case common > last:
				page = append(page, Item{Key: []byte(common), IsPrefix: true})
				last = common
			}
			if len(page) == q.pageSize() {
				stopped = !yield(page)
				page = nil
			}
			if stopped {
				break
			}
		}
		return nil
	})
	if err == nil && !stopped {
		yield(page)
	}
	return err
}

func entryRecord(scope layout.CacheScope, key []byte, e index.Entry) read.Record {
	return originRecord(scope, key, layout.Description{Size: e.Size, ModTime: e.ModTime, Version: e.Version})
}

func entryItem(scope layout.CacheScope, e index.Entry) Item {
	key := []byte(e.Key)
	r := entryRecord(scope, key, e)
	return Item{
		Key:     key,
		Version: r.Version,
		Size:    e.Size,
		ModTime: e.ModTime,
		ETag:    r.Manifest.ETag(),
		Handle:  r.Manifest.Encode(),
	}
}
