package object

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/write"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/direct"
	"github.com/kvd-io/kvd/storage/layout"
)

// ErrNeedsCluster is the error of an operation that a direct namespace does not have.
var ErrNeedsCluster = fmt.Errorf("%w: this needs a cluster; start one with kvd dev", kvd.ErrInvalid)

// CheckWritable verifies that the origin of a direct namespace accepts writes.
func (ns DirectNamespace) CheckWritable(ctx context.Context) error {
	return fromOrigin(ns.direct.origin.CheckWritable(ctx))
}

// approve returns a conflict unless a version, which is zero for an absent key, meets the condition.
func (o *WriteOptions) approve(current uint64) error {
	if o.conditional() && current != o.IfVersion {
		return &kvd.ConflictError{Current: current}
	}
	return nil
}

// fromCommit converts the error of a commit. An upload that was merely overtaken must not return
// [kvd.ErrConflict], from which callers conclude that their condition has failed, and so that the key exists.
func fromCommit(err error) error {
	if !errors.Is(err, origin.ErrOvertaken) {
		return fromOrigin(err)
	}
	return &conn.Error{Class: errors.Join(err, kvd.ErrOriginConflict), Message: err.Error()}
}

// atMostOnce reports whether a direct write whose outcome is unknown must fail if the key has
// changed since, instead of being repeated at the risk of applying twice. That is so for appends
// and conditional writes. The exception is core.IfUnchanged(0), whose only purpose is to avoid
// overwriting a file that someone else has created.
func (o *WriteOptions) atMostOnce() bool {
	return o.IfVersion != 0 || (o.IfAbsent && (o.InOrigin || o.isLog()))
}

func (o *WriteOptions) isLog() bool { return o.Log != nil && *o.Log }

// newWrite returns the request for a change of a key. It refuses the options that a cluster
// refuses for an origin.
func (d directDestination) newWrite(key []byte, opts WriteOptions) (origin.Write, error) {
	if opts.TTL != 0 {
		return origin.Write{}, fmt.Errorf("%w: the objects of a bucket cannot expire; omit the TTL", kvd.ErrInvalid)
	}
	if err := opts.Attributes.CheckWritten(); err != nil {
		return origin.Write{}, fmt.Errorf("%w: %w", kvd.ErrInvalid, err)
	}
	w := origin.Write{
		Key:         string(key),
		ProbablyNew: opts.IfAbsent || opts.ProbablyNew,
		AtMostOnce:  opts.atMostOnce(),
		ContentType: opts.Attributes.ContentType,
		Metadata:    opts.Attributes.Metadata,
		Headers:     opts.Attributes.Headers,
		Inspected:   opts.inspected,
		NoSpan:      opts.isLog(), // later files may depend on a log's earlier lines

		OrderedByCommit: opts.OrderedByCommit,
	}
	if g := opts.Group; g != nil {
		g.after.CompareAndSwap(0, d.origin.Acknowledged())
		w.Began = g.after.Load()
	}
	if opts.conditional() {
		w.RequireCondition = opts.InOrigin
		w.Approve = func(current origin.Object, _ string) error { return opts.approve(versionOf(current)) }
	}
	return w, nil
}

func checkMarkerSize(key []byte, size int64) error {
	if size > 0 && bytes.HasSuffix(key, []byte("/")) {
		return fmt.Errorf("%w: a key that ends in a slash marks a directory, so its value must be empty", kvd.ErrInvalid)
	}
	return nil
}

// directDestination writes straight to an origin, so nothing is ever dirty. It tells the finder what the origin
// does not store about each new version.
type directDestination struct {
	*directFinder
	ns *Namespace
}

func (directDestination) requireCluster() error { return ErrNeedsCluster }

// put starts over if the bucket demands another upload, because unlike the stream it still has the bytes.
func (d directDestination) put(ctx context.Context, p put, value []byte) (version uint64, err error) {
	ctx = d.ns.beginChange(ctx) // so that all uploads share the fence of the first
	err = direct.RepeatUpload(func() (err error) {
		version, err = d.ns.putStreamed(ctx, p, value)
		return err
	})
	return version, err
}

func (d directDestination) create(ctx context.Context, p *put) (draft, error) {
	w, err := d.newWrite(p.key, p.WriteOptions)
	if err != nil {
		return nil, fmt.Errorf("put: %w", err)
	}
	opts := direct.StreamOptions{Size: p.ExpectedSize, Rewindable: p.Rewindable}
	return &directDraft{to: d, ctx: ctx, put: p, stream: d.origin.Create(ctx, w, opts)}, nil
}

// A directDraft passes its bytes to an direct.Stream, which sends a large value in parts while it is written.
type directDraft struct {
	to     directDestination
	ctx    context.Context
	put    *put
	stream *direct.Stream
}

func (d *directDraft) Write(p []byte) (int, error) {
	n, err := d.stream.Write(p)
	return n, fromOrigin(err)
}

func (d *directDraft) size() int64 { return d.stream.Size() }

func (d *directDraft) share(r *Reader, off, n int64) (bool, error) {
	if r.contents == nil {
		return false, nil
	}
	return true, fromOrigin(d.stream.CopyRange(r.contents, off, n))
}

func (d *directDraft) rewind() (*Reader, error) {
	info := Info{Size: d.size()}
	held, err := d.stream.Rewind()
	if err != nil {
		return nil, fromOrigin(err)
	}
	r := d.to.ns.newReader(d.ctx, Object{Key: d.put.key}, info)
	r.contents = held
	return r, nil
}

func (d *directDraft) abort() { d.stream.Abort() }

func (d *directDraft) commit() (Info, error) {
	s := d.stream
	defer s.Abort()
	if err := checkMarkerSize(d.put.key, s.Size()); err != nil {
		return Info{}, fmt.Errorf("put: %w", err)
	}
	version, err := s.Commit()
	if err != nil {
		return Info{}, fromCommit(err)
	}
	offset, digest := s.Digest()
	if offset > 0 {
		return d.to.remember(d.put, version, Info{Size: s.Size()}, &suffixDigest{offset, digest}), nil
	}
	return d.to.remember(d.put, version, Info{Size: s.Size(), Digest: digest}, nil), nil
}

// remember records that p has written a version with the given contents, and describes the result.
func (d directDestination) remember(p *put, originVersion string, contents Info, suffix *suffixDigest) Info {
	own := ownWrite{
		version: layout.ObjectVersion(originVersion, contents.Size),
		etag:    cmp.Or(contents.ETag, layout.OriginETag(originVersion, contents.Size)),
		modTime: unixMillis(p.ModTime),
		digest:  contents.Digest,
		suffix:  suffix,
	}
	d.own.Add(string(p.key), own)
	d.writes.Add(1)
	return Info{Size: contents.Size, Version: own.version, ETag: own.etag, Digest: own.digest}
}

func originObject(key []byte, m *layout.Manifest) origin.Object {
	return origin.Object{Key: string(key), Version: m.OriginVersion, Size: m.Size}
}

// openBase bypasses the local cache, because the value is read only to be written again.
func (d directDestination) openBase(ctx context.Context, key []byte) (*Reader, error) {
	o, err := d.ns.Lookup(ctx, key, read.Options{})
	if err != nil {
		return nil, err
	}
	info, err := d.ns.describe(ctx, &o, read.Linearizable)
	if err != nil {
		return nil, err
	}
	r := d.ns.newReader(ctx, o, info)
	r.contents = d.origin.Open(originObject(o.Key, o.Manifest))
	return r, nil
}

// appendBackoff is long, because an attempt takes several round trips to the origin.
func (directDestination) appendBackoff() *backoff.Backoff {
	return &backoff.Backoff{Min: 10 * time.Millisecond, Max: time.Second, Jitter: rand.Float64}
}

func (d directDestination) openSource(ctx context.Context, c *copyCall) (*Reader, error) {
	return d.openBase(ctx, c.src)
}

func (d directDestination) copy(ctx context.Context, c *copyCall, source *Reader) (Info, error) {
	p := new(c.newPut(source.info))
	if err := p.check(); err != nil {
		return Info{}, err
	}
	if c.touches() {
		return d.touch(p, source)
	}
	w, err := d.newWrite(p.key, p.WriteOptions)
	if err := cmp.Or(err, checkMarkerSize(p.key, source.Size())); err != nil {
		return Info{}, err
	}
	version, err := d.origin.Copy(ctx, w, originObject(source.object.Key, source.object.Manifest))
	if err != nil {
		return Info{}, fromCommit(err)
	}
	return d.remember(p, version, source.info, source.suffix.Load()), nil
}

// touch changes the modification time that this client reports for the value that r reads.
func (d directDestination) touch(p *put, r *Reader) (Info, error) {
	_, err := d.newWrite(p.key, WriteOptions{TTL: p.TTL})
	if err := cmp.Or(err, p.approve(r.info.Version)); err != nil {
		return Info{}, err
	}
	if p.ModTime.IsZero() {
		p.ModTime = time.Now()
	}
	return d.remember(p, r.object.Manifest.OriginVersion, r.info, r.suffix.Load()), nil
}

// deletionVersion is the version of every deletion in a direct namespace. It cannot be mistaken for
// the version of an object, which is always odd.
const deletionVersion = 2

func (d directDestination) delete(ctx context.Context, key []byte, opts WriteOptions) (uint64, error) {
	w, err := d.newWrite(key, opts)
	if err != nil {
		return 0, fmt.Errorf("delete: %w", err)
	}
	found, err := d.origin.Delete(ctx, w)
	if err != nil {
		return 0, fromOrigin(err)
	}
	if !found {
		return 0, fmt.Errorf("delete: %w", cmp.Or(opts.approve(0), kvd.ErrNotFound))
	}
	d.own.Remove(w.Key)
	d.writes.Add(1)
	return deletionVersion, nil
}

// writeMany is like write.Sender.WriteMany for a direct namespace.
func (directDestination) writeMany(_ context.Context, b *write.List) []kvd.WriteResult {
	results := make([]kvd.WriteResult, len(b.Entries))
	// If a write times out and the origin has answered no other in all that time, the origin is down. The
	// remaining writes then fail at once instead of waiting for a timeout each.
	var answered atomic.Int64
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
				notSent := fmt.Errorf("%w: not sent because another write failed: %v", kvd.ErrOriginUnavailable, cause)
				r.Err = conn.WithContextError(notSent, cause)
				return nil
			}
			answeredBefore := answered.Load()
			r.Version, r.Err = b.Write(i)
			if !errors.Is(r.Err, context.DeadlineExceeded) {
				answered.Add(1)
			} else if answered.Load() == answeredBefore {
				return r.Err
			}
			return nil
		})
	}
	_ = writes.Wait() // errors are reported per key
	return results
}
