package object

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/base/tuning"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/write"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// ErrNeedsCluster is the error of an operation that a direct namespace does not have.
var ErrNeedsCluster = fmt.Errorf("%w: this needs a cluster; start one with kvd dev", conn.ErrInvalid)

// CheckWritable verifies that the origin of a direct namespace accepts writes.
func (ns *Namespace) CheckWritable(ctx context.Context) error {
	return fromOrigin(ns.direct.origin.CheckWritable(ctx))
}

// approve returns a conflict unless a version, which is zero for an absent key, meets the condition.
func (o *WriteOptions) approve(current uint64) error {
	if o.conditional() && current != o.IfVersion {
		return &write.ConflictError{Current: current}
	}
	return nil
}

// atMostOnce reports whether a direct write must fail if it could otherwise apply twice. That holds for
// appends, and for every condition but client.IfUnchanged(0), which only protects another's file.
func (o *WriteOptions) atMostOnce() bool {
	isLog := o.Log != nil && *o.Log
	return o.IfVersion != 0 || (o.IfAbsent && (o.InOrigin || isLog))
}

// directWrite returns the request for a change of a key. It refuses the options that a cluster
// refuses for an origin.
func directWrite(key []byte, opts WriteOptions) (origin.Write, error) {
	if opts.TTL != 0 {
		return origin.Write{}, fmt.Errorf("%w: the objects of a bucket cannot expire; omit the TTL", conn.ErrInvalid)
	}
	if err := opts.Attributes.CheckWritten(); err != nil {
		return origin.Write{}, fmt.Errorf("%w: %w", conn.ErrInvalid, err)
	}
	w := origin.Write{
		Key:         string(key),
		ProbablyNew: opts.IfAbsent,
		AtMostOnce:  opts.atMostOnce(),
		ContentType: opts.Attributes.ContentType,
		Metadata:    opts.Attributes.Metadata,
		Headers:     opts.Attributes.Headers,
	}
	if opts.conditional() {
		w.RequireCondition = opts.InOrigin
		w.Approve = func(current origin.Object, _ string) error { return opts.approve(versionOf(current)) }
	}
	return w, nil
}

func checkMarkerSize(key []byte, size int64) error {
	if size > 0 && bytes.HasSuffix(key, []byte("/")) {
		return fmt.Errorf("%w: a key that ends in a slash marks a directory, so its value must be empty", conn.ErrInvalid)
	}
	return nil
}

func (f *directFinder) create(ctx context.Context, p *put) (*origin.Stream, error) {
	w, err := directWrite(p.key, p.WriteOptions)
	if err != nil {
		return nil, fmt.Errorf("put: %w", err)
	}
	opts := origin.StreamOptions{Size: tuning.ExpectedSize(ctx), Rewindable: tuning.MayRewind(ctx)}
	return f.origin.Create(ctx, w, opts), nil
}

func (f *directFinder) commit(p *put, s *origin.Stream) (Info, error) {
	defer s.Abort()
	if err := checkMarkerSize(p.key, s.Size()); err != nil {
		return Info{}, fmt.Errorf("put: %w", err)
	}
	version, err := s.Commit()
	if err != nil {
		return Info{}, fromOrigin(err)
	}
	offset, digest := s.Digest()
	if offset > 0 {
		return f.remember(p, version, Info{Size: s.Size()}, &suffixDigest{offset, digest}), nil
	}
	return f.remember(p, version, Info{Size: s.Size(), Digest: digest}, nil), nil
}

// remember records that p has written a version with the given contents, and describes the result.
func (f *directFinder) remember(p *put, originVersion string, contents Info, suffix *suffixDigest) Info {
	own := ownWrite{
		version: layout.ObjectVersion(originVersion, contents.Size),
		etag:    cmp.Or(contents.ETag, layout.OriginETag(originVersion, contents.Size)),
		modTime: unixMillis(p.ModTime),
		digest:  contents.Digest,
		suffix:  suffix,
	}
	f.own.Add(string(p.key), own)
	f.writes.Add(1)
	return Info{Size: contents.Size, Version: own.version, ETag: own.etag, Digest: own.digest}
}

func originObject(key []byte, m *layout.Manifest) origin.Object {
	return origin.Object{Key: string(key), Version: m.OriginVersion, Size: m.Size}
}

// openUncached returns a Reader of a direct namespace that bypasses the local cache, for a value that
// is read only to be written again.
func (ns *Namespace) openUncached(ctx context.Context, key []byte, consistency read.Consistency) (*Reader, error) {
	o, err := ns.Lookup(ctx, key, read.Options{})
	if err != nil {
		return nil, err
	}
	info, err := ns.describe(ctx, &o, consistency)
	if err != nil {
		return nil, err
	}
	r := ns.newReader(ctx, o, info)
	r.contents = ns.direct.origin.Open(originObject(o.Key, o.Manifest))
	return r, nil
}

func (f *directFinder) copy(ctx context.Context, p *put, source *Reader) (Info, error) {
	w, err := directWrite(p.key, p.WriteOptions)
	if err := cmp.Or(err, checkMarkerSize(p.key, source.Size())); err != nil {
		return Info{}, err
	}
	version, err := f.origin.Copy(ctx, w, originObject(source.object.Key, source.object.Manifest))
	if err != nil {
		return Info{}, fromOrigin(err)
	}
	return f.remember(p, version, source.info, source.suffix.Load()), nil
}

// touch changes the modification time that this client reports for the value that r reads.
func (f *directFinder) touch(p *put, r *Reader) (Info, error) {
	_, err := directWrite(p.key, WriteOptions{TTL: p.TTL})
	if err := cmp.Or(err, p.approve(r.info.Version)); err != nil {
		return Info{}, err
	}
	if p.ModTime.IsZero() {
		p.ModTime = time.Now()
	}
	return f.remember(p, r.object.Manifest.OriginVersion, r.info, r.suffix.Load()), nil
}

// deletionVersion is the version of every deletion in a direct namespace. Those of objects are odd.
const deletionVersion = 2

func (f *directFinder) delete(ctx context.Context, key []byte, opts WriteOptions) (uint64, error) {
	w, err := directWrite(key, opts)
	if err != nil {
		return 0, fmt.Errorf("delete: %w", err)
	}
	found, err := f.origin.Delete(ctx, w)
	if err != nil {
		return 0, fromOrigin(err)
	}
	if !found {
		return 0, fmt.Errorf("delete: %w", cmp.Or(opts.approve(0), conn.ErrNotFound))
	}
	f.own.Remove(w.Key)
	f.writes.Add(1)
	return deletionVersion, nil
}

// writeManyDirect is like write.Sender.WriteMany for a direct namespace.
func writeManyDirect(b *write.Batch) []write.Result {
	results := make([]write.Result, len(b.Entries))
	// After one write has timed out, the others fail at once instead of waiting for a timeout each.
	writes, stopped := errgroup.WithContext(context.Background())
	writes.SetLimit(maxDirectRequests)
	latest := map[string]chan struct{}{}
	for i, e := range b.Entries {
		previous := latest[string(e.Key)]
		done := make(chan struct{})
		latest[string(e.Key)] = done
		writes.Go(func() error {
			defer close(done)
			if previous != nil {
				<-previous
			}
			r := &results[i]
			if cause := context.Cause(stopped); cause != nil {
				r.Err = fmt.Errorf("%w: not sent because another write failed: %v", conn.ErrOriginUnavailable, cause)
				return nil
			}
			r.Version, r.Err = b.Write(e)
			if errors.Is(r.Err, context.DeadlineExceeded) || errors.Is(r.Err, conn.ErrOutcomeUnknown) {
				return r.Err
			}
			return nil
		})
	}
	_ = writes.Wait() // errors are reported per key
	return results
}
