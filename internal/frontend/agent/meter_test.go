//go:build linux

package agent

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

func TestMeterSet(t *testing.T) {
	const s = time.Second
	now := time.Hour
	set := newMeterSet(func() time.Duration { return now })
	thread := func(id int) threadID { return threadID{rankID: rankID{"job", 1}, Thread: id} }
	var reading, decoding, sameThread meterWords
	stopReading := set.add(thread(1), &reading)
	set.add(thread(2), &decoding)
	set.add(thread(2), &sameThread)

	reading.wait.Add(-int64(now))
	decoding.transform.Add(-int64(now))
	now += 2 * s
	require.Equal(t, []core.LoaderUsage{{Job: "job", Rank: 1, Elapsed: 4 * s, Wait: 2 * s, Transform: 2 * s}},
		set.drain(), "phases count before they end, and each thread's time counts once")

	decoding.transform.Add(int64(now + s))
	decoding.samples.Add(8)
	now += 2 * s
	require.Equal(t,
		[]core.LoaderUsage{{Job: "job", Rank: 1, Samples: 8, Elapsed: 4 * s, Wait: 2 * s, Transform: s, Blocked: 2 * s}},
		set.drain())

	now += 20 * s
	require.Equal(t, []core.LoaderUsage{{Job: "job", Rank: 1, Elapsed: 20 * s, Wait: 20 * s, Blocked: 22 * s}},
		set.drain(), "an idle thread does not dilute the others")

	stopReading()
	set.drain()
	now += 2 * s
	require.Empty(t, set.drain())
	require.Equal(t, 24*s, set.totals()[0].Wait, "totals include threads that have exited")
}

func TestMeterSetKeepsLoopApartFromWorkers(t *testing.T) {
	const s = time.Second
	now := time.Hour
	set := newMeterSet(func() time.Duration { return now })
	var worker, loop meterWords
	set.add(threadID{Thread: 1}, &worker)
	set.add(threadID{Thread: 1, Loop: true}, &loop)

	worker.wait.Add(int64(s))
	loop.wait.Add(int64(2 * s))
	now += 4 * s
	require.Equal(t, []core.LoaderUsage{{Elapsed: 4 * s, Wait: s, LoopElapsed: 4 * s, LoopWait: 2 * s}}, set.drain())
}
