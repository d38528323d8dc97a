package object

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/blob"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/origin/direct"
	"github.com/kvd-io/kvd/storage/layout"
)

// CopyOptions holds the settings of a copy or rename.
type CopyOptions struct {
	WriteOptions           // for the destination
	IfSourceVersion uint64 // zero matches any version
}

// Copy stores the current value of src under dst, and describes the result.
func (ns *Namespace) Copy(ctx context.Context, src, dst []byte, opts CopyOptions) (Info, error) {
	c := copyCall{ns: ns, src: src, dst: dst, opts: opts}
	if err := c.run(ns.beginChange(ctx)); err != nil {
		return Info{}, fmt.Errorf("copy: %w", err)
	}
	return c.to, nil
}

// Rename is like Copy, but keeps the modification time, and then deletes src unless it has changed.
func (ns *Namespace) Rename(ctx context.Context, src, dst []byte, opts CopyOptions) (Info, error) {
	if bytes.Equal(src, dst) {
		return Info{}, fmt.Errorf("rename: %w: the source and the destination are the same key", kvd.ErrInvalid)
	}
	if ns.immutable() {
		return Info{}, fmt.Errorf("rename: %w: keys of an immutable namespace cannot be deleted; copy the value instead",
			kvd.ErrInvalid)
	}
	c := copyCall{ns: ns, src: src, dst: dst, opts: opts, renames: true}
	if c.crossesDirectories() {
		return Info{}, fmt.Errorf("rename: %w: the deletion could reach the origin first; copy, flush and delete instead",
			kvd.ErrInvalid)
	}
	ctx = ns.beginChange(ctx)
	if err := ns.CheckDeleteLinks(ctx, src); err != nil {
		return Info{}, fmt.Errorf("rename: %w", err)
	}
	if err := c.run(ctx); err != nil {
		return Info{}, fmt.Errorf("rename: %w", err)
	}
	// The copy has just looked the source up, and the upload queue checks its version again.
	_, err := ns.CacheListings(maxListingAge).Delete(ctx, src, WriteOptions{IfVersion: c.sourceVersion})
	if err != nil && !errors.Is(err, kvd.ErrConflict) {
		// The cause is formatted with %v, not wrapped. It may match an error that tells callers
		// that nothing was written, which is true of the delete but not of the rename.
		remains := fmt.Errorf("rename: %w (%v); delete the source or rename it again", kvd.ErrSourceRemains, err)
		return c.to, conn.WithContextError(remains, err)
	}
	return c.to, nil
}

// A copyCall writes the value of one key to another.
type copyCall struct {
	ns       *Namespace
	src, dst []byte
	opts     CopyOptions
	renames  bool

	// These are set by a successful run.
	sourceVersion uint64
	to            Info
}

func (c *copyCall) ontoItself() bool { return bytes.Equal(c.src, c.dst) }

// guarded reports whether the write needs a condition that the caller did not give it. A copy onto
// itself could otherwise replace a newer value with the one that it read.
func (c *copyCall) guarded() bool {
	return c.ontoItself() && !c.opts.conditional() && !c.ns.immutable()
}

// touches reports whether the copy changes only the key's modification time. Such a change is not
// uploaded to the origin.
func (c *copyCall) touches() bool {
	return c.ontoItself() && c.ns.WritesBack() && !c.opts.setsAttributes()
}

// crossesDirectories reports whether the source lies outside the directory that the copy declares, or in
// another namespace. Such a copy is not ordered with the changes of its source, or the source's job and the
// destination's would have to wait for each other, and be rolled back together.
func (c *copyCall) crossesDirectories() bool {
	ns := c.ns.Info()
	containsSource := func(url string) bool { return strings.HasPrefix(ns.Origin+string(c.src), url) }
	return !layout.NameHasPrefix(c.src, ns.DirectoryOf(c.dst)) || slices.ContainsFunc(ns.NestedURLs, containsSource)
}

func (c *copyCall) run(ctx context.Context) error {
	if err := cmp.Or(c.opts.check(), c.ns.CheckPut(c.dst)); err != nil {
		return err
	}
	var overtaken uint64 // the source version of the last attempt that lost to a concurrent write
	for {
		r, err := c.ns.destination.openSource(ctx, c)
		if err != nil {
			return err
		}
		if want := c.opts.IfSourceVersion; want != 0 && want != r.info.Version {
			_ = r.Close()
			return &kvd.ConflictError{Current: r.info.Version, Source: true}
		}
		c.to, err = c.ns.destination.copy(ctx, c, r)
		c.sourceVersion = r.info.Version
		_ = r.Close()
		switch {
		case errors.Is(err, kvd.ErrChanged): // the source's bytes went away before they could be shared
			if err := c.ns.checkReplaced(ctx, &r.object); err != nil {
				return err
			}
		case errors.Is(err, kvd.ErrConflict) && c.guarded() && r.info.Version != overtaken:
			overtaken = r.info.Version
		default:
			return err
		}
	}
}

// newPut returns the write of the destination, given a description of the source.
func (c *copyCall) newPut(from Info) put {
	p := put{key: c.dst, WriteOptions: c.opts.WriteOptions, sourceKey: c.src}
	p.inherit(AttributesOf(&from))
	p.Attributes.GatewayETag = cmp.Or(p.Attributes.GatewayETag, from.GatewayETag) // the contents are the same
	p.keepExpiry(&from)
	if c.renames && p.ModTime.IsZero() {
		p.ModTime = from.ModTime
	}
	if c.guarded() {
		p.IfVersion = from.Version
	}
	return p
}

// Append adds data to the end of a key's value. Unless it has a condition, it starts over if another
// write intervenes.
func (ns *Namespace) Append(ctx context.Context, key, data []byte, opts WriteOptions) (Info, error) {
	ctx = ns.beginChange(ctx)
	delay := ns.destination.appendBackoff()
	for {
		var w *Writer
		err := direct.RepeatUpload(func() (err error) {
			if w, err = ns.OpenAppend(ctx, key, opts); err != nil {
				return err
			}
			_, _ = w.Write(data) // Close returns any error
			return w.Close()
		})
		if err == nil {
			return w.info, nil
		}
		if !errors.Is(err, kvd.ErrConflict) || opts.conditional() {
			return Info{}, err
		}
		syncutil.Sleep(ctx, delay.Next()) // if ctx is done, the next attempt says so
	}
}

// OpenAppend is like Create, but the Writer starts with the key's current value, and commits only if
// that is still current.
func (ns *Namespace) OpenAppend(ctx context.Context, key []byte, opts WriteOptions) (*Writer, error) {
	w, err := ns.openAppend(ns.beginChange(ctx), key, opts)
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
	for {
		r, err := ns.destination.openBase(ctx, key)
		switch {
		case errors.Is(err, kvd.ErrNotFound) && opts.IfVersion != 0:
			return nil, &kvd.ConflictError{}
		case errors.Is(err, kvd.ErrNotFound):
			opts.IfAbsent = true
			return ns.Create(ctx, key, opts)
		case err != nil:
			return nil, err
		}
		w, err := ns.extend(ctx, r, opts)
		_ = r.Close()
		if !errors.Is(err, kvd.ErrChanged) {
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
		return nil, &kvd.ConflictError{Current: old.Version}
	}
	if ns.immutable() {
		return nil, fmt.Errorf("%w: values of an immutable namespace cannot change; write a new key", kvd.ErrInvalid)
	}
	opts.inherit(AttributesOf(&old).AfterEdit())
	opts.keepExpiry(&old)
	opts.IfVersion = old.Version
	w, err := ns.Create(ctx, r.object.Key, opts)
	if err != nil {
		return nil, err
	}
	var tail int64
	if m := r.manifest(); m != nil {
		tail = blob.CoalesceTail(*m)
	}
	_ = w.CopyRange(r, 0, old.Size-tail) // the next call returns any error
	if err := w.moveRange(r, old.Size-tail, tail); err != nil {
		return nil, err
	}
	return w, nil
}
