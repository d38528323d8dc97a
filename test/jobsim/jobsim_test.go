package jobsim

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

var (
	minSeeds    = flag.Uint64("jobsim.seeds", 1, "the least number of seeds that TestJobSimulation runs")
	simulateFor = flag.Duration("jobsim.time", 0, "how long TestJobSimulation goes on with further seeds")
)

// TestJobSimulation runs consecutive seeds, starting at $KVD_SEED or a random one.
func TestJobSimulation(t *testing.T) {
	testutil.Slow(t)
	deadline := time.Now().Add(*simulateFor)
	first := testutil.Seed(t)
	seed := first
	for ; seed-first < *minSeeds || time.Now().Before(deadline); seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			command := fmt.Sprintf("KVD_SEED=%d go test ./test/jobsim -run 'TestJobSimulation$'", seed)
			simulateRounds(t, newScenario(seed).withBulkCalls(), roundsPerSeed, command)
		})
	}
	fmt.Printf("simulated %d seeds, starting at %d\n", seed-first, first)
}

// TestJobSimulationRegressions runs seeds that have found bugs.
func TestJobSimulationRegressions(t *testing.T) {
	for _, c := range []struct {
		name     string
		scenario scenario
		short    bool
	}{
		{name: "PreemptedPartnersTakeTheLastCopies", scenario: newPlainScenario(3432), short: true},
		{name: "SaveLosesBothHoldersOfAnOpenPiece", scenario: newPlainScenario(24825), short: false},
		{name: "MarkerFollowsLostDataToASuccessor", scenario: newPlainScenario(316), short: true},
		{name: "FlushSucceedsAfterAnUnrecordedLoss", scenario: newPlainScenario(1395), short: false},
		{name: "FlushedNamespaceReportsALoss", scenario: newPlainScenario(1073), short: false},
		{name: "RevivedClusterUndoesItsSuccessor", scenario: newPlainScenario(1800), short: false},
		{name: "ConflictStopsAnotherJob", scenario: newScenario(7), short: true},
		{name: "DenialStopsAnotherJob", scenario: newScenario(17), short: false},
		{name: "LostLogStopsAnotherJob", scenario: newScenario(62), short: false},
		{name: "FlushSucceedsAfterARollback", scenario: newScenario(25), short: false},
		{name: "AcknowledgementHidesAnotherJobsLoss", scenario: newScenario(13), short: false},
		{name: "LossHidesAnEarlierConflict", scenario: newScenario(163), short: false},
	} {
		t.Run(c.name, func(t *testing.T) {
			if !c.short {
				testutil.Slow(t)
			}
			// Each of these bugs shows in the first round.
			simulateRounds(t, c.scenario, 1, "go test ./test/jobsim -run "+t.Name())
		})
	}
}

func simulateRounds(t *testing.T, sc scenario, rounds int, command string) {
	simulate(t, sc, command, func(s *simulation) {
		for i := range rounds {
			s.runRound(s.round(i))
		}
	})
}

// A simulation is one run of a scenario.
type simulation struct {
	scenario
	*timeline
	t      *testing.T
	ledger *ledger
	bucket *bucket
	fleet  *fleet
	jobs   []*job
	events eventLog
}

// simulate starts a scenario's fleet and jobs, and calls f. If a promise is broken, it fails the
// test with the timeline and the command that repeats the run.
func simulate(t *testing.T, sc scenario, command string, f func(*simulation)) {
	servertest.Virtual(t, func(t *testing.T) {
		servertest.Network().BufferBytes = 8 << 10 // Clearing larger ones would take a tenth of the time.
		s := &simulation{scenario: sc, timeline: newTimeline(t), t: t}
		defer func() {
			if s.failed() && sc.onViolation != nil {
				sc.onViolation(s.broken)
			} else if s.failed() || t.Failed() {
				t.Errorf("%s\n%s\n%s\nrerun: %s", s.summary(), sc, s.timeline, command)
			}
		}()
		s.ledger = newLedger(s.timeline, sc)
		s.bucket = newBucket(sc, s.ledger)
		s.fleet = newFleet(t, sc, s.bucket, s.ledger, s.timeline)
		s.fleet.allowStart(s.fleet.names)
		defer s.fleet.close()
		s.createNamespaces()

		ctx, cancel := context.WithCancel(t.Context())
		var jobs sync.WaitGroup
		defer jobs.Wait()
		defer cancel()
		for _, spec := range sc.jobSpecs {
			j := newJob(s, spec)
			s.jobs = append(s.jobs, j)
			jobs.Go(func() { j.run(ctx) })
		}
		f(s)
	})
}

func (s *simulation) createNamespaces() {
	require.True(s.t, s.fleet.awaitHealthy(), "the cluster did not start")
	for _, name := range s.namespaces() {
		require.NoError(s.t, s.fleet.administer(func(ctx context.Context, a *admin.Client) error {
			spec := admin.NamespaceSpec{Name: name, Origin: urlOf(name), Writable: true}
			if s.rollsBack {
				spec.RollbackAfter = rollbackAfter
			}
			_, err := a.CreateNamespace(ctx, spec)
			return err
		}))
		if s.listed {
			c, err := s.dialKvctl(s.t.Context(), name)
			require.NoError(s.t, err)
			_, err = c.Listing(s.t.Context(), nil)
			require.NoError(s.t, errors.Join(err, c.Close()))
		}
	}
}

// runRound lets the events happen, and then checks that the jobs go on. It does nothing once a
// promise has been broken, because further failures would only follow from that.
func (s *simulation) runRound(events []event) {
	if s.failed() {
		return
	}
	o := newOperator(s)
	var running sync.WaitGroup
	for _, e := range events {
		running.Go(func() {
			time.Sleep(e.at)
			s.run(e)
		})
	}
	running.Wait()
	o.settle()
}

// A timeline records what happened, and which promises were broken.
type timeline struct {
	t     *testing.T
	start time.Time

	mu     sync.Mutex
	lines  []string
	broken map[promise]string // the first violation of each
}

func newTimeline(t *testing.T) *timeline {
	return &timeline{t: t, start: time.Now(), broken: map[promise]string{}}
}

func (l *timeline) logf(format string, args ...any) {
	const maxLine = 240
	text := strings.ReplaceAll(fmt.Sprintf(format, args...), "\n", "; ")
	line := fmt.Sprintf("%7.1fs  %.*s", time.Since(l.start).Seconds(), maxLine, text)
	if testing.Verbose() {
		fmt.Fprintln(l.t.Output(), line)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lines = append(l.lines, line)
}

func (l *timeline) violate(p promise, format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	l.mu.Lock()
	_, known := l.broken[p]
	if !known {
		l.broken[p] = text
	}
	l.mu.Unlock()
	if !known {
		l.logf("BROKEN: %s", text)
	}
}

func (l *timeline) failed() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.broken) > 0
}

func (l *timeline) summary() (text string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, p := range slices.Sorted(maps.Keys(l.broken)) {
		text += fmt.Sprintf("\nbroken promise: %s: %s", p, l.broken[p])
	}
	return text
}

func (l *timeline) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Join(l.lines, "\n")
}
