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

const (
	// maxBatchSize bounds one write to a data file. It exceeds the size of the largest record.
	maxBatchSize = 2 << 20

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
		return errNoSpace
	}
	return d.saveGaps()
}

// A batch is a run of records that are written together.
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
	for _, buffer := range buffers {
		for writes := buffer.writes; len(writes) > 0; {
			if d.fault.Load() != nil {
				return nil
			}
			n, err := d.writeBatch(writes)
			if err != nil {
				return err
			}
			writes = writes[n:]
		}
		buffer.release()
	}
	return nil
}

// writeBatch writes or declines as many leading writes as fit in a batch, and returns their number. The
// writes are the last of one buffer.
func (d *drive) writeBatch(writes []*write) (n int, err error) {
	d.mu.Lock()
	ns := d.namespaceLocked(writes[0].key.Namespace)
	d.mu.Unlock()
	limits := d.segmentLimits(ns)
	size := 0
	evicts := evictFair
	d.mu.Lock()
	for _, w := range writes {
		grown := size + len(w.record)
		if !limits.admitsBatch(n+1, grown) {
			break
		}
		size = grown
		evicts = max(evicts, w.evicts)
		n++
	}
	d.mu.Unlock()
	writes = writes[:n]
	for _, w := range writes {
		w.encoded.Wait()
	}

	err = d.makeRoom(demand{ns: ns, size: int64(alignUp(size) + n*entrySize), entries: n, evicts: evicts})
	if errors.Is(err, ErrFull) {
		d.decline(ns, writes)
		return n, nil
	}
	if err != nil {
		return 0, err
	}
	// Direct I/O needs an aligned start and room for padding, so a part of a buffer must be copied.
	buffer := writes[0].buffer
	inPlace := n == len(buffer.writes)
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
	if err := d.append(ns, young, b, func(i int) bool { return d.queue.unfinished(writes[i]) }); err != nil {
		return 0, err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, w := range writes {
		// The chunk may have been deleted and queued again since it was indexed, which is harmless.
		d.queue.finish(w, nil)
	}
	return n, nil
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

// append writes a batch to an active segment and indexes its records. It calls wanted
// with mu held, to leave out those whose chunks were deleted in the meantime.
func (d *drive) append(ns *namespace, g generation, b batch, wanted func(i int) bool) error {
	padded := b.bytes[:alignUp(b.size)]
	clear(padded[b.size:]) // the buffer may hold another namespace's data
	s, err := d.activeSegment(ns, g, len(padded), len(b.entries))
	if err != nil {
		return err
	}
	err = d.monitor.call(func() error { return s.data.writeAt(padded, s.dataSize) })
	if err != nil {
		return err
	}
	d.mu.Lock()
	for i := range b.entries {
		b.entries[i].offset += uint32(s.dataSize)
		if !wanted(i) {
			b.entries[i].fingerprint = fingerprint{}
		}
	}
	d.index.extend(s, b.entries, s.dataSize+int64(len(padded)))
	d.mu.Unlock()
	return d.saveIndex(s)
}

// activeSegment returns a segment with room for a batch.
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
