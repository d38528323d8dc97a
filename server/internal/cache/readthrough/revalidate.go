package readthrough

import (
	"context"
	"iter"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// # Files that are replaced without a new version
//
// The version of a file in a directory consists of its size and its modification time, which all mounts
// of the directory agree on. Unpacking a reproducible archive can replace a file and keep both. Its
// inode or its change time then differs, and the driver reports a hash of those as the file's stamp.
//
// A stamp cannot be part of the version, because chmod changes it, and because two FUSE mounts give one
// file different inodes. Revision IDs would change, and running jobs would fail. So a node uses stamps
// only to drop cached bytes, which costs a read of the origin at worst:
//
//  1. When a node reads a file, it records the stamp in its stampTable. The stamp is part of the keys in
//     the disk tier, so chunks that were read under another stamp are never found again, even after a crash.
//  2. Every new job lists or looks up its files. Before a node answers, it compares their stamps with
//     its table, and drops its chunks of the files whose stamps differ.
//  3. It also sends the stamps to the other nodes. A listing sends all of them. A lookup happens at the
//     owner of the file's first chunk, which knows whether anything has changed, and sends only news.
//  4. A node that has recorded another stamp than it is sent asks the origin itself, since the
//     difference may come from two mounts. It drops its chunks only if its own stamp has changed.
//
// missed.go explains how a node that cannot be reached in step 3 catches up.

const (
	// restatTimeout limits the lookups of step 4 for one request, so that one node's hanging mount
	// does not stop the listings of the others.
	restatTimeout = 2 * time.Second
	// maxRestats limits those lookups at a time. A full batch then ends in time on a mount that takes
	// up to a quarter of a second for each.
	maxRestats = 128
)

// firstChunk returns the first chunk of an object, or nil if the object is empty.
func (st *store) firstChunk(o origin.Object) *chunk {
	c := &chunk{}
	wanted := &kvdv1.FetchRequest_Chunk{Key: []byte(o.Key), Version: []byte(o.Version), Size: o.Size}
	if !st.identify(c, wanted) {
		return nil
	}
	return c
}

// chunksOf yields all chunks of the object that one chunk belongs to, with the given stamp. It reuses the result.
func (st *store) chunksOf(one *chunk, stamp uint32) iter.Seq[*chunk] {
	m := st.scope.Manifest([]byte(one.object.Key), one.object.Version, one.object.Size)
	return func(yield func(*chunk) bool) {
		c := chunk{object: one.object}
		for c.index = range m.Chunks() {
			c.stamp = stamp
			c.key = layout.MakeCacheKey(m.ID, c.index)
			c.size = m.ChunkLen(c.index)
			if !yield(&c) {
				return
			}
		}
	}
}

// restamp gives the file of a chunk the stamp that it has just been seen with, and drops the file's chunks.
// It returns false if the file has that stamp already, or if its stamp is no longer the chunk's.
func (st *store) restamp(ctx context.Context, c *chunk, stamp uint32) bool {
	defer st.stamps.markChecked(c.key, stamp, st.serial)
	if stamp == c.stamp || !st.stamps.compareAndSwap(c.key, c.stamp, stamp) {
		return false
	}
	for old := range st.chunksOf(c, c.stamp) {
		if old.index == 0 {
			// This ends the flight of a prefetched chunk, which a later request would share.
			st.cachePrefetched(ctx, old.key, readDestination{store: st})
		}
		st.drop(old)
	}
	return true
}

// dropIfOutdated undoes the caching of a chunk in memory if its file has been given another stamp
// meanwhile, and reports whether it has.
func (st *store) dropIfOutdated(c *chunk) bool {
	if c.stamp == st.stamps.get(c.key) {
		return false
	}
	st.overflow.drop(c.key)
	st.dropFromMemory(c)
	return true
}

// needsStamp reports whether the node should have a stamp for a file that it has not necessarily read.
// Recording every listed file would fill the table with the files of other nodes.
func (st *store) needsStamp(first *chunk, stamp uint32) bool {
	if first.stamp != 0 || spansOwners(first.object) {
		return true
	}
	// The chunks may have come from another node, or have outlasted the table.
	for c := range st.chunksOf(first, 0) {
		if st.locate(c) != kvdv1.Tier_TIER_ORIGIN || st.overflow.has(c.key) {
			return true
		}
		c.stamp = stamp
		if st.disk.Contains(st.diskKey(c)) {
			return true
		}
	}
	return false
}

func spansOwners(o origin.Object) bool { return o.Size > layout.RunChunks*layout.ChunkSize }

// revalidate takes step 2 for an object that this node's driver has just described. It reports whether
// other nodes may have outdated chunks.
func (st *store) revalidate(ctx context.Context, o origin.Object) (changed bool) {
	if o.Stamp == 0 {
		return false
	}
	first := st.firstChunk(o)
	return first != nil && st.needsStamp(first, o.Stamp) && st.restamp(ctx, first, o.Stamp)
}

// revalidateLookup takes steps 2 and 3 for the result of a lookup.
func (st *store) revalidateLookup(ctx context.Context, o origin.Object) {
	changed := st.revalidate(ctx, o)
	mayBeElsewhere := o.Stamp != 0 && st.hasPreviousOwners && !st.previousOwners.tripped()
	if changed || mayBeElsewhere {
		st.announce(ctx, []origin.Object{o})
	}
}

// recordRead takes step 1 for chunks that have just been read from o.
func (st *store) recordRead(ctx context.Context, chunks []*chunk, o origin.Object) {
	if o.Stamp == 0 {
		st.lacksStamps.Store(true)
		return
	}
	known := chunks[0].stamp != 0
	if st.restamp(ctx, chunks[0], o.Stamp) && known {
		st.announce(ctx, []origin.Object{o}) // the next lookup will find no news
	}
	for _, c := range chunks {
		c.stamp = o.Stamp
	}
}

// recoverStamps looks up the files of the misses that a drive may have under a stamp that the table lacks, as
// after the node has been rebuilt with its drives. A lookup costs less than reading the chunk again.
func (st *store) recoverStamps(ctx context.Context, misses []*chunk) {
	if st.stamps == nil || st.lacksStamps.Load() {
		return
	}
	mayBeStored := slices.DeleteFunc(slices.Clone(misses), func(c *chunk) bool {
		return c.stamp != 0 || c.inIndex() || !st.disk.ContainsAnyVersion(st.diskKey(c))
	})
	parallel(mayBeStored, maxRestats, func(c *chunk) {
		if o, err := st.origin.stat(ctx, c.object.Key); err == nil && o.Version == c.object.Version {
			st.recordRead(ctx, []*chunk{c}, o)
		}
	})
}

// revalidateListing takes steps 2 and 3 for the objects of a listing before the iteration ends.
func (st *store) revalidateListing(
	ctx context.Context, objects iter.Seq2[origin.Object, error],
) iter.Seq2[origin.Object, error] {
	return func(yield func(origin.Object, error) bool) {
		var batch []origin.Object
		for o, err := range objects {
			if o.Stamp != 0 {
				st.revalidate(ctx, o)
				batch = append(batch, o)
			}
			if len(batch) == layout.MaxCacheBatch {
				st.announce(ctx, batch)
				batch = batch[:0]
			}
			if !yield(o, err) {
				break
			}
		}
		st.announce(ctx, batch)
	}
}

// announce takes step 3.
func (st *store) announce(ctx context.Context, objects []origin.Object) {
	if len(objects) == 0 {
		return
	}
	req := &kvdv1.FetchRequest{NamespaceId: st.namespace, Mode: kvdv1.FetchRequest_MODE_REVALIDATE}
	for _, o := range objects {
		file := &kvdv1.FetchRequest_Chunk{Key: []byte(o.Key), Version: []byte(o.Version), Size: o.Size, Stamp: o.Stamp}
		req.Chunks = append(req.Chunks, file)
	}
	// The other nodes must hear of a change even if its client has left, since this node knows it by now.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*restatTimeout)
	defer cancel()
	st.announcer.send(ctx, req)
}

// serveAnnouncement takes step 4.
func (st *store) serveAnnouncement(ctx context.Context, req *kvdv1.FetchRequest) {
	var differing []*chunk
	for _, file := range req.GetChunks() {
		first := &chunk{}
		if !st.identify(first, file) {
			continue
		}
		if first.stamp == file.GetStamp() {
			st.stamps.markChecked(first.key, first.stamp, st.serial)
			continue
		}
		first.object.Stamp = file.GetStamp()
		if first.stamp != 0 {
			differing = append(differing, first)
		} else if st.needsStamp(first, file.GetStamp()) {
			st.restamp(ctx, first, file.GetStamp())
		}
	}
	ctx, cancel := context.WithTimeout(ctx, restatTimeout)
	defer cancel()
	parallel(differing, maxRestats, func(first *chunk) {
		stamp := first.object.Stamp
		if own, err := st.origin.stat(ctx, first.object.Key); err == nil {
			stamp = own.Stamp
		}
		st.restamp(ctx, first, stamp)
	})
}

// A revalidatingOrigin is the Origin of a store.
type revalidatingOrigin struct{ st *store }

func (o revalidatingOrigin) Scan(ctx context.Context, prefix string, shallow bool) iter.Seq2[origin.Object, error] {
	return o.st.revalidateListing(ctx, o.st.origin.Scan(ctx, prefix, shallow))
}

func (o revalidatingOrigin) HasSnapshots(ctx context.Context) bool {
	return o.st.origin.HasSnapshots(ctx)
}
