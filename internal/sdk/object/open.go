package object

import (
	"bytes"
	"context"
	"errors"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/read"
)

// # Opening a value
//
// Cached metadata may name a version that the origin has replaced since, and whose bytes no node
// has. A get then starts over, but a Reader cannot, because its caller has seen the size. A program
// that lists a directory and later opens a file would fail, although it works with the origin
// alone.
//
// The first time that a live client opens a version, it therefore checks any metadata from before
// the call. If the value fits in one chunk, the client prefetches it. That proves that the version
// is readable, and costs nothing extra if the caller goes on to read it. If the prefetch fails, or
// the value is empty or larger, the client fetches new metadata instead.
//
// Later opens of the same version within MaxAge skip the check, because some programs open a large
// file for each sample. They run the same risk as a program that keeps the file open.

// Open returns a Reader of the key's current value, and keeps its chunks from being collected until the
// Reader is closed or ctx is done.
func (ns *Namespace) Open(ctx context.Context, key []byte, consistency read.Consistency) (*Reader, error) {
	f, isLive := ns.finder.(*liveFinder)
	if !isLive {
		return ns.openWith(ctx, ns.finder, key, consistency)
	}
	start := f.origin.horizon.now().sent
	r, err := ns.openWith(ctx, f, key, consistency)
	if err != nil || !r.object.InOrigin() {
		return r, err
	}
	if f.origin.mayBeGone(&r.object, start) && !r.stream.Preload() {
		_ = r.Close() // never fails
		r, err = ns.openWith(ctx, f.uncached(), key, consistency)
		if err != nil {
			return nil, err
		}
	}
	opened, _ := f.origin.opened.Get(string(key))
	for range maxLoads {
		isNew := r.object.InOrigin() && r.object.Version != opened
		// The first read reports any other error.
		if !isNew || !errors.Is(ns.load(ctx, r.object), kvd.ErrChanged) {
			break
		}
		_ = r.Close()
		r, err = ns.openWith(ctx, f.uncached(), key, consistency)
		if err != nil {
			return nil, err
		}
	}
	f.origin.opened.Put(string(key), r.object.Version)
	return r, nil
}

// mayBeGone reports whether Open must check that a version still exists. It must unless the client
// has opened the version before, or has metadata or a confirmation that is no older than start.
func (o *liveOrigin) mayBeGone(object *Object, start instant) bool {
	name := string(object.Key)
	opened, _ := o.opened.Get(name)
	cached, _ := o.metadata.key(name)
	confirmed, _ := o.confirmed.Get(name)
	return opened != object.Version && max(cached.sent, confirmed.sent) < start
}

// openWith returns a Reader of the version that f finds.
func (ns *Namespace) openWith(
	ctx context.Context, f finder, key []byte, consistency read.Consistency,
) (*Reader, error) {
	key = bytes.Clone(key)
	record, err := f.describe(ctx, key, read.Options{Consistency: consistency, Attributes: true})
	if err != nil {
		return nil, err
	}
	o := &Object{Key: key, Record: record}
	if ns.direct != nil {
		o, err = ns.retain(ctx, o)
		if err != nil {
			return nil, err
		}
	}
	info, err := ns.describe(ctx, o, consistency)
	if err != nil {
		return nil, err
	}
	r := ns.newReader(ctx, *o, info)
	if m := r.manifest(); m != nil {
		cluster := ns.layers.Cluster
		ns.layers.Blobs.Hold(r.ctx, cluster.Namespace().StoredKey(key), m.ID, cluster.Namespace().ChunkGrace)
	}
	return r, nil
}
