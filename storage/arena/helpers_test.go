package arena

import (
	"fmt"
	"math/rand/v2"
	"sync/atomic"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

func regionID(region uint32) rdma.RegionID { return rdma.RegionID(region) }

// The reader below models a client. It relies only on package layout, and its READs can be torn at
// any word.

type outcome int

const (
	retry outcome = iota // concurrent write or stale route
	present
	absent
	unknown // not resident; a client would fall back to an RPC
)

// route is the table location that a client caches.
type route struct {
	table layout.Table
	gen   uint64
	ok    bool
}

func (r *fixture) route(shard int) route {
	t, gen, ok := r.shards[shard].Table()
	return route{t, gen, ok}
}

// reader performs gets. It calls pause between the words of a READ.
type reader struct {
	r     *fixture
	rng   *rand.Rand
	pause func()
}

// readAt models a READ that loads each word at a different time, in random order. The result is
// short at the end of a region and empty if the region does not exist.
func (g *reader) readAt(at layout.Place, n int) []byte {
	g.withMemory(at, func(src []byte) { n = min(n, len(src)) })
	dst := make([]byte, n)
	whole := n / 8
	w, step := 0, 1
	if whole > 0 {
		w = g.rng.IntN(whole)
		if g.rng.IntN(2) == 0 {
			step = whole - 1
		}
	}
	for copied := 0; copied < whole; {
		// The reader pauses before each of the first words, and then before every 64th.
		end := copied + 1
		if copied >= 11 {
			end = min(whole, copied/64*64+64)
		}
		g.pause()
		g.withMemory(at, func(src []byte) {
			for ; copied < end && 8*w+8 <= len(src); copied++ {
				layout.CopyWords(dst[8*w:8*w+8], src[8*w:])
				w = (w + step) % whole
			}
		})
		if copied < end {
			return nil // the region was removed during the read
		}
	}
	tail := layout.Place{Region: at.Region, Offset: at.Offset + uint64(8*whole)}
	g.withMemory(tail, func(src []byte) { copy(dst[8*whole:], src) })
	return dst
}

// withMemory calls f with the bytes from an address to the end of its region, or with nil if the
// address does not exist. The region is not freed until f returns.
func (g *reader) withMemory(at layout.Place, f func([]byte)) {
	g.r.reading.RLock()
	defer g.r.reading.RUnlock()
	entry, _ := g.r.n.list.Load(regionID(at.Region))
	mem, ok := entry.(*rdma.Memory)
	if !ok || at.Offset >= mem.Size() {
		f(nil)
		return
	}
	f(mem.Bytes()[at.Offset:])
}

// get looks up a key in the route's table and then validates layout_gen.
func (g *reader) get(shard int, rt route, key string) (o layout.Object, at layout.Place, out outcome) {
	if !rt.ok {
		return o, at, unknown
	}
	o, at, out = g.lookup(rt.table, key)
	g.pause()
	if g.r.recs[shard].layoutGen() != rt.gen {
		return o, at, retry
	}
	return o, at, out
}

func (g *reader) lookup(t layout.Table, key string) (layout.Object, layout.Place, outcome) {
	h := g.r.hash(key)
	complete, busy := true, false
	number := h.HomeBucket(t.Buckets)
	for range 64 {
		raw := g.readAt(layout.Place{Region: t.Place.Region, Offset: t.Offset(number)}, layout.BucketSize)
		b := layout.DecodeBucket(raw, t.ID, number)
		busy = busy || !b.Valid
		complete = complete && b.Complete()
		for _, s := range b.Slots {
			if s == 0 || s.Fingerprint() != h.Fingerprint() {
				continue
			}
			o, verdict := layout.DecodeObject(g.readAt(s.Place(), layout.ClassSize(s.Class())), testSeed, s.Place())
			switch {
			case verdict != layout.Valid:
				busy = true
			case string(o.Key) != key:
				complete = false
			case o.State == layout.StateLive:
				return o, s.Place(), present
			default:
				busy = true
			}
		}
		next, ok := t.Next(b.Chain)
		if !ok {
			switch {
			case busy || b.Chain != 0:
				return layout.Object{}, layout.Place{}, retry
			case complete:
				return layout.Object{}, layout.Place{}, absent
			}
			return layout.Object{}, layout.Place{}, unknown
		}
		number = next
	}
	return layout.Object{}, layout.Place{}, retry
}

// getCached reads an object from a cached location.
func (g *reader) getCached(shard int, loc Location, key string) (layout.Object, outcome) {
	o, verdict := layout.DecodeObject(g.readAt(loc.Place, loc.Length), testSeed, loc.Place)
	g.pause()
	if g.r.recs[shard].layoutGen() != loc.LayoutGen || verdict != layout.Valid ||
		o.State != layout.StateLive || o.Version != loc.Version || string(o.Key) != key {
		return o, retry
	}
	return o, present
}

// keyHistory tracks enough about one key to validate any get. One goroutine writes the key, with
// increasing versions.
type keyHistory struct {
	key     string
	shard   int
	acked   atomic.Uint64 // version<<1 of the last completed write; bit 0 is set for a put
	started atomic.Uint64 // version of the last put started
	deleted atomic.Uint64 // version of the last delete started
	seen    atomic.Uint64 // highest version that any get returned
}

// valueOf derives a value and its length from a key and version.
func valueOf(key string, version uint64, maxLen int) []byte {
	rng := rand.New(rand.NewPCG(version, uint64(len(key))))
	b := make([]byte, rng.IntN(maxLen+1))
	const period = 256
	for i := range min(len(b), period) {
		b[i] = byte(uint64(i)*7 + version + uint64(key[len(key)-1]))
	}
	for filled := period; filled < len(b); filled *= 2 {
		copy(b[filled:], b[:filled])
	}
	return b
}

// begin returns the oldest version that a get starting now may observe, and whether it has a value.
func (f *keyHistory) begin() (floor uint64, present bool) {
	seen := f.seen.Load()
	acked := f.acked.Load()
	if seen > acked>>1 {
		return seen, true
	}
	return acked >> 1, acked&1 != 0
}

// check validates a get's result against the bounds that keyHistory.begin returned before the get
// started.
func (f *keyHistory) check(o layout.Object, out outcome, floor uint64, was bool, maxLen int) error {
	switch out {
	case present:
		switch {
		case o.Version < floor || (o.Version == floor && !was):
			return fmt.Errorf("key %q: got stale version %d, want at least %d (present: %v)", f.key, o.Version, floor, was)
		case o.Version > f.started.Load():
			return fmt.Errorf("key %q: got version %d, never written", f.key, o.Version)
		case string(o.Value) != string(valueOf(f.key, o.Version, maxLen)):
			return fmt.Errorf("key %q version %d: wrong content", f.key, o.Version)
		}
		for {
			old := f.seen.Load()
			if old >= o.Version || f.seen.CompareAndSwap(old, o.Version) {
				return nil
			}
		}
	case absent:
		if was && f.deleted.Load() <= floor {
			return fmt.Errorf("key %q: reported absent, but version %d exists and was not deleted", f.key, floor)
		}
	}
	return nil
}

// write performs a random put or delete.
func (f *keyHistory) write(s *Shard, rng *rand.Rand, version uint64, maxLen, deletes int) {
	if rng.IntN(100) < deletes {
		f.deleted.Store(version)
		s.Delete([]byte(f.key), layout.StateDeleted)
		f.acked.Store(version << 1)
		return
	}
	f.started.Store(version)
	s.Put(Item{Key: []byte(f.key), Value: valueOf(f.key, version, maxLen), Version: version})
	f.acked.Store(version<<1 | 1)
}

func (r *fixture) histories(n int) []*keyHistory {
	histories := make([]*keyHistory, n)
	for i := range histories {
		key := fmt.Sprintf("key-%05d", i)
		histories[i] = &keyHistory{key: key, shard: int(r.hash(key).Shard(uint32(len(r.shards)))) - 1}
	}
	return histories
}
