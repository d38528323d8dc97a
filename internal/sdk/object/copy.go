package object

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/upload"
	"github.com/kvd-io/kvd/internal/sdk/write"
	"github.com/kvd-io/kvd/storage/layout"
)

// Errors of Rename. Package client documents them.
var (
	ErrSameKey       = fmt.Errorf("%w: the source and the destination are the same key", conn.ErrInvalid)
	ErrSourceRemains = errors.New("the destination was written, but the source may still exist")
)

// CopyOptions holds the settings of a copy or rename.
type CopyOptions struct {
	WriteOptions           // for the destination
	IfSourceVersion uint64 // zero matches any version
}

// Copy stores the current value of src under dst, and describes the result.
func (ns *Namespace) Copy(ctx context.Context, src, dst []byte, opts CopyOptions) (Info, error) {
	c := copyCall{ns: ns, src: src, dst: dst, opts: opts}
	if err := c.run(ctx); err != nil {
		return Info{}, fmt.Errorf("copy: %w", err)
	}
	return c.to, nil
}

// Rename is like Copy, but keeps the value's times, and then deletes src unless it has changed.
func (ns *Namespace) Rename(ctx context.Context, src, dst []byte, opts CopyOptions) (Info, error) {
	if bytes.Equal(src, dst) {
		return Info{}, fmt.Errorf("rename: %w", ErrSameKey)
	}
	if ns.immutable() {
		return Info{}, fmt.Errorf("rename: %w: keys of an immutable namespace cannot be deleted; copy the value instead",
			conn.ErrInvalid)
	}
	c := copyCall{ns: ns, src: src, dst: dst, opts: opts, renames: true}
	if c.crossesDirectories() {
		return Info{}, fmt.Errorf("rename: %w: the deletion could reach the origin first; copy, flush and delete instead",
			conn.ErrInvalid)
	}
	if err := c.run(ctx); err != nil {
		return Info{}, fmt.Errorf("rename: %w", err)
	}
	_, err := ns.Delete(ctx, src, WriteOptions{IfVersion: c.from.Version})
	if err != nil && !errors.Is(err, write.ErrConflict) {
		// Do not wrap the cause, which may claim that the call had no effect.
		return c.to, fmt.Errorf("rename: %w (%v); delete the source or rename it again", ErrSourceRemains, err)
	}
	return c.to, nil
}

// A copyCall writes the value of one key to another.
type copyCall struct {
	ns       *Namespace
	src, dst []byte
	opts     CopyOptions
	renames  bool

	from, to Info // set by a successful run
}

func (c *copyCall) ontoItself() bool { return bytes.Equal(c.src, c.dst) }

// guarded reports whether the write needs a condition that the caller did not give it. A copy onto
// itself could otherwise replace a newer value with the one that it read.
func (c *copyCall) guarded() bool {
	return c.ontoItself() && !c.opts.conditional() && !c.ns.immutable()
}

// touches reports whether the copy changes only a modification time, which an origin need not hear of.
func (c *copyCall) touches() bool {
	return c.ontoItself() && c.ns.WritesBack() && !c.opts.setsAttributes()
}

// crossesDirectories reports whether the source lies outside the directory that the copy declares. Such a
// copy is an ordinary write of the source's bytes. If it depended on the source's object or chunks, the
// source's job and the destination's would wait for each other, and be rolled back together.
func (c *copyCall) crossesDirectories() bool {
	return !layout.NameHasPrefix(c.src, c.ns.Info().DirectoryOf(c.dst))
}

func (c *copyCall) run(ctx context.Context) error {
	if err := cmp.Or(c.opts.check(), c.ns.CheckPut(c.dst)); err != nil {
		return err
	}
	var overtaken uint64 // the version whose guard failed last
	for {
		r, err := c.openSource(ctx)
		if err != nil {
			return err
		}
		if want := c.opts.IfSourceVersion; want != 0 && want != r.info.Version {
			r.Close()
			return &write.ConflictError{Current: r.info.Version, Source: true}
		}
		err = c.write(ctx, r)
		r.Close()
		switch {
		case errors.Is(err, conn.ErrChanged): // the source's bytes went away before they could be shared
			if err := c.ns.checkReplaced(ctx, &r.object); err != nil {
				return err
			}
		case errors.Is(err, write.ErrConflict) && c.guarded() && r.info.Version != overtaken:
			overtaken = r.info.Version
		default:
			return err
		}
	}
}

// openSource fetches nothing from an origin, which may make the copy by itself. If the copy only touches
// the key, the Reader may be unable to read.
func (c *copyCall) openSource(ctx context.Context) (*Reader, error) {
	if c.ns.direct != nil {
		return c.ns.openUncached(ctx, c.src, read.Linearizable)
	}
	if !c.ns.WritesBack() {
		return c.ns.Open(ctx, c.src, read.Linearizable)
	}
	o, err := c.ns.Lookup(ctx, c.src, read.Options{Consistency: read.Linearizable, Attributes: true, OmitValue: true})
	if err != nil {
		return nil, err
	}
	if !o.InOrigin() && !c.touches() {
		return c.ns.Open(ctx, c.src, read.Linearizable)
	}
	info, err := c.ns.describe(ctx, &o, read.Linearizable)
	if err != nil {
		return nil, err
	}
	return c.ns.newReader(ctx, o, info), nil
}

// write makes one attempt to store the value that r reads.
func (c *copyCall) write(ctx context.Context, r *Reader) error {
	from, withoutBytes, err := c.describeSource(ctx, r)
	if err != nil {
		return err
	}
	c.from = from
	p := put{key: c.dst, WriteOptions: c.opts.WriteOptions, sourceKey: c.src}
	p.inherit(from.attributes())
	if c.renames || c.ontoItself() {
		p.keepExpiry(&from)
	}
	if c.renames && p.ModTime.IsZero() {
		p.ModTime = from.ModTime
	}
	if c.guarded() {
		p.IfVersion = from.Version
	}
	if withoutBytes {
		return c.writeWithoutBytes(ctx, &p, r)
	}
	copyRange := (*Writer).CopyRange
	if c.crossesDirectories() {
		p.sourceKey = nil
		copyRange = (*Writer).moveRange
	}
	w, err := c.ns.create(ctx, p)
	if err != nil {
		return err
	}
	_ = copyRange(w, r, 0, r.Size()) // Close returns any error
	err = w.Close()
	c.to = w.info
	return err
}

// archives are the storage classes whose objects must be restored before they can be copied.
var archives = []string{"GLACIER", "DEEP_ARCHIVE"}

// describeSource also reports whether the cluster or its origin can make the copy by itself. If in doubt
// it says no: reading the bytes then fails the call, instead of blocking the uploads afterwards.
func (c *copyCall) describeSource(ctx context.Context, r *Reader) (info Info, withoutBytes bool, err error) {
	if c.ns.direct != nil {
		return r.info, true, nil
	}
	if c.touches() || !r.object.InOrigin() {
		return r.info, c.touches(), nil
	}
	info = r.info
	current := true // a copy that the origin has yet to make was checked when it was written
	if r.object.Manifest.OriginKey == "" {
		info, current, err = r.askOrigin(ctx)
	}
	isMarker := bytes.HasSuffix(c.dst, []byte("/"))
	archived := slices.Contains(archives, info.Headers[layout.StorageClass])
	// A copy onto itself would replace the object that its readers need.
	return info, current && !c.ontoItself() && !c.crossesDirectories() && !isMarker && !archived, err
}

func (c *copyCall) writeWithoutBytes(ctx context.Context, p *put, r *Reader) (err error) {
	if err := p.check(); err != nil {
		return err
	}
	switch {
	case c.ns.direct != nil && c.touches():
		c.to, err = c.ns.direct.touch(p, r)
		return err
	case c.ns.direct != nil:
		c.to, err = c.ns.direct.copy(ctx, p, r)
		return err
	}
	p.source = &kvdv1.CopySource{Version: r.info.Version, Size: r.info.Size}
	if r.object.InOrigin() {
		p.source.OriginVersion = []byte(r.object.Manifest.OriginVersion)
	}
	c.to = Info{Size: r.info.Size, ETag: r.info.ETag, Digest: r.info.Digest, Dirty: r.info.Dirty || !c.ontoItself()}
	c.to.Version, err = c.ns.commit(ctx, p, nil, nil)
	return err
}

// Append adds data to the end of a key's value. Unless it has a condition, it starts over if another
// write intervenes.
func (ns *Namespace) Append(ctx context.Context, key, data []byte, opts WriteOptions) (Info, error) {
	delay := ns.newBackoff()
	for {
		w, err := ns.OpenAppend(ctx, key, opts)
		if err == nil {
			_, _ = w.Write(data) // Close returns any error
			err = w.Close()
		}
		if err == nil {
			return w.info, nil
		}
		if !errors.Is(err, write.ErrConflict) || opts.conditional() {
			return Info{}, err
		}
		syncutil.Sleep(ctx, delay.Next()) // if ctx is done, the next attempt says so
	}
}

func (ns *Namespace) newBackoff() *backoff.Backoff {
	if ns.direct != nil { // an attempt takes several round trips to the origin
		return &backoff.Backoff{Min: 10 * time.Millisecond, Max: time.Second, Jitter: rand.Float64}
	}
	return ns.layers.Cluster.NewBackoff(0)
}

// OpenAppend is like Create, but the Writer starts with the key's current value, and commits only if
// that is still current.
func (ns *Namespace) OpenAppend(ctx context.Context, key []byte, opts WriteOptions) (*Writer, error) {
	w, err := ns.openAppend(ctx, key, opts)
	if err != nil {
		return nil, fmt.Errorf("append: %w", err)
	}
	return w, nil
}

func (ns *Namespace) openAppend(ctx context.Context, key []byte, opts WriteOptions) (*Writer, error) {
	if err := cmp.Or(opts.check(), ns.CheckPut(key)); err != nil {
		return nil, err
	}
	opts.Log = cmp.Or(opts.Log, new(true))
	open := ns.Open
	if ns.direct != nil {
		open = ns.openUncached
	}
	for {
		r, err := open(ctx, key, read.Linearizable)
		switch {
		case errors.Is(err, conn.ErrNotFound) && opts.IfVersion != 0:
			return nil, &write.ConflictError{}
		case errors.Is(err, conn.ErrNotFound):
			opts.IfAbsent = true
			return ns.Create(ctx, key, opts)
		case err != nil:
			return nil, err
		}
		w, err := ns.extend(ctx, r, opts)
		r.Close()
		if !errors.Is(err, conn.ErrChanged) {
			return w, err
		}
		if err := ns.checkReplaced(ctx, &r.object); err != nil {
			return nil, err
		}
	}
}

// extend returns a Writer that holds the value that r reads, and replaces only that version.
func (ns *Namespace) extend(ctx context.Context, r *Reader, opts WriteOptions) (*Writer, error) {
	old, err := r.StatForWrite(ctx)
	if err != nil {
		return nil, err
	}
	if opts.conditional() && opts.IfVersion != old.Version {
		return nil, &write.ConflictError{Current: old.Version}
	}
	if ns.immutable() {
		return nil, fmt.Errorf("%w: values of an immutable namespace cannot change; write a new key", conn.ErrInvalid)
	}
	opts.inherit(old.attributes())
	opts.keepExpiry(&old)
	opts.IfVersion = old.Version
	w, err := ns.Create(ctx, r.object.Key, opts)
	if err != nil {
		return nil, err
	}
	var tail int64
	if m := r.manifest(); m != nil {
		tail = upload.CoalesceTail(*m)
	}
	_ = w.CopyRange(r, 0, old.Size-tail) // the next call returns any error
	if err := w.moveRange(r, old.Size-tail, tail); err != nil {
		return nil, err
	}
	return w, nil
}
