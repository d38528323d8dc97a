package diskcache

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/internal/base/backoff"
)

// The methods in this file run on the drive's writer goroutine.
//
// An array of drives is only busy with many megabytes in flight. Concurrent appends would not provide
// them, because ext4 serializes direct writes that extend a file. The writer instead passes several
// batches to one vectored write, all of which the kernel submits before it waits.

const (
	// maxBatchSize bounds a batch. It exceeds the size of the largest record.
	maxBatchSize = 2 << 20
	// A write of several batches has at most maxWriteSize bytes, and should take at most targetWriteTime,
	// because reads may queue behind it.
	maxWriteSize    = 32 << 20
	targetWriteTime = 20 * time.Millisecond

	defaultSegmentSize = 64 << 20
	maxSegmentSize     = 1 << 30 // offsets in a segment have 32 bits
	minSegments        = 32      // keeps one eviction from taking much of a small cache
	preferredSegments  = 4096    // each may take a file descriptor

	// maxCapacity is what the index of a drive can address: just under 64 TiB.
	maxCapacity = (maxSegments - spareSegments) * maxSegmentSize

	// tidyInterval is how often the writer applies limits and saves deletions.
	tidyInterval = time.Second
)

// runWriter serves the drive until the cache is closed, and starts over after each fault.
func (d *drive) runWriter() {
	defer close(d.closed)
	err := d.open()
	close(d.opened)
	delay := backoff.Backoff{Min: minProbeDelay, Max: maxProbeDelay}
	for {
		if err == nil {
			d.cache.loads.Add(1)
			start := time.Now()
			err = d.serve()
			if time.Since(start) > maxProbeDelay {
				delay.Reset()
			}
		}
		d.takeOutOfUse(err)
		d.unload()
		select {
		case <-d.cache.stop:
			return
		case <-time.After(delay.Next()):
		}
		err = d.reopen()
	}
}

func (d *drive) stopping() bool {
	select {
	case <-d.cache.stop:
		return true
	default:
		return false
	}
}

func (d *drive) open() error {
	err := d.load()
	if err == nil {
		err = d.tidy()
	}
	if err != nil {
		d.takeOutOfUse(err)
	}
	return err
}

// serve writes queued chunks until the drive has a fault or the cache is closed.
func (d *drive) serve() error {
	ticker := time.NewTicker(tidyInterval)
	defer ticker.Stop()
	for d.fault.Load() == nil {
		var err error
		select {
		case <-d.wake:
			err = d.writeQueued()
		case <-d.linger.C:
			err = d.writeQueued()
		case e := <-d.erasures:
			err = d.erase(e.selects)
			e.done <- err
		case <-ticker.C:
			err = d.tidy()
		case <-d.cache.stop:
			return cmp.Or(d.writeQueued(), d.tidy(), fs.ErrClosed)
		}
		if err != nil {
			return err
		}
	}
	return d.fault.Load()
}

// tidy removes what is no longer wanted or no longer fits, and saves deletions.
func (d *drive) tidy() error {
	d.capAges()
	var empty, unsaved []*segment
	var limited []*namespace
	d.mu.Lock()
	for s := range d.index.all() {
		if s.live == 0 || s.ns.dropped {
			empty = append(empty, s)
		} else if s.saved < len(s.entries) {
			unsaved = append(unsaved, s)
		}
	}
	for id, ns := range d.namespaces {
		if ns.isWarm() && time.Now().After(ns.warmUntil) {
			ns.warmUntil = time.Time{}
		}
		if ns.dropped {
			delete(d.namespaces, id)
		} else if ns.quota > 0 {
			limited = append(limited, ns)
		}
	}
	d.mu.Unlock()

	for _, s := range empty {
		d.detach(s)
		if err := d.removeFiles(s); err != nil {
			return err
		}
	}
	if err := d.checkSpace(); err != nil {
		return err
	}
	d.updateFairShares()
	for _, s := range unsaved {
		if err := d.saveIndex(s); err != nil {
			return err
		}
	}
	for _, ns := range append(limited, nil) {
		if err := d.makeRoom(demand{ns: ns, evicts: EvictAny}); err != nil && !errors.Is(err, ErrFull) {
			return err
		}
	}
	if d.limit <= 0 && d.capacity.Load() > 0 {
		const mib = 1 << 20
		return fmt.Errorf("%w: the volume has %d MiB in all, and the cache must leave %d MiB free",
			errNoSpace, d.volumeSize/mib, d.cache.cfg.MinFree/mib)
	}
	return d.saveGaps()
}

// A batch is a run of records that are adjacent in memory and on the drive.
type batch struct {
	bytes   []byte // aligned; starts with the records
	size    int
	entries []entry // with offsets relative to the batch
}

func (b *batch) add(f fingerprint, accessed instant, size int) {
	b.entries = append(b.entries, entry{fingerprint: f, offset: uint32(b.size), accessed: accessed})
	b.size += size
}

// segmentLimits bounds a segment, and thus a batch. Either may always hold one record.
type segmentLimits struct {
	size    int64
	entries int
}

func (d *drive) segmentLimits(ns *namespace) segmentLimits {
	d.mu.Lock()
	space := min(d.limit, d.quotaLocked(ns))
	d.mu.Unlock()
	// The preferred size does not depend on the quota, because all namespaces share maxSegments.
	preferred := max(defaultSegmentSize, d.limit/preferredSegments)
	return segmentLimits{
		size:    min(preferred, space/minSegments, maxSegmentSize),
		entries: int(min(d.share(int64(d.cache.cfg.MaxEntries))/minSegments, maxSegmentEntries)),
	}
}

// admitsBatch reports whether a batch of n records and the given size is within the limits.
func (l segmentLimits) admitsBatch(n, size int) bool {
	return n == 1 || (n <= l.entries && int64(size) <= min(l.size, maxBatchSize))
}

// writeQueued writes the chunks that are waiting in the queue.
func (d *drive) writeQueued() error {
	d.mu.Lock()
	buffers := d.queue.take()
	d.mu.Unlock()
	// Only the buffers of one namespace can be written together.
	slices.SortStableFunc(buffers, func(a, b *writeBuffer) int { return cmp.Compare(a.namespace(), b.namespace()) })
	var writes []*write
	for _, buffer := range buffers {
		writes = append(writes, buffer.writes...)
	}
	for len(writes) > 0 && d.fault.Load() == nil {
		d.mu.Lock()
		ns := d.namespaceLocked(writes[0].key.Namespace)
		d.mu.Unlock()
		n := d.countWritable(ns, writes)
		if err := d.writeTogether(ns, writes[:n]); err != nil {
			return err
		}
		writes = writes[n:]
		for len(buffers) > 0 && (len(writes) == 0 || writes[0].buffer != buffers[0]) {
			buffers[0].release()
			buffers = buffers[1:]
		}
	}
	return nil
}

// countWritable returns how many leading writes can go to the drive together: as many of the first buffer as
// fit in a batch, and then only whole buffers that may evict the same.
func (d *drive) countWritable(ns *namespace, writes []*write) (n int) {
	limits := d.segmentLimits(ns)
	size := 0
	for ; n < len(writes) && writes[n].buffer == writes[0].buffer; n++ {
		size += len(writes[n].record)
		if !limits.admitsBatch(n+1, size) {
			return n
		}
	}
	// The queue must have room to refill meanwhile, and a segment ends early if a write does not fit.
	maxSize := min(d.writeSize, d.queue.limit/2, int(limits.size/4))
	evicts := d.eviction(writes[:n])
	for n < len(writes) {
		next := writes[n].buffer
		size = alignUp(size) + next.size
		alike := next.namespace() == ns.id && d.eviction(next.writes) == evicts
		if !alike || size > maxSize || n+len(next.writes) > limits.entries {
			break
		}
		n += len(next.writes)
	}
	return n
}

// eviction returns the most that any of the writes may evict.
func (d *drive) eviction(writes []*write) (evicts Eviction) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, w := range writes {
		evicts = max(evicts, w.evicts)
	}
	return evicts
}

// writeTogether writes or declines the writes that countWritable has chosen.
func (d *drive) writeTogether(ns *namespace, writes []*write) error {
	want := demand{ns: ns, entries: len(writes), evicts: d.eviction(writes)}
	size := 0
	for i, w := range writes {
		if i > 0 && w.buffer != writes[i-1].buffer {
			size = alignUp(size)
		}
		size += len(w.record)
	}
	want.size = int64(alignUp(size) + len(writes)*entrySize)
	for _, w := range writes {
		w.encoded.Wait()
	}

	err := d.makeRoom(want)
	if errors.Is(err, ErrFull) {
		d.decline(ns, writes)
		return nil
	}
	if err != nil {
		return err
	}
	var batches []batch
	for rest := writes; len(rest) > 0; {
		b := d.firstBatch(rest)
		batches = append(batches, b)
		rest = rest[len(b.entries):]
	}
	if err := d.append(ns, young, batches, func(i int) bool { return d.queue.unfinished(writes[i]) }); err != nil {
		return err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	ns.written.add(writes, want.size, d.limit)
	for _, w := range writes {
		// The chunk may have been deleted and queued again since it was indexed, which is harmless.
		d.queue.finish(w, nil)
	}
	return nil
}

// firstBatch returns a batch of the leading writes that share a buffer. Direct I/O needs an aligned start and
// room for padding, so it copies a part of a buffer to d.buf.
func (d *drive) firstBatch(writes []*write) batch {
	buffer := writes[0].buffer
	if end := slices.IndexFunc(writes, func(w *write) bool { return w.buffer != buffer }); end >= 0 {
		writes = writes[:end]
	}
	inPlace := len(writes) == len(buffer.writes)
	b := batch{bytes: buffer.bytes}
	if !inPlace {
		b.bytes = d.buffer()
	}
	now := d.cache.now()
	for _, w := range writes {
		if !inPlace {
			copy(b.bytes[b.size:], w.record)
		}
		b.add(w.key.fingerprint, now, len(w.record))
	}
	return b
}

func (d *drive) decline(ns *namespace, writes []*write) {
	d.cache.declinedWrites.Add(uint64(len(writes)))
	d.mu.Lock()
	defer d.mu.Unlock()
	ns.declined = d.cache.now() + 1
	for _, w := range writes {
		d.queue.finish(w, ErrFull)
	}
}

func (d *drive) buffer() []byte {
	if d.buf == nil {
		d.buf = alignedBuffer(maxBatchSize)
	}
	return d.buf
}

// append writes batches to an active segment and indexes their records. It calls wanted
// with mu held, to leave out those whose chunks were deleted in the meantime.
func (d *drive) append(ns *namespace, g generation, batches []batch, wanted func(i int) bool) error {
	var vector [][]byte
	var entries []entry
	size := 0
	for _, b := range batches {
		padded := b.bytes[:alignUp(b.size)]
		clear(padded[b.size:]) // the buffer may hold another namespace's data
		vector = append(vector, padded)
		for _, e := range b.entries {
			e.offset += uint32(size)
			entries = append(entries, e)
		}
		size += len(padded)
	}
	s, err := d.activeSegment(ns, g, size, len(entries))
	if err != nil {
		return err
	}
	start := time.Now()
	err = d.monitor.call(func() error { return s.data.writeAt(vector, s.dataSize) })
	if err != nil {
		return err
	}
	rate := float64(size) / max(time.Since(start), time.Nanosecond).Seconds()
	d.writeSize = int(min(rate*targetWriteTime.Seconds(), maxWriteSize))

	d.mu.Lock()
	for i := range entries {
		entries[i].offset += uint32(s.dataSize)
		if !wanted(i) {
			entries[i].fingerprint = fingerprint{}
		}
	}
	d.index.extend(s, entries, s.dataSize+int64(size))
	d.mu.Unlock()
	return d.saveIndex(s)
}

// activeSegment returns a segment with room for the given bytes and entries.
func (d *drive) activeSegment(ns *namespace, g generation, size, entries int) (*segment, error) {
	if s := ns.active[g]; s != nil {
		limits := d.segmentLimits(ns)
		if s.dataSize+int64(size) <= limits.size && len(s.entries)+entries <= limits.entries {
			return s, nil
		}
		d.mu.Lock()
		s.entries = slices.Clone(s.entries) // frees the spare capacity
		d.mu.Unlock()
	}
	s := d.newSegment(ns.id, d.nextSegment)
	d.nextSegment++
	err := d.monitor.call(func() error {
		data, err := d.cache.cfg.FS.Create(s.data.path, vfs.WriteCategoryUnspecified)
		if err != nil {
			return err
		}
		return s.data.adopt(data)
	})
	if err != nil {
		return nil, err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.index.addSegment(s)
	ns.active[g] = s
	return s, nil
}

// saveIndex brings a segment's index file up to date.
func (d *drive) saveIndex(s *segment) error {
	d.mu.Lock()
	from := s.saved
	encoded := encodeEntries(s.entries[from:])
	s.saved = len(s.entries)
	d.mu.Unlock()
	return d.monitor.call(func() error {
		f, err := d.cache.cfg.FS.OpenReadWrite(s.path+indexSuffix, vfs.WriteCategoryUnspecified)
		if err != nil {
			return err
		}
		_, err = f.WriteAt(encoded, int64(from)*entrySize)
		return cmp.Or(err, f.Close())
	})
}

// removeFiles removes the files of a segment that is not in the index.
func (d *drive) removeFiles(s *segment) error {
	return d.monitor.call(func() error {
		_ = s.data.Close()
		for _, suffix := range []string{indexSuffix, dataSuffix} {
			if err := d.cache.cfg.FS.Remove(s.path + suffix); err != nil && !errors.Is(err, fs.ErrNotExist) {
				return fmt.Errorf("remove a segment: %w", err)
			}
		}
		return nil
	})
}
