package object

import (
	"context"
	"fmt"

	"github.com/kvd-io/kvd/client/internal/chunk"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/read"
	"github.com/kvd-io/kvd/client/internal/revision"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/internal/invalidation"
	"github.com/kvd-io/kvd/storage/index"
)

// originFinder finds the objects of a cache namespace. A key that a listing covers is what the
// revision's index says. Any other key is what its owner last learned from the origin.
type originFinder struct {
	cluster   *session.Cluster
	chunks    *chunk.Reader
	revisions *revision.Store
	fixed     *revision.Snapshot // nil to follow the head
	follower  *follower          // nil unless reads follow the origin; see follow.go
	seen      *listingCache      // may be nil
	// localWrites, which may be nil, invalidates what follower and seen remember.
	localWrites *invalidation.Table
}

// head returns the state in which to look up keys.
func (f *originFinder) head(ctx context.Context, consistency read.Consistency) (*revision.Head, error) {
	if f.fixed == nil {
		return f.revisions.Head(ctx, consistency)
	}
	f.fixed.Hold()
	return &revision.Head{}, nil
}

// reads reports whether the head's revision is used for a key or prefix, apart from external directories.
func (f *originFinder) reads(name string) bool {
	return f.fixed != nil && f.fixed.View().Covers(name)
}

func (f *originFinder) describe(ctx context.Context, key []byte, opts read.Options) (read.Record, error) {
	var results [1]read.Result
	f.find(ctx, [][]byte{key}, results[:], opts, !opts.OmitValue)
	return results[0].Record, results[0].Err
}

func (f *originFinder) lookup(ctx context.Context, key, _ []byte, opts read.Options) (read.Record, error) {
	var results [1]read.Result
	f.find(ctx, [][]byte{key}, results[:], opts, true)
	return results[0].Record, results[0].Err
}

func (f *originFinder) lookupMany(
	ctx context.Context, keys [][]byte, results []read.Result, pack *read.Packer, opts read.Options,
) {
	f.find(ctx, keys, results, opts, true)
	for i := range results {
		pack.Store(&results[i])
	}
}

// find looks up all keys in one revision. With willRead, a node that has to ask the origin about a
// key reads its first chunk with the same request.
func (f *originFinder) find(
	ctx context.Context, keys [][]byte, results []read.Result, opts read.Options, willRead bool,
) {
	head, err := f.head(ctx, opts.Consistency)
	if err != nil {
		failAll(results, err)
		return
	}
	f.findAt(ctx, head, keys, results, willRead)
}

// findAt is like find for a caller that has read the head.
func (f *originFinder) findAt(
	ctx context.Context, head *revision.Head, keys [][]byte, results []read.Result, willRead bool,
) {
	names := make([]string, len(keys))
	for i, key := range keys {
		names[i] = string(key)
	}
	var entries []index.Entry
	var err error
	if f.fixed != nil {
		err = f.fixed.Read(ctx, func(view index.View) (err error) {
			entries, err = view.Find(ctx, names)
			return err
		})
	}

	var unlisted, external []int // positions in keys
	for i, key := range keys {
		covered := f.reads(names[i])
		r := &results[i]
		*r = read.Result{Err: f.cluster.Namespace().CheckKey(key)}
		switch {
		case r.Err != nil:
		case head.External.Contains(names[i]):
			external = append(external, i)
		case covered && err != nil:
			r.Err = err
		case covered && entries[i].Key == "":
			r.Err = conn.ErrNotFound
		case covered:
			r.Record = f.record(key, entries[i])
		case f.fixed != nil && f.fixed.View().Covers(names[i]+"/"):
			r.Err = conn.ErrNotFound // programs try a directory's name as a file before they list it
		case f.fixed != nil:
			r.Err = notListed("get", key, f.fixed)
		default:
			unlisted = append(unlisted, i)
		}
	}
	ask := func(describe describeFunc, positions []int) {
		if len(positions) == 0 {
			return
		}
		asked := make([]chunk.Unlisted, len(positions))
		for j, i := range positions {
			asked[j].Key = keys[i]
		}
		f.describeUnlisted(ctx, describe, asked, head.Invalidations, willRead)
		for j, u := range asked {
			r := &results[positions[j]]
			r.Err = u.Err
			if u.Err == nil {
				r.Record = f.record(u.Key, index.Entry{Size: u.Size, ModTime: u.ModTime, Version: u.Version})
			}
		}
	}
	ask((*originFinder).describeRecent, unlisted)
	ask((*originFinder).revalidate, external)
}

// A describeFunc is like chunk.Reader.Describe.
type describeFunc func(f *originFinder, ctx context.Context, keys []chunk.Unlisted, invalidations uint64, willRead bool)

func notListed(op string, name []byte, s *revision.Snapshot) error {
	return fmt.Errorf("%s %q: %w in revision %s", op, name, conn.ErrNotListed, s.ID)
}

func (f *originFinder) record(key []byte, e index.Entry) read.Record {
	m := f.chunks.Scope().Manifest(key, e.Version, e.Size)
	return read.Record{Manifest: &m, Version: m.ObjectVersion(), ModTime: e.ModTime}
}

// invalidate makes the owner of an unlisted key ask the origin again. If that fails, the next read
// tries again. A listed key keeps its version, because reads never change a revision.
func (f *originFinder) invalidate(ctx context.Context, o *Object) {
	head, err := f.head(ctx, read.Newest)
	if err == nil && !f.reads(string(o.Key)) {
		f.chunks.Describe(ctx,
			[]chunk.Unlisted{{Key: o.Key, OutdatedVersion: o.Manifest.OriginVersion}}, head.Invalidations, false)
	}
}

func (f *originFinder) lost(o *Object) error {
	return fmt.Errorf(
		"get %q: %w: %s no longer has the listed version; open the dataset again without a revision",
		o.Key, conn.ErrChanged, f.cluster.Namespace().Origin)
}

func failAll(results []read.Result, err error) {
	for i := range results {
		results[i] = read.Result{Err: err}
	}
}
