package origin

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"
)

// Partitions
//
// A bucket limits the rate of requests for each prefix, and does not say where a prefix ends. Jobs
// that share an Origin must not all slow down when it refuses the requests of one. So the keys are
// divided into partitions, each with its own throttles and its own share of memory.
//
// All keys start in the default partition, which refusals never slow. A key that is refused gets a
// partition of its own. When there are more than maxPartitions, those under the deepest directory
// that has several are merged into one for that whole directory. A partition thus grows only as far
// as the refusals reach: a stray one affects one key, a throttled dataset gets one partition
// however many subdirectories it has, and a limit on the whole bucket leads to one for all keys.
//
// The price of the bound is that a directory with more than maxPartitions throttled entries counts
// as throttled itself. Once its refusals stay within fewer entries, its partition is removed, and
// the next refusals build narrower ones.
//
// Fixed partitions were rejected. Jobs cannot have their own limits, because they share fetches.
// Limits for each directory would never find the rate of a dataset with a thousand classes, and
// limits for each top-level directory would tie together all of datasets/. Reconsider the learned
// partitions if more than eight prefixes of a namespace are often throttled at once.

const (
	maxPartitions = 8
	// partitionLifetime is how long a partition outlasts its latest refusal. It exceeds
	// unpacedAfter, within which a pacer runs into a limit that still exists.
	partitionLifetime = 30 * time.Second
	// It takes splitRefusals, over at least splitAfter, to show that a partition is too wide.
	splitRefusals = 4 * maxPartitions
	splitAfter    = 10 * time.Second
	// refusalPause is how long a refusal keeps the other reads of its directory from being sent twice.
	refusalPause = time.Second
)

// A requestKind selects a throttle. Writes have their own, so that long uploads do not keep reads
// waiting.
type requestKind int

const (
	readRequest requestKind = iota
	writeRequest
	requestKinds
)

// A partition has the limits of a key, or of all keys in a directory.
type partition struct {
	name      string
	isDir     bool
	throttles [requestKinds]*throttle
	memory    *share
	refused   time.Time // guarded by partitions.mu
	streak    streak    // guarded by partitions.mu
}

// A streak is a sequence of refusals for at most maxPartitions entries of a directory.
type streak struct {
	began    time.Time
	entries  map[string]bool
	refusals int
}

// add records a refusal for a path within the directory. It may begin a new streak.
func (s *streak) add(path string) {
	entry, _, _ := strings.Cut(path, "/")
	if s.refusals == 0 || (len(s.entries) == maxPartitions && !s.entries[entry]) {
		*s = streak{began: time.Now(), entries: map[string]bool{}}
	}
	s.entries[entry] = true
	s.refusals++
}

// isObsolete reports whether the refusals have ended, or concern only a part of the partition.
func (p *partition) isObsolete() bool {
	tooWide := p.isDir && p.streak.refusals >= splitRefusals && p.refused.Sub(p.streak.began) >= splitAfter
	return tooWide || time.Since(p.refused) > partitionLifetime
}

func (p *partition) contains(key string) bool {
	return key == p.name || (p.isDir && strings.HasPrefix(key, p.name))
}

func (p *partition) resetThrottles() {
	for _, t := range p.throttles {
		t.reset()
	}
}

// partitions admits the requests of an Origin. The key of a listing is its prefix. It is safe for
// concurrent use.
type partitions struct {
	memory      *Memory
	connections *Connections // may be nil
	base        *partition   // the default partition

	mu           sync.Mutex
	throttled    []*partition // the others, which are disjoint
	reservations map[*reservation]struct{}
}

// A reservation is the memory of one request.
type reservation struct {
	key   string
	bytes int64
	share *share // guarded by partitions.mu
}

func newPartitions(memory *Memory, connections *Connections) *partitions {
	s := &partitions{memory: memory, connections: connections, reservations: map[*reservation]struct{}{}}
	s.base = s.newPartition("")
	return s
}

func (s *partitions) newPartition(name string) *partition {
	p := &partition{name: name, memory: newShare(s.memory), refused: time.Now()}
	for kind := range p.throttles {
		p.throttles[kind] = newThrottle(s.connections)
	}
	return p
}

// newThrottled returns a partition in which only the refused kind of request starts at a low limit.
func (s *partitions) newThrottled(refused requestKind, name string) *partition {
	p := s.newPartition(name)
	for kind := range requestKinds {
		if kind != refused {
			p.throttles[kind].limit = s.base.throttles[kind].currentLimit()
		}
	}
	return p
}

// find returns the partition that a key is in at present.
func (s *partitions) find(key string) *partition {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.findLocked(key)
}

func (s *partitions) findLocked(key string) *partition {
	s.removeLocked((*partition).isObsolete)
	for _, p := range s.throttled {
		if p.contains(key) {
			return p
		}
	}
	return s.base
}

func (s *partitions) removeLocked(unwanted func(*partition) bool) {
	s.throttled = slices.DeleteFunc(s.throttled, func(p *partition) bool {
		if !unwanted(p) {
			return false
		}
		p.resetThrottles() // so that the requests that wait there move on without pacing
		return true
	})
}

// isThrottled reports whether a key is outside the default partition, or the store has refused a
// request for a directory that contains it within the given time.
func (s *partitions) isThrottled(key string, within time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.ContainsFunc(s.throttled, func(p *partition) bool {
		isNear := strings.HasPrefix(key, dirPrefix(p.name))
		return p.contains(key) || (isNear && time.Since(p.refused) <= within)
	})
}

// recordRefusal takes a key out of the default partition, or prolongs the life of its partition.
func (s *partitions) recordRefusal(kind requestKind, key string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if p := s.findLocked(key); p != s.base {
		p.refused = time.Now()
		p.streak.add(strings.TrimPrefix(key, p.name))
		return
	}
	s.addLocked(s.newThrottled(kind, key))
	if len(s.throttled) <= maxPartitions {
		return
	}
	merged := s.newThrottled(kind, deepestSharedDir(s.throttled))
	merged.isDir = true
	s.removeLocked(func(p *partition) bool { return merged.contains(p.name) })
	s.addLocked(merged)
}

// addLocked adds a partition, which takes over the memory of its requests. Those are about to wait, and
// would otherwise fill the share of the keys that are not throttled.
func (s *partitions) addLocked(p *partition) {
	s.throttled = append(s.throttled, p)
	for r := range s.reservations {
		if p.contains(r.key) {
			p.memory.add(r.bytes)
			r.share.add(-r.bytes)
			r.share = p.memory
		}
	}
}

// deepestSharedDir returns the deepest directory that contains at least two of the partitions.
func deepestSharedDir(all []*partition) string {
	deepest := ""
	for i, p := range all {
		for _, other := range all[:i] {
			dir := dirPrefix(p.name)
			for !strings.HasPrefix(other.name, dir) {
				dir = dirPrefix(strings.TrimSuffix(dir, "/"))
			}
			if strings.Count(dir, "/") > strings.Count(deepest, "/") {
				deepest = dir
			}
		}
	}
	return deepest
}

// dirPrefix returns a key up to and including its last slash.
func dirPrefix(key string) string { return key[:strings.LastIndexByte(key, '/')+1] }

// reset forgets the cuts made during an outage, which say nothing about the origin's capacity. The
// partitions remain, because the outage may have ended only for other keys.
func (s *partitions) reset() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range s.throttled {
		p.resetThrottles()
	}
	s.base.resetThrottles()
}

// A ticket permits one request.
type ticket struct {
	key       string
	kind      requestKind
	partition *partition
	sent      time.Time
}

// acquire waits until a request may be sent. If its key has moved to another partition in the
// meantime, it waits again there. The caller must release the ticket.
func (s *partitions) acquire(ctx context.Context, kind requestKind, key string) (ticket, error) {
	for {
		p := s.find(key)
		if err := p.throttles[kind].acquire(ctx, 1); err != nil {
			return ticket{}, err
		}
		t := ticket{key: key, kind: kind, partition: p, sent: time.Now()}
		if s.find(key) == p {
			return t, nil
		}
		s.release(t, context.Canceled, timing{})
	}
}

// release records the outcome of a request.
func (s *partitions) release(t ticket, err error, took timing) {
	if errors.Is(err, ErrOverloaded) {
		s.recordRefusal(t.kind, t.key)
		if t.partition == s.base {
			err = context.Canceled // the refusal says nothing about the keys that remain there
		}
	}
	t.partition.throttles[t.kind].release(t.sent, err, took)
}

// reserve is like acquire for n bytes of memory.
func (s *partitions) reserve(ctx context.Context, key string, n int64) (release func(), err error) {
	for {
		r := &reservation{key: key, bytes: n, share: s.find(key).memory}
		if err := r.share.acquire(ctx, n); err != nil {
			return nil, err
		}
		if s.track(r) {
			return func() { s.free(r) }, nil
		}
		s.free(r)
	}
}

// track records a reservation, unless its key has moved to another partition.
func (s *partitions) track(r *reservation) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.findLocked(r.key).memory != r.share {
		return false
	}
	s.reservations[r] = struct{}{}
	return true
}

func (s *partitions) free(r *reservation) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.reservations, r)
	r.share.add(-r.bytes)
}
