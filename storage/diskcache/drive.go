package diskcache

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/internal/base/logutil"
)

// A generation separates new chunks from those that have been copied forward. The latter tend to
// fall out of use together, which frees whole segments.
type generation int

const (
	young generation = iota
	old
	generations
)

// namespace is the state of a namespace on one drive. It is protected by drive.mu.
type namespace struct {
	id       uint32
	usage    Usage
	size     int64                 // the sum of the segments' footprints
	quota    int64                 // limit on the size on all drives together, or zero for none
	active   [generations]*segment // receive appends; may be nil
	dropped  bool
	reuse    reuseEstimator
	declined instant // Put declines chunks before this time without asking the writer

	warmUntil time.Time // zero unless the namespace is warm; see fairshare.go
	claim     float64   // as a part of the drive, when a victim was last chosen

	exclusive bool    // see exclusive.go
	withheld  float64 // if exclusive, the part of the drive that is beyond its fair share
	written   writeTotals
}

// A drive stores chunks in one directory. Only its writer goroutine changes files and adds or
// removes segments.
type drive struct {
	cache *shared
	dir   string
	seed  uint64
	log   *slog.Logger

	capacity  atomic.Int64
	fault     atomic.Pointer[Fault] // nil while the drive is in use; set with mu held
	monitor   monitor
	readSlots chan struct{} // a semaphore
	wake      chan struct{} // tells the writer that there is work
	erasures  chan erasure
	linger    *time.Timer   // does the same, later
	opened    chan struct{} // closed after the first attempt to load the index
	closed    chan struct{} // closed when the writer has exited

	// These fields belong to the writer.
	limit       int64 // the capacity, less what the volume lacks of Config.MinFree
	volumeSize  int64 // in bytes
	nextSegment uint64
	buf         []byte // holds a batch that is not a whole writeBuffer
	writeSize   int    // what the drive writes in targetWriteTime, judging by its latest write
	hand        int    // the position of the last segment that was surveyed
	nextSurvey  instant
	agesCapped  instant // when capAges last ran
	savedGaps   []byte  // the contents of the file gapsName

	mu         sync.Mutex
	index      hashIndex
	namespaces map[uint32]*namespace
	queue      queue
	usable     int64 // the limit as of the last tidy; zero until the index is loaded
}

func newDrive(cache *shared, dir string) *drive {
	return &drive{
		cache:      cache,
		dir:        dir,
		seed:       xxh3.HashString(dir),
		log:        logutil.RateLimited(cache.cfg.Logger.With("dir", dir)),
		readSlots:  make(chan struct{}, maxBatches),
		wake:       make(chan struct{}, 1),
		erasures:   make(chan erasure),
		linger:     time.NewTimer(lingerTime),
		opened:     make(chan struct{}),
		closed:     make(chan struct{}),
		index:      newHashIndex(),
		namespaces: map[uint32]*namespace{},
		queue:      newQueue(cache.cfg.QueueBytes / len(cache.cfg.Dirs)),
	}
}

// A place is where a chunk was found: in a drive's queue, or else in one of its segments.
type place struct {
	drive   *drive
	queued  *write
	segment *segment
	slot    int
	offset  int64
}

// find returns the place of a chunk. With toRead, the caller must pass it to prepare.
func (d *drive) find(k *hashedKey, toRead bool) (place, bool) {
	if d.fault.Load() != nil {
		return place{}, false
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	s, slot := d.index.find(k.Namespace, k.fingerprint)
	if s == nil {
		w := d.queue.writes[k.identity]
		if w == nil {
			return place{}, false
		}
		if toRead {
			w.buffer.refs.Add(1)
		}
		return place{drive: d, queued: w}, true
	}
	s.accessed = d.cache.now()
	s.entries[slot].accessed = s.accessed
	return place{drive: d, segment: s, slot: slot, offset: int64(s.entries[slot].offset)}, true
}

func (d *drive) containsAnyVersion(k *hashedKey) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	for range d.index.versions(k.Namespace, k.fingerprint) {
		return true
	}
	return false
}

func (d *drive) release(k *hashedKey) {
	d.mu.Lock()
	defer d.mu.Unlock()
	now := d.cache.now()
	s, slot := d.index.find(k.Namespace, k.fingerprint)
	if s == nil {
		return
	}
	s.entries[slot].accessed = now - obsoleteAge
	// The next survey of the segment may be many evictions away. An overestimate only brings it forward.
	for c := range s.garbage {
		s.garbage[c] += float64(s.recordSize(slot)) / float64(s.dataSize)
	}
}

func (d *drive) delete(k *hashedKey) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if w := d.queue.writes[k.identity]; w != nil {
		d.queue.finish(w, nil)
	}
	if s, slot := d.index.find(k.Namespace, k.fingerprint); s != nil {
		d.index.delete(s, slot)
	}
}

// namespaceLocked returns the state of a namespace, creating it if necessary.
func (d *drive) namespaceLocked(id uint32) *namespace {
	if d.namespaces[id] == nil {
		d.namespaces[id] = &namespace{id: id, declined: d.cache.now()}
	}
	return d.namespaces[id]
}

// updateNamespace changes a namespace. The writer acts on the change within tidyInterval.
func (d *drive) updateNamespace(id uint32, update func(*namespace)) {
	d.mu.Lock()
	defer d.mu.Unlock()
	update(d.namespaceLocked(id))
}

// share returns the drive's part of a limit that applies to all drives together.
func (d *drive) share(limit int64) int64 {
	part := float64(d.capacity.Load()) / float64(max(d.cache.capacity.Load(), 1))
	return int64(min(part*float64(limit), math.MaxInt64/2))
}

// checkSpace updates the drive's capacity and limit.
func (d *drive) checkSpace() error {
	cfg := &d.cache.cfg
	return d.monitor.call(func() error {
		volume, err := cfg.FS.GetDiskUsage(d.dir)
		if err != nil {
			return fmt.Errorf("check free space: %w", err)
		}
		d.volumeSize = int64(min(volume.TotalBytes, math.MaxInt64/2))
		capacity := cfg.Capacity(d.volumeSize)
		if capacity > maxCapacity && d.capacity.Load() != maxCapacity {
			d.log.Warn("a cache directory holds at most 64 TiB; name several directories to use more of its volume")
		}
		capacity = min(capacity, maxCapacity)
		d.cache.capacity.Add(capacity - d.capacity.Swap(capacity))
		spare := int64(min(volume.AvailBytes, math.MaxInt64/2)) - cfg.MinFree
		if cfg.Reserved != nil {
			spare -= cfg.Reserved()
		}
		d.limit = min(capacity, d.index.size+spare)
		return nil
	})
}

// load reads the index files into an empty index. It removes the segments that are damaged or
// exceed Config.MaxEntries. After any other error, the drive stays out of use until a later attempt.
func (d *drive) load() error {
	fs := d.cache.cfg.FS
	var names []string
	err := d.monitor.call(func() (err error) {
		if err := fs.MkdirAll(d.dir, 0o700); err != nil {
			return err
		}
		names, err = fs.List(d.dir)
		return err
	})
	if err != nil {
		return err
	}
	if err := d.checkSpace(); err != nil {
		return err
	}
	owners := map[uint64]uint32{}
	for _, name := range names {
		var ns uint32
		var number uint64
		if _, err := fmt.Sscanf(name, segmentName, &ns, &number); err == nil {
			owners[number] = ns
		}
	}
	// Access times are not stored, so all chunks count as read now.
	now := d.cache.now()
	for _, number := range slices.Sorted(maps.Keys(owners)) {
		if d.stopping() {
			return nil
		}
		d.nextSegment = number + 1
		s := d.newSegment(owners[number], number)
		err := d.loadSegment(s, now)
		if isDamage(err) || errors.Is(err, errIndexFull) {
			d.log.Warn("discarded a segment of the disk tier", "err", err)
			err = d.removeFiles(s)
		}
		if err != nil {
			return err
		}
	}
	d.agesCapped = now
	return d.loadGaps()
}

func (d *drive) newSegment(ns uint32, number uint64) *segment {
	path := d.cache.cfg.FS.PathJoin(d.dir, fmt.Sprintf(segmentName, ns, number))
	d.mu.Lock()
	defer d.mu.Unlock()
	return &segment{
		ns:       d.namespaceLocked(ns),
		number:   number,
		path:     path,
		data:     dataFile{fs: d.cache.cfg.FS, path: path + dataSuffix, openFiles: d.cache.openFiles},
		accessed: d.cache.now(),
	}
}

var errIndexFull = errors.New("the index is full")

func (d *drive) loadSegment(s *segment, accessed instant) error {
	if d.index.count >= maxSegments || int64(d.index.slots) >= d.share(int64(d.cache.cfg.MaxEntries)) {
		return errIndexFull
	}
	var entries []entry
	var dataSize int64
	err := d.monitor.call(func() error {
		index, err := d.cache.cfg.FS.Open(s.path + indexSuffix)
		if err != nil {
			return err
		}
		b, err := io.ReadAll(io.LimitReader(index, maxSegmentEntries*entrySize))
		if err := cmp.Or(err, index.Close()); err != nil {
			return err
		}
		data, err := d.cache.cfg.FS.Open(s.data.path)
		if err != nil {
			return err
		}
		info, err := data.Stat()
		if err != nil {
			return cmp.Or(err, data.Close())
		}
		dataSize = info.Size()
		entries = decodeEntries(b, dataSize, accessed)
		return s.data.adopt(data)
	})
	if err != nil {
		return err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	s.accessed = accessed
	s.saved = len(entries)
	d.index.addSegment(s)
	d.index.extend(s, entries, dataSize)
	return nil
}

// unload empties the index and closes the files.
func (d *drive) unload() {
	d.mu.Lock()
	d.usable = 0
	d.mu.Unlock()
	for _, s := range d.segments() {
		d.detach(s)
		_ = d.monitor.call(s.data.Close)
	}
}

// segments returns the drive's segments, oldest first.
func (d *drive) segments() []*segment {
	return slices.SortedFunc(d.index.all(), func(a, b *segment) int { return cmp.Compare(a.number, b.number) })
}

// detach removes a segment from the index and returns the number of chunks that it had. Concurrent
// reads of them either complete or miss.
func (d *drive) detach(s *segment) (chunks int) {
	d.visit(s, func(slot int) {
		if d.index.delete(s, slot) {
			chunks++
		}
	})
	d.mu.Lock()
	defer d.mu.Unlock()
	d.index.removeSegment(s)
	s.finish()
	return chunks
}

// visit calls f for each slot of a segment with mu held. It releases mu often, so that reads do not
// wait long.
func (d *drive) visit(s *segment, f func(slot int)) {
	const step = 256
	for start, more := 0, true; more; start += step {
		d.mu.Lock()
		for slot := start; slot < min(start+step, len(s.entries)); slot++ {
			f(slot)
		}
		more = start+step < len(s.entries)
		d.mu.Unlock()
	}
}
