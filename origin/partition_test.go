package origin

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/time/rate"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A job reads the keys that a format gives for a class and a number, as a node does.
type job struct {
	format  string
	readers int
}

// run returns the number of reads that succeed in the given time.
func (j job) run(ctx context.Context, o *Origin, duration time.Duration) int64 {
	ctx, cancel := context.WithTimeout(ctx, duration)
	defer cancel()
	var started, succeeded atomic.Int64
	var readers sync.WaitGroup
	for range j.readers {
		readers.Go(func() {
			for ctx.Err() == nil {
				i := started.Add(1)
				key := fmt.Sprintf(j.format, i%100, i)
				release, err := o.Reserve(ctx, key, 1)
				if err != nil {
					return
				}
				err = read(ctx, o, key)
				release()
				if err != nil {
					time.Sleep(time.Second)
					continue
				}
				succeeded.Add(1)
			}
		})
	}
	readers.Wait()
	return succeeded.Load()
}

func TestThrottledPrefixDoesNotSlowOthers(t *testing.T) {
	for name, c := range map[string]struct {
		hot       []string
		perSecond int
		burst     bool // many datasets are refused once at the start
	}{
		"flat":          {hot: []string{"data/hot/%d-%d"}, perSecond: 20},
		"classes":       {hot: []string{"data/hot/train/%d/%d"}, perSecond: 20},
		"two jobs":      {hot: []string{"data/hot/%d/%d", "data/hot2/%d/%d"}, perSecond: 40},
		"all refused":   {hot: []string{"data/hot/%d/%d"}, perSecond: 0},
		"after a burst": {hot: []string{"data/hot/%d/%d", "data/hot2/%d/%d"}, perSecond: 40, burst: true},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				const period = 10 * time.Second
				limiter := rate.NewLimiter(rate.Limit(c.perSecond), c.perSecond/4)
				var refusals atomic.Int64
				d := &scripted{}
				d.set(func(_ context.Context, key string) error {
					time.Sleep(50 * time.Millisecond)
					if strings.HasPrefix(key, "data/hot") && !limiter.Allow() {
						refusals.Add(1)
						return ErrOverloaded
					}
					return nil
				})
				// A throttled job wants more memory than there is.
				o := newOrigin("s3://b/", Location{}, d, NewMemory(100))
				defer o.Close()
				calm := job{format: "data/calm/%d/%d", readers: 4}
				alone := calm.run(t.Context(), o, period)

				warmUp := period
				if c.burst {
					for i := range maxPartitions + 1 {
						o.partitions.recordRefusal(readRequest, fmt.Sprintf("data/%d/a", i))
					}
					warmUp = 2 * partitionLifetime
				}
				var hot sync.WaitGroup
				var hotReads atomic.Int64
				for _, format := range c.hot {
					hot.Go(func() { hotReads.Add(job{format: format, readers: 200}.run(t.Context(), o, warmUp+period)) })
				}
				time.Sleep(warmUp)
				refusals.Store(0)
				beside := calm.run(t.Context(), o, period)
				hot.Wait()
				t.Logf("%d reads alone, %d beside %d throttled ones; %d refusals", alone, beside, hotReads.Load(), refusals.Load())
				require.InEpsilon(t, alone, beside, 0.02)
				if allowed := int64(c.perSecond) * int64(period.Seconds()); allowed > 0 {
					require.Greater(t, hotReads.Load(), allowed, "the throttled jobs get half of their limit")
					require.Less(t, refusals.Load(), allowed/2, "the throttled jobs are paced")
				}
			})
		})
	}
}

func TestPartitionsFollowRefusals(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		s := newPartitions(NewMemory(0), nil)
		s.recordRefusal(readRequest, "data/") // a listing
		require.Same(t, s.base, s.find("data/a"))
		for i := range 100 {
			s.recordRefusal(readRequest, fmt.Sprintf("data/hot/%d/a", i))
		}
		require.Equal(t, "data/hot/", s.find("data/hot/new").name)
		require.Same(t, s.base, s.find("data/hotter"))

		for i := range 100 {
			s.recordRefusal(readRequest, fmt.Sprintf("%d/a", i))
		}
		require.Equal(t, []*partition{s.find("new")}, s.throttled)
		time.Sleep(partitionLifetime + time.Second)
		require.Same(t, s.base, s.find("new"))
	})
}

func TestThrottledDirectoryKeepsItsPartition(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		s := newPartitions(NewMemory(0), nil)
		s.base.throttles[readRequest].limit = maxConcurrency
		for i := range 200 {
			s.recordRefusal(writeRequest, fmt.Sprint("data/", i))
			time.Sleep(time.Second)
			require.Equal(t, i >= maxPartitions, s.find("data/new") != s.base)
		}
		throttles := s.find("data/new").throttles
		require.Equal(t, initialConcurrency, throttles[writeRequest].limit)
		require.Equal(t, maxConcurrency, throttles[readRequest].limit, "no read was refused")
	})
}

func TestStrayRefusalBrieflyConcernsItsDirectory(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		s := newPartitions(NewMemory(0), nil)
		s.recordRefusal(readRequest, "a")
		require.True(t, s.isThrottled("b", refusalPause))
		time.Sleep(2 * refusalPause)
		require.False(t, s.isThrottled("b", refusalPause))
		require.True(t, s.isThrottled("a", refusalPause))
	})
}
