package diskcache

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"io"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// An instant is a time in ticks since the Cache was opened. It wraps around, so only instants that
// are less than eight months apart can be compared. capAges keeps access times that close.
type instant uint32

const tick = 10 * time.Millisecond

func (s *shared) now() instant { return instant(time.Since(s.start) / tick) }

// since returns the number of ticks from u to t.
func (t instant) since(u instant) int32 { return int32(t - u) }

func later(t, u instant) instant {
	if u.since(t) > 0 {
		return u
	}
	return t
}

// capAges moves the access times that are older than obsoleteAge up to that age, about once a month.
// A dataset that nobody reads would otherwise come to look as if it were in use, and never be evicted.
func (d *drive) capAges() {
	now := d.cache.now()
	if now.since(d.agesCapped) < obsoleteAge/4 {
		return
	}
	d.agesCapped = now
	oldest := now - obsoleteAge
	for s := range d.index.all() {
		d.visit(s, func(slot int) {
			e := &s.entries[slot]
			e.accessed = later(e.accessed, oldest)
			s.accessed = later(s.accessed, oldest)
		})
	}
}

const (
	reuseSlots = 4096
	// maxTenureBits lets the table see an epoch of 2^34 reads.
	maxTenureBits = 23
	burstGap      = float64(time.Minute / tick)
	maxReuseGap   = float64(24 * time.Hour / tick)
)

// reuseEstimator estimates how long a namespace's readers take to come back to a chunk, which for a
// training job is the length of an epoch.
//
// It tracks a sample of the chunks, whether or not they are stored. Each slot keeps its chunk until
// a number of others have hashed to it. That number depends on the slot, so the table observes
// gaps of any length.
type reuseEstimator struct {
	slots *[reuseSlots]reuseSlot // allocated by the first read
	gap   float64                // in ticks; zero until a chunk has been read twice
}

type reuseSlot struct {
	tag      uint32
	accessed instant
	tenure   uint32 // collisions left before another chunk takes over the slot
}

// observe records a read.
func (r *reuseEstimator) observe(f fingerprint, now instant) {
	if r.slots == nil {
		r.slots = new([reuseSlots]reuseSlot)
	}
	h := mix(uint64(f.placement)<<32 | uint64(f.tag))
	i := h % reuseSlots
	tag := uint32(h>>32) | 1
	s := &r.slots[i]
	if s.tag != tag && s.tenure > 0 {
		s.tenure--
		return
	}
	if s.tag == tag {
		r.sample(float64(max(now.since(s.accessed), 1)))
	}
	*s = reuseSlot{tag: tag, accessed: now, tenure: 1<<(i%maxTenureBits) - 1}
}

// sample moves the estimate toward an observed gap. It rises quickly, though not on one outlier,
// and falls slowly. Short gaps count for less, so bursts of reads of one chunk, as by the ranks of a
// job or by a reader of small ranges, hardly affect it.
func (r *reuseEstimator) sample(gap float64) {
	if gap > r.gap {
		r.gap = min(gap, 4*r.gap+1, maxReuseGap)
	} else {
		weight := min(gap/min(r.gap, burstGap), 1)
		r.gap -= (r.gap - gap) * weight / 128
	}
}

// inUse reports whether a chunk that was last read at the given time is likely to be read again.
// The estimate follows the longer gaps, so the margin covers shuffled epochs too.
func (r *reuseEstimator) inUse(accessed, now instant) bool {
	return r.gap > 0 && float64(now.since(accessed)) <= 1.5*r.gap+1
}

// The file named gapsName holds the estimates across restarts. Otherwise the first epoch afterwards
// would evict each chunk just before its next read. Damage to it only causes a poor estimate.
//
// For each namespace, it holds the ID (4 bytes), a level (1 byte), and the Unix time in hours until
// which it is warm (4 bytes). The gap is 2^((level-1)/4) ticks. Zero stands for no gap or no time. Both
// are coarse enough that the file rarely changes.
const (
	gapsName    = "gaps"
	gapSize     = 9
	maxGapsSize = 1 << 20

	secondsPerHour = 3600
)

// saveGaps writes the estimates if they have changed.
func (d *drive) saveGaps() error {
	var b []byte
	d.mu.Lock()
	for _, id := range slices.Sorted(maps.Keys(d.namespaces)) {
		ns := d.namespaces[id]
		var level byte
		if ns.reuse.gap > 0 {
			level = 1 + byte(math.Round(4*math.Log2(ns.reuse.gap)))
		}
		var hour uint32
		if ns.isWarm() {
			hour = uint32((ns.warmUntil.Unix() + secondsPerHour - 1) / secondsPerHour)
		}
		if level > 0 || hour > 0 {
			b = binary.LittleEndian.AppendUint32(b, id)
			b = append(b, level)
			b = binary.LittleEndian.AppendUint32(b, hour)
		}
	}
	d.mu.Unlock()
	if bytes.Equal(b, d.savedGaps) {
		return nil
	}
	d.savedGaps = bytes.Clone(b)
	fs := d.cache.cfg.FS
	return d.monitor.call(func() error {
		f, err := fs.Create(fs.PathJoin(d.dir, gapsName), vfs.WriteCategoryUnspecified)
		if err != nil {
			return err
		}
		_, err = f.Write(b)
		return cmp.Or(err, f.Close())
	})
}

// loadGaps restores the estimates of the namespaces that have segments but no estimate.
func (d *drive) loadGaps() error {
	fs := d.cache.cfg.FS
	d.savedGaps = nil
	err := d.monitor.call(func() error {
		f, err := fs.Open(fs.PathJoin(d.dir, gapsName))
		if err != nil {
			return err
		}
		d.savedGaps, err = io.ReadAll(io.LimitReader(f, maxGapsSize))
		return cmp.Or(err, f.Close())
	})
	if err != nil && !isDamage(err) {
		return err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	for b := d.savedGaps; len(b) >= gapSize; b = b[gapSize:] {
		ns := d.namespaces[binary.LittleEndian.Uint32(b)]
		if ns == nil {
			continue
		}
		if level := b[4]; level > 0 && ns.reuse.gap == 0 {
			ns.reuse.gap = min(math.Exp2(float64(level-1)/4), maxReuseGap)
		}
		hour := int64(binary.LittleEndian.Uint32(b[5:]))
		if left := time.Until(time.Unix(hour*secondsPerHour, 0)); left > 0 && !ns.isWarm() {
			ns.warmUntil = time.Now().Add(min(left, warmPeriod))
		}
	}
	return nil
}
