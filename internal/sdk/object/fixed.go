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
			// The key names the revision's own directory, without the slash. Programs check whether
			// such a name is a file before they list it, and expect "not found" rather than another
			// error.
			r.Err = kvd.ErrNotFound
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
	// The revision may have some of the keys under a wider prefix. Listing only those would look
	// like a complete dataset, so the call fails instead.
	if !f.snapshot.View().Covers(prefix) {
		return f.notListed("list all of", q.Prefix)
	}
	f.snapshot.Hold()
	// Snapshot.Read may call the function a second time, which then continues after the key in
	// last.
	last := string(q.StartAfter)
	var page []Item
	stopped := false
	err := f.snapshot.Read(ctx, func(view index.View) error {
		// As in a live listing, a query with a delimiter includes directory markers, so that empty
		// directories are visible.
		if len(q.Delimiter) > 0 {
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

		originVersion: e.Version,
	}
}
