package object

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/base/gencache"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/revision"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// liveFinder finds the current objects of a cache namespace. It uses a key's record if there is one
// (confirm.go), and otherwise the origin's metadata (origin.go).
//
// Only keys in the head's written directories can have records, so a lookup of any other needs
// neither an additional request nor a quorum. Treating a directory as written when it no longer is
// only costs a read that finds no record.
//
// The order of the reads matters. The cluster adds an invalidation to the head before it removes a
// record. After finding no record, the client therefore reads the head again, and so sees that
// invalidation before it could use metadata that predates the write.
type liveFinder struct {
	cluster   *session.Cluster
	records   *read.Reader
	revisions *revision.Store
	origin    *liveOrigin
	immutable *immutableOrigin // nil if the origin can change
	ages      maxAges
	noRead    bool                                  // see withoutReading
	s3ETags   *gencache.Cache[writtenValue, string] // of values that have been uploaded
}

func (f *liveFinder) freshness(head *revision.Head, start instant) freshness {
	return f.origin.horizon.freshnessAt(head, start, f.ages)
}

// forRecords returns the consistency with which to read records. read.Newest means falling back on
// a node's mirror if there is no quorum. Nodes mirror only catalogs, so for records it becomes
// read.Linearizable.
func forRecords(c read.Consistency) read.Consistency {
	if c == read.Newest {
		return read.Linearizable
	}
	return c
}

// unwrittenHead returns the current head if isWritten is false for its written directories, and otherwise nil.
func (f *liveFinder) unwrittenHead(
	ctx context.Context, consistency read.Consistency, isWritten func(dirset.Set) bool,
) (*revision.Head, error) {
	if known := f.revisions.Known(); known != nil && isWritten(known.Written) {
		return nil, nil
	}
	head, err := f.revisions.Head(ctx, consistency)
	if err != nil || isWritten(head.Written) {
		return nil, err
	}
	return head, nil
}

func (f *liveFinder) describe(ctx context.Context, key []byte, opts read.Options) (read.Record, error) {
	return f.lookup(ctx, key, nil, opts)
}

func (f *liveFinder) lookup(ctx context.Context, key, dst []byte, opts read.Options) (read.Record, error) {
	if listed := f.immutable.listed(ctx); listed != nil {
		return listed.lookup(ctx, key, dst, opts)
	}
	var result read.Result
	f.find(ctx, []lookup{{string(key), &result}}, opts, func(_ []lookup, opts read.Options) {
		result.Record, result.Err = f.records.Get(ctx, f.cluster.Namespace().StoredKey(key), dst, opts)
	})
	if result.Err != nil {
		return read.Record{}, result.Err
	}
	return result.Record, nil
}

func (f *liveFinder) lookupMany(
	ctx context.Context, keys [][]byte, results []read.Result, pack *read.Packer, opts read.Options,
) {
	if listed := f.immutable.listed(ctx); listed != nil {
		listed.lookupMany(ctx, keys, results, pack, opts)
		return
	}
	clear(results)
	all := make([]lookup, len(keys))
	for i, key := range keys {
		all[i] = lookup{string(key), &results[i]}
	}
	f.find(ctx, all, opts, func(lookups []lookup, opts read.Options) {
		stored := make([][]byte, len(lookups))
		for i, l := range lookups {
			stored[i] = f.cluster.Namespace().StoredKey([]byte(l.name))
		}
		records := make([]read.Result, len(lookups))
		f.records.GetMany(ctx, stored, records, nil, opts)
		for i, l := range lookups {
			*l.result = records[i]
		}
	})
	// The values are copied to the caller's buffer only now. A record that turned out to be
	// outdated would otherwise have used up space there, or have been reported as too large for the
	// buffer.
	for i := range results {
		pack.Store(&results[i])
	}
}

// A recordReader sets the results of lookups to their keys' records.
type recordReader func([]lookup, read.Options)

// find sets the results of lookups. It overwrites the slice.
func (f *liveFinder) find(ctx context.Context, lookups []lookup, opts read.Options, readRecords recordReader) {
	lookups = slices.DeleteFunc(lookups, func(l lookup) bool {
		l.result.Err = f.cluster.Namespace().CheckKey([]byte(l.name))
		return l.result.Err != nil
	})
	if len(lookups) == 0 {
		return
	}
	if err := f.findValid(ctx, lookups, opts, readRecords); err != nil {
		for _, l := range lookups {
			*l.result = read.Result{Err: err}
		}
	}
}

func (f *liveFinder) findValid(ctx context.Context, all []lookup, opts read.Options, readRecords recordReader) error {
	start := f.origin.horizon.now().sent
	p := forRead
	if opts.OmitValue || f.noRead {
		p = forStat
	}
	head, err := f.unwrittenHead(ctx, opts.Consistency, func(written dirset.Set) bool {
		return slices.ContainsFunc(all, func(l lookup) bool { return written.Contains(l.name) })
	})
	if err != nil {
		return err
	}
	if head != nil {
		return f.findInOrigin(ctx, f.freshness(head, start), all, p)
	}

	opts.Consistency = forRecords(opts.Consistency)
	readRecords(all, opts)
	found := slices.DeleteFunc(slices.Clone(all), func(l lookup) bool { return l.result.Err != nil })
	outdated, err := f.origin.confirm(ctx, f.freshness(f.revisions.Known(), start), found, p)
	if err != nil {
		return err
	}
	if len(outdated) > 0 {
		opts.Consistency = read.Linearizable
		readRecords(outdated, opts)
	}
	var unwritten []lookup
	for _, l := range all {
		switch r := l.result; {
		case errors.Is(r.Err, kvd.ErrNotFound):
			unwritten = append(unwritten, l)
		case r.Err == nil && r.Manifest != nil && r.Manifest.IsTombstone():
			*r = read.Result{Err: kvd.ErrNotFound}
		}
	}
	if len(unwritten) == 0 {
		return nil
	}

	head, err = f.revisions.Head(ctx, opts.Consistency)
	if err != nil {
		return err
	}
	return f.findInOrigin(ctx, f.freshness(head, start), unwritten, p)
}

// findInOrigin sets the results of lookups whose keys have no record in this namespace.
func (f *liveFinder) findInOrigin(ctx context.Context, rules freshness, lookups []lookup, p purpose) error {
	// prefixes says whose uploads to wait for in each external directory. For a single lookup that
	// is just its key, and for several it is the whole directory.
	prefixes := map[string]string{}
	for _, l := range lookups {
		if !rules.head.External.Contains(l.name) {
			continue
		}
		dir := dirset.Dir(l.name)
		if _, hasOther := prefixes[dir]; hasOther {
			prefixes[dir] = dir
		} else {
			prefixes[dir] = layout.ExactPrefix(l.name)
		}
	}
	for _, prefix := range prefixes {
		if err := f.awaitExternal(ctx, &rules, prefix); err != nil {
			return err
		}
	}
	f.origin.find(ctx, rules, lookups, p)
	return nil
}

// awaitExternal waits until the origin has what other namespaces have written under a prefix, and
// updates rules so that metadata from before the end of the wait is not used in external
// directories.
func (f *liveFinder) awaitExternal(ctx context.Context, rules *freshness, prefix string) error {
	if !rules.head.External.Overlaps(prefix) {
		return nil
	}
	if err := f.revisions.AwaitExternal(ctx, prefix); err != nil {
		return err
	}
	rules.uploaded = f.origin.horizon.now().sent
	return nil
}

// invalidate refreshes the key's cached metadata. If that fails, the next read tries again.
func (f *liveFinder) invalidate(ctx context.Context, o *Object) {
	if !o.Manifest.Cached() {
		return
	}
	if o.Manifest.OriginKey != "" {
		// The source of a queued server-side copy is gone, so only the upload makes the value readable again.
		_ = f.revisions.AwaitUploads(ctx, layout.ExactPrefix(string(o.Key)))
	}
	_, _ = f.uncached().describe(ctx, o.Key, read.Options{Consistency: read.Newest, OmitValue: true})
}

// uncached returns a finder that uses no metadata from before each call.
func (f *liveFinder) uncached() *liveFinder {
	view := *f
	view.ages = maxAges{}
	return &view
}

// withoutReading returns a finder whose lookups are as fresh as a Stat, and make the nodes fetch nothing.
func (f *liveFinder) withoutReading() *liveFinder {
	view := *f
	view.noRead = true
	return &view
}

func notServed(o *Object, url string) error {
	return fmt.Errorf("get %q: %w: %s does not serve the version that it reports; try again", o.Key, kvd.ErrChanged, url)
}

func (f *liveFinder) lost(o *Object) error {
	if source := o.Manifest.OriginKey; source != "" {
		return fmt.Errorf("get %q: %w: it is a copy of %q, which was changed outside kvd before the bucket had copied it; "+
			"kvctl flush URL shows what to do", o.Key, kvd.ErrChanged, source)
	}
	if o.Manifest.Cached() {
		return notServed(o, f.cluster.Namespace().Origin)
	}
	return missingChunk(o)
}

// watermarks returns the versions up to which write-back keys are clean.
func (f *liveFinder) watermarks(ctx context.Context, consistency read.Consistency) (layout.Watermarks, error) {
	record, err := f.records.Get(ctx, layout.WatermarkKey(f.cluster.Namespace().ID), nil,
		read.Options{Consistency: forRecords(consistency)})
	if err != nil && !errors.Is(err, kvd.ErrNotFound) {
		return nil, fmt.Errorf("check whether the bucket has the value: %w", err)
	}
	return record.Data, nil
}

// IsWritten reports whether a prefix is known to overlap a written or external directory.
func (ns *Namespace) IsWritten(prefix string) bool {
	if !ns.hasQueue() {
		return false
	}
	head := ns.revisions.Known()
	return head != nil && (head.Written.Overlaps(prefix) || head.External.Overlaps(prefix))
}

// CheckWritten is like IsWritten, but reads the head first.
func (ns *Namespace) CheckWritten(ctx context.Context, prefix string) (bool, error) {
	if !ns.hasQueue() {
		return false, nil
	}
	_, err := ns.revisions.Head(ctx, read.Newest)
	return ns.IsWritten(prefix), err
}

// dirty reports whether an object was written to the namespace and has not reached its origin yet.
func (ns *Namespace) dirty(ctx context.Context, o *Object, consistency read.Consistency) (bool, error) {
	f, ok := ns.finder.(*liveFinder)
	if !ok || (o.InOrigin() && o.Manifest.OriginKey == "") {
		return false, nil
	}
	watermarks, err := f.watermarks(ctx, consistency)
	return o.Version > watermarks.Under(o.Key), err
}
