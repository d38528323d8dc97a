package client

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/object"
	"github.com/kvd-io/kvd/client/internal/read"
	"github.com/kvd-io/kvd/client/internal/upload"
	"github.com/kvd-io/kvd/internal/syncutil"
)

// IfSourceVersion makes [Client.Copy] or [Client.Rename] fail with [ErrConflict] unless the source
// has the given version when it is read. Zero matches any version.
func IfSourceVersion(version uint64) WriteOption { return WriteOption{ifSourceVersion: version} }

// Copy stores the current value of src under dst, and describes the result as [Writer.Info] does.
// A large value is not moved: both keys share its chunks, which count once against the storage
// quota. Later writes to one key do not affect the other.
//
// The copy has the source's attributes unless opts set them. All options but
// [IfSourceVersion] apply to dst. Copying a key onto itself changes its attributes atomically and
// keeps its expiry time: if another write intervenes, Copy starts over instead of undoing that write.
//
// In a namespace that [Client.WritesBack], a value that only the origin has is copied inside the origin.
// If another program changes src there before that, the copy is lost: reading it gives [ErrChanged], and
// uploads stop until [Client.Resolve]. A copy onto itself that sets no attribute changes only the
// modification time, and only in the cluster.
//
// Copy reads src and then writes dst, each atomically. It returns [ErrNotFound] if src does not
// exist, and otherwise the same errors as [Client.Put].
func (c *Client) Copy(ctx context.Context, src, dst []byte, opts ...WriteOption) (Info, error) {
	_, info, err := c.copy(ctx, src, dst, opts, func(from Info) WriteOption {
		kept := AttributesOf(from)
		if bytes.Equal(src, dst) {
			kept.expires = keptExpiry(from)
		}
		return kept
	})
	if err != nil {
		return Info{}, fmt.Errorf("copy: %w", err)
	}
	return info, nil
}

// Rename is like [Client.Copy], but also keeps the modification and expiry times, and then deletes
// src unless it has been written to in the meantime.
//
// It is atomic at dst but not across both keys: readers can find the value under both, and a client
// that dies between the steps leaves it under both. It is never under neither.
//
// Rename returns [ErrSameKey] if the keys are equal. If it wrote dst but failed to delete src, it
// describes dst and returns [ErrSourceRemains].
func (c *Client) Rename(ctx context.Context, src, dst []byte, opts ...WriteOption) (Info, error) {
	if bytes.Equal(src, dst) {
		return Info{}, fmt.Errorf("rename: %w", ErrSameKey)
	}
	if c.cluster.Namespace().Immutable {
		return Info{}, fmt.Errorf("rename: %w: keys of an immutable namespace cannot be deleted; copy the value instead", ErrInvalid)
	}
	from, info, err := c.copy(ctx, src, dst, opts, func(from Info) WriteOption {
		kept := AttributesOf(from)
		kept.modTime = from.ModTime
		kept.expires = keptExpiry(from)
		return kept
	})
	if err != nil {
		return Info{}, fmt.Errorf("rename: %w", err)
	}
	_, err = c.Delete(ctx, src, IfUnchanged(from.Version))
	if err != nil && !errors.Is(err, ErrConflict) {
		// Do not wrap the cause, which may claim that the call had no effect.
		return info, fmt.Errorf("rename: %w (%v); delete the source or rename it again", ErrSourceRemains, err)
	}
	return info, nil
}

// copy writes the value of src to dst and describes both. inherit returns the options that the
// source provides and that opts override.
func (c *Client) copy(
	ctx context.Context, src, dst []byte, opts []WriteOption, inherit func(Info) WriteOption,
) (from, to Info, err error) {
	var version uint64
	conditional := false
	for _, o := range opts {
		version = cmp.Or(o.ifSourceVersion, version)
		conditional = conditional || o.precondition() != nil
	}
	if err := c.checkWritable(dst); err != nil {
		return Info{}, Info{}, err
	}
	// A copy onto itself could otherwise replace a newer value with the one that it read.
	guarded := bytes.Equal(src, dst) && !conditional && !c.cluster.Namespace().Immutable
	touches := bytes.Equal(src, dst) && c.WritesBack() && !slices.ContainsFunc(opts, WriteOption.setsAttributes)
	var previous object.Object // the source in the previous attempt
	lost := false
	copyOnce := func() error {
		r, err := c.openSource(ctx, src, !touches)
		if err != nil {
			return err
		}
		defer func() { _ = r.Close() }()
		if r.object.SameBytes(&previous) {
			lost = true
			return c.objects.Lost(&previous)
		}
		previous = r.object
		if version != 0 && r.info.Version != version {
			return &ConflictError{Current: r.info.Version, Source: true}
		}
		bySource := touches
		from = r.Info()
		if !touches {
			from, bySource, err = c.describeSource(ctx, r, dst)
			if err != nil {
				return err
			}
		}
		all := []WriteOption{inherit(from), {sourceKey: src}}
		for _, o := range opts {
			o.ifSourceVersion = 0
			all = append(all, o)
		}
		if guarded {
			all = append(all, IfUnchanged(from.Version))
		}
		if bySource {
			to, err = c.putFromSource(ctx, dst, r, all)
			return err
		}
		w, err := c.Create(ctx, dst, all...)
		if err != nil {
			return err
		}
		_ = w.CopyRange(r, 0, r.Size()) // Close returns any error
		err = w.Close()
		to = w.Info()
		return err
	}
	for {
		err := copyOnce()
		var conflict *ConflictError
		overtaken := guarded && errors.As(err, &conflict) && !conflict.Source
		// ErrChanged means that the source was replaced and collected before it could be shared.
		if lost || (!overtaken && !errors.Is(err, ErrChanged)) {
			return from, to, err
		}
	}
}

// openSource opens the source of a copy. It fetches nothing from an origin, which may make the copy by
// itself. Unless the bytes are needed, the Reader may be unable to read them.
func (c *Client) openSource(ctx context.Context, key []byte, needsBytes bool) (*Reader, error) {
	if c.WritesBack() {
		o, err := c.objects.Lookup(ctx, key, read.Options{Consistency: read.Linearizable, Attributes: true, OmitValue: true})
		if err != nil {
			return nil, err
		}
		if o.InOrigin() || !needsBytes {
			info, err := c.describe(ctx, &o, read.Linearizable)
			if err != nil {
				return nil, err
			}
			return c.newReader(ctx, o, info), nil
		}
	}
	return c.Open(ctx, key, WithConsistency(Linearizable))
}

// archives are the storage classes whose objects must be restored before they can be copied.
var archives = []string{"GLACIER", "DEEP_ARCHIVE"}

// describeSource describes the source of a copy, and reports whether the origin can make that copy. If in
// doubt it says no: reading the bytes then fails the call, instead of blocking the uploads afterwards.
func (c *Client) describeSource(ctx context.Context, r *Reader, dst []byte) (info Info, borrow bool, err error) {
	if !r.object.InOrigin() {
		return r.info, false, nil
	}
	info = r.info
	current := true // a copy that the origin has yet to make was checked when it was written
	if r.object.Manifest.OriginKey == "" {
		info, current, err = r.askOrigin(ctx)
	}
	ontoItself := bytes.Equal(r.object.Key, dst) // would replace the object that its readers need
	isMarker := bytes.HasSuffix(dst, []byte("/"))
	archived := slices.Contains(archives, info.Headers[HeaderStorageClass])
	return info, current && !ontoItself && !isMarker && !archived, err
}

// putFromSource has the cluster store the value that r reads under dst, without its bytes.
func (c *Client) putFromSource(ctx context.Context, dst []byte, r *Reader, opts []WriteOption) (Info, error) {
	o, err := mergeWriteOptions(opts)
	if err != nil {
		return Info{}, err
	}
	o.source = &kvdv1.CopySource{Version: r.info.Version, Size: r.info.Size}
	if r.object.InOrigin() {
		o.source.OriginVersion = []byte(r.object.Manifest.OriginVersion)
	}
	dirty := r.info.Dirty || !bytes.Equal(r.object.Key, dst)
	info := Info{Size: r.info.Size, ETag: r.info.ETag, Digest: r.info.Digest, Dirty: dirty}
	info.Version, err = c.put(ctx, dst, nil, false, o)
	return info, err
}

// Append adds data to the end of a key's value, or creates the key, and describes the result as
// [Writer.Info] does. It is atomic: if another write intervenes, Append starts over, unless
// [IfVersion] or [IfAbsent] forbids that. See [Client.OpenAppend] for what is kept and moved.
func (c *Client) Append(ctx context.Context, key, data []byte, opts ...WriteOption) (Info, error) {
	o, err := mergeWriteOptions(opts)
	if err != nil {
		return Info{}, fmt.Errorf("append: %w", err)
	}
	delay := c.cluster.NewBackoff(0)
	for {
		w, err := c.OpenAppend(ctx, key, o)
		if err == nil {
			_, _ = w.Write(data) // Close returns any error
			err = w.Close()
		}
		if err == nil {
			return w.Info(), nil
		}
		if !errors.Is(err, ErrConflict) || o.precondition() != nil {
			return Info{}, err
		}
		syncutil.Sleep(ctx, delay.Next()) // if ctx is done, the next attempt says so
	}
}

// OpenAppend is like [Client.Create], but the Writer starts with the key's current value, if any.
// It fails with [ErrConflict], at the latest in Close, if the key is written to in the meantime. The
// value becomes a log; see [AsLog].
//
// The value keeps its attributes and expiry time unless opts set them. The bytes of a
// large value are not moved, except that a run of small appends is rewritten as one piece from time
// to time, which moves at most 64 MiB.
func (c *Client) OpenAppend(ctx context.Context, key []byte, opts ...WriteOption) (*Writer, error) {
	w, err := c.openAppend(ctx, key, opts)
	if err != nil {
		return nil, fmt.Errorf("append: %w", err)
	}
	return w, nil
}

func (c *Client) openAppend(ctx context.Context, key []byte, opts []WriteOption) (*Writer, error) {
	o, err := mergeWriteOptions(opts)
	if err := cmp.Or(err, c.checkWritable(key)); err != nil {
		return nil, err
	}
	r, err := c.Open(ctx, key, WithConsistency(Linearizable))
	switch {
	case errors.Is(err, ErrNotFound) && o.ifVersion != 0:
		return nil, &ConflictError{}
	case errors.Is(err, ErrNotFound):
		return c.Create(ctx, key, AsLog(true), o, IfUnchanged(0))
	case err != nil:
		return nil, err
	}
	defer func() { _ = r.Close() }()
	old, err := r.StatForWrite(ctx)
	if err != nil {
		return nil, err
	}
	if o.ifAbsent || o.ifVersion != 0 && o.ifVersion != old.Version {
		return nil, &ConflictError{Current: old.Version}
	}
	if c.cluster.Namespace().Immutable {
		return nil, fmt.Errorf("%w: values of an immutable namespace cannot change; write a new key", ErrInvalid)
	}
	kept := AttributesOf(old)
	kept.expires = keptExpiry(old)
	w, err := c.Create(ctx, key, kept, AsLog(true), o, IfUnchanged(old.Version))
	if err != nil {
		return nil, err
	}
	var tail int64
	if m := r.manifest(); m != nil {
		tail = upload.CoalesceTail(*m)
	}
	_ = w.CopyRange(r, 0, old.Size-tail) // the next call returns any error
	err = w.moveRange(r, old.Size-tail, tail)
	if errors.Is(err, ErrChanged) {
		err = c.explainChanged(ctx, key, old.Version)
	}
	if err != nil {
		return nil, err
	}
	return w, nil
}

// explainChanged returns the error for an append that found chunks of the given version missing.
func (c *Client) explainChanged(ctx context.Context, key []byte, version uint64) error {
	now, err := c.Stat(ctx, key, WithConsistency(Linearizable))
	switch {
	case err != nil && !errors.Is(err, ErrNotFound):
		return err
	case now.Version == version:
		return fmt.Errorf("%w: the chunks of the current version (%d) are missing", ErrCorrupt, version)
	}
	return &ConflictError{Current: now.Version}
}

// keptExpiry returns the expiry time with which a write keeps that of an existing value. The zero
// time would select the namespace's default TTL, so "never" is a time before the Unix epoch.
func keptExpiry(old Info) time.Time {
	if old.Expires.IsZero() {
		return time.UnixMilli(-1)
	}
	return old.Expires
}
