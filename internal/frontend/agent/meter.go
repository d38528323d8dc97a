//go:build linux

package agent

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

const (
	reportInterval = 2 * time.Second
	// finalReportTimeout bounds how long the last report can delay closing a backend.
	finalReportTimeout = 100 * time.Millisecond
	// meterIdleTime is how long a meter counts as in use after its last change. Without a limit, the
	// idle workers of a validation loader would make a rank look as if it had time to spare.
	meterIdleTime = 10 * time.Second
)

// meterWords is the memory that one thread of a Python data loader updates as it works. See
// python/src/kvd/_agent/meter.py. A stopped clock holds its total in nanoseconds. A running clock
// holds that total minus the time at which it was started, which is negative.
type meterWords struct {
	wait, transform, samples atomic.Int64
}

// readClock returns the total of a clock word at the given time.
func readClock(word int64, now time.Duration) time.Duration {
	if word < 0 {
		return now + time.Duration(word)
	}
	return time.Duration(word)
}

// monotonic reads the clock behind Python's time.monotonic.
func monotonic() time.Duration {
	var ts unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &ts) // cannot fail for this clock
	return time.Duration(ts.Nano())
}

type rankID struct {
	Job  string
	Rank uint32
}

// threadID identifies a thread of a data loader. A thread has a meter for each Python client.
type threadID struct {
	rankID
	Thread int
	// Loop means that the thread runs the training loop, and that the meter's wait is that for the next
	// batch. If the loader has no workers, the thread has a worker's meter too.
	Loop bool
}

// meter is the agent's view of a meterWords. Times are those of monotonic.
type meter struct {
	id    threadID
	words *meterWords

	// The totals that have been counted so far.
	wait, transform time.Duration
	samples         int64

	changed      time.Duration // when a sample last found progress
	waitWord     int64         // as of the previous sample
	waitingSince time.Duration // when a sample first found waitWord
}

// sample returns the usage since the previous sample, without Elapsed.
func (m *meter) sample(now time.Duration) core.LoaderUsage {
	waitWord := m.words.wait.Load()
	// Python reads the time before it stops a clock, so a total can appear to step back.
	u := core.LoaderUsage{
		Wait:      max(0, readClock(waitWord, now)-m.wait),
		Transform: max(0, readClock(m.words.transform.Load(), now)-m.transform),
		Samples:   uint64(max(0, m.words.samples.Load()-m.samples)),
	}
	m.wait += u.Wait
	m.transform += u.Transform
	m.samples += int64(u.Samples)
	if u != (core.LoaderUsage{}) {
		m.changed = now
	}
	if waitWord != m.waitWord {
		m.waitWord = waitWord
		m.waitingSince = now
	}
	if waitWord < 0 {
		u.Blocked = now - m.waitingSince
	}
	return u
}

// usageByRank accumulates the usage of data loaders.
type usageByRank map[rankID]core.LoaderUsage

func (r usageByRank) add(id rankID, u core.LoaderUsage) {
	sum := r[id]
	r[id] = core.LoaderUsage{
		Job: id.Job, Rank: id.Rank,
		Samples:   sum.Samples + u.Samples,
		Elapsed:   sum.Elapsed + u.Elapsed,
		Wait:      sum.Wait + u.Wait,
		Transform: sum.Transform + u.Transform,
		Blocked:   max(sum.Blocked, u.Blocked),

		LoopElapsed: sum.LoopElapsed + u.LoopElapsed,
		LoopWait:    sum.LoopWait + u.LoopWait,
	}
}

func (r usageByRank) sorted() []core.LoaderUsage {
	return slices.SortedFunc(maps.Values(r), func(a, b core.LoaderUsage) int {
		return cmp.Or(cmp.Compare(a.Job, b.Job), cmp.Compare(a.Rank, b.Rank))
	})
}

// meterSet sums the meters of one backend by job and rank. It is safe for concurrent use.
type meterSet struct {
	now func() time.Duration

	mu                sync.Mutex
	meters            []*meter
	sampled           time.Duration
	total, unreported usageByRank
}

func newMeterSet(now func() time.Duration) *meterSet {
	return &meterSet{now: now, total: usageByRank{}, unreported: usageByRank{}}
}

// add starts to sample words. They must stay mapped until remove is called.
func (s *meterSet) add(id threadID, words *meterWords) (remove func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sampleLocked() // so that the new meter is not charged for the time before it existed
	m := &meter{id: id, words: words, changed: s.sampled}
	s.meters = append(s.meters, m)
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.sampleLocked()
		s.meters = slices.DeleteFunc(s.meters, func(other *meter) bool { return other == m })
	}
}

func (s *meterSet) sampleLocked() {
	now := s.now()
	charged := map[threadID]bool{}
	for _, m := range s.meters {
		u := m.sample(now)
		if now-m.changed > meterIdleTime {
			continue
		}
		if !charged[m.id] {
			charged[m.id] = true
			u.Elapsed = now - s.sampled
		}
		if m.id.Loop {
			u = core.LoaderUsage{LoopElapsed: u.Elapsed, LoopWait: u.Wait}
		}
		s.total.add(m.id.rankID, u)
		s.unreported.add(m.id.rankID, u)
	}
	s.sampled = now
}

// totals returns the usage since the set was created.
func (s *meterSet) totals() []core.LoaderUsage {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sampleLocked()
	return s.total.sorted()
}

// drain returns the usage since the previous call.
func (s *meterSet) drain() []core.LoaderUsage {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sampleLocked()
	defer clear(s.unreported)
	return s.unreported.sorted()
}

// runReports sends the usage to the cluster periodically, and once more when ctx is done.
func (s *meterSet) runReports(ctx context.Context, c *core.Client) {
	report := func(ctx context.Context, timeout time.Duration) {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		if usage := s.drain(); len(usage) > 0 {
			_ = c.ReportLoaders(ctx, usage) // a lost report affects only statistics
		}
	}
	for syncutil.Sleep(ctx, reportInterval) {
		report(ctx, reportInterval)
	}
	report(context.WithoutCancel(ctx), finalReportTimeout)
}

// meter turns the buffer in the request's slot into a meter, which is sampled until the connection
// is closed.
func (c *conn) meter(context.Context) error {
	var id threadID
	if err := c.req.decodeArgs(&id); err != nil {
		return err
	}
	b := c.buffers[c.req.slot]
	if c.closeMeter != nil || len(b.mem) < int(unsafe.Sizeof(meterWords{})) {
		return errMalformed
	}
	c.buffers[c.req.slot] = buffer{} // a later request must not be able to unmap it
	remove := c.backend.meters.add(id, (*meterWords)(unsafe.Pointer(&b.mem[0])))
	c.closeMeter = func() {
		remove()
		b.free()
	}
	return nil
}

// loaderStats returns the fields of the Python class kvd.LoaderStats for each rank.
func loaderStats(totals []core.LoaderUsage) []map[string]any {
	stats := []map[string]any{}
	for _, u := range totals {
		stats = append(stats, map[string]any{
			"job": u.Job, "rank": u.Rank, "samples": u.Samples, "elapsed_seconds": u.Elapsed.Seconds(),
			"wait_seconds": u.Wait.Seconds(), "transform_seconds": u.Transform.Seconds(),
			"loop_elapsed_seconds": u.LoopElapsed.Seconds(), "loop_wait_seconds": u.LoopWait.Seconds(),
		})
	}
	return stats
}
