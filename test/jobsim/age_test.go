package jobsim

import (
	"runtime"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestJobSimulationDoesNotAge compares what the same jobs cost on a young cluster and on one that
// is older, and has been through several rounds of events.
func TestJobSimulationDoesNotAge(t *testing.T) {
	testutil.Slow(t)
	sc := newPlainScenario(1)
	sc.versioned = true
	t.Run("before pruning", func(t *testing.T) {
		sc.eagerPruning = false
		checkAging(t, sc, 2*time.Minute)
	})
	// Pruning adds invalidations to the namespace's head until they reach their limit.
	t.Run("with pruning", func(t *testing.T) {
		sc.eagerPruning = true
		checkAging(t, sc, 20*time.Minute)
	})
}

// checkAging compares the costs after warmUp with those at four times that age.
func checkAging(t *testing.T, sc scenario, warmUp time.Duration) {
	simulate(t, sc, "go test ./test/jobsim -run "+t.Name(), func(s *simulation) {
		const period = 3 * time.Minute
		time.Sleep(warmUp)
		young := s.costOf(period)
		for i := range 4 {
			s.runRound(s.round(i))
		}
		time.Sleep(max(warmUp, time.Until(s.start.Add(4*warmUp+3*period))))
		for name, old := range s.costOf(period) {
			s.logf("%s: %d at first, and now %d", name, young[name], old)
			// The margin covers the jobs' random pauses, and how far each is into a save.
			if old > young[name]*3/2+50 {
				s.violate(costIsSteady, "%s have grown from %d to %d", name, young[name], old)
			}
		}
	})
}

// costOf waits for a period. It returns the work that was done in it, and the space that is then in
// use.
func (s *simulation) costOf(period time.Duration) map[string]int {
	work := func() map[string]int {
		data, state := s.bucket.Usage(dataDir), s.bucket.Usage(stateDir)
		return map[string]int{
			"requests for the jobs' files": data.Requests,
			"requests for the state":       state.Requests,
			"delete markers skipped":       data.DeleteMarkers + state.DeleteMarkers,
			"KiB sent over the network":    int(s.fleet.bytesSent() >> 10),
		}
	}
	before := work()
	time.Sleep(period)
	cost := work()
	for name := range cost {
		cost[name] -= before[name]
	}
	cost["objects in the bucket"] = len(s.bucket.Keys(""))
	cost["goroutines"] = runtime.NumGoroutine()
	s.fleet.each(s.fleet.names, func(h *host) { cost["KiB of pieces on the disks"] += len(readTags(h.cfg.DataDir)) })
	return cost
}
