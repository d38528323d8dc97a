package sim

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/check"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

var (
	seedFlag  = flag.Uint64("seed", 0, "replay a single seed")
	seedsFlag = flag.Int("seeds", defaultSeeds, "number of seeds to run")
	fromFlag  = flag.Uint64("from", 1, "first seed to run")
	stepsFlag = flag.Int("steps", 0, "number of steps in the fault phase (0 uses the default)")
	traceFlag = flag.String("events", "", "write the event trace of -seed to this file")
	childFlag = flag.Bool("child", false, "run all seeds in this process")
)

// shortSeeds is the default value of -seeds under -short.
const shortSeeds = 4

// processors is the original value of GOMAXPROCS.
var processors int

func TestMain(m *testing.M) {
	// Determinism requires running one goroutine at a time. See DESIGN.md.
	processors = runtime.GOMAXPROCS(1)
	flag.Parse()
	explicit := false
	flag.Visit(func(f *flag.Flag) { explicit = explicit || f.Name == "seeds" })
	if testing.Short() && !explicit {
		*seedsFlag = shortSeeds
	}
	if err := checkSeeds(*seedsFlag); err != nil {
		fmt.Fprintln(os.Stderr, "sim:", err)
		os.Exit(2)
	}
	os.Exit(m.Run())
}

// checkSeeds rejects a seed count below 1, because TestSim would then pass without running any
// simulation.
func checkSeeds(n int) error {
	if n < 1 {
		return fmt.Errorf("-seeds %d: want at least 1", n)
	}
	return nil
}

func TestInvalidSeedCount(t *testing.T) {
	require.NoError(t, checkSeeds(1))
	for _, n := range []string{"0", "-1"} {
		out, err := exec.Command(os.Args[0], "-test.run", "^TestSim$", "-seeds", n).CombinedOutput()
		require.Error(t, err, "%s", out)
		require.Contains(t, string(out), "-seeds "+n+": want at least 1")
	}
}

// regressionSeeds have exposed bugs in kvd or in the simulator.
var regressionSeeds = []struct {
	seed uint64
	what string
}{
	{seed: 5, what: "simulator: waking at the same instant as a client timer broke replay"},
	{seed: 30062, what: "deadlock between receiving a snapshot and removing the replica"},
	{seed: 1671, what: "an old configuration change was applied on top of a newer snapshot"},
	{seed: 8, what: "simulator: a scheduled power failure fired during the recovery phase"},
}

func runSeed(t *testing.T, seed uint64) *Result { return runWith(t, seed, Options{}) }

// withTrace makes a run write its events to the file named by -events, if any.
func withTrace(t *testing.T, opt Options) Options {
	if *traceFlag != "" {
		f, err := os.Create(*traceFlag)
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, f.Close()) })
		opt.Trace = f
	}
	return opt
}

func runWith(t *testing.T, seed uint64, opt Options) *Result {
	opt = withTrace(t, opt)
	opt.Steps = *stepsFlag
	began := time.Now()
	r := Run(t, seed, opt)
	ran := time.Since(began)
	report := check.Analyze(r.History, check.Options{})
	t.Logf("seed %d hash %016x: %s, %d operations, healed in %d ticks, ran %v, checked %v: %v",
		seed, r.Hash, report.Verdict, len(r.History.Ops), r.Healed,
		ran.Round(time.Millisecond), (time.Since(began) - ran).Round(time.Millisecond), r.Counts)
	if len(r.Violations) > 0 || report.Verdict != check.Pass {
		for _, l := range r.Tail {
			t.Log(l)
		}
		t.Errorf("seed %d: %v %v %v %v\nreplay: go test ./jepsen/sim -run %s -seed %d",
			seed, report.Verdict, report.Findings, report.Problems, r.Violations, t.Name(), seed)
	}
	return r
}

// A suite is a test that runs a range of seeds.
type suite struct {
	test    string
	options func(seed uint64) Options
}

var (
	plainSuite    = suite{"TestSim", func(uint64) Options { return Options{} }}
	writableSuite = suite{"TestWritable", func(seed uint64) Options {
		return Options{Writable: true, Compose: seed%2 == 0}
	}}
	coordinationSuite = suite{"TestCoordination", func(uint64) Options { return Options{Coordinate: true} }}
	batchSuite        = suite{"TestBatches", func(seed uint64) Options {
		return Options{Batches: true, ValueLog: seed%4 == 0}
	}}

	suites = []suite{plainSuite, writableSuite, coordinationSuite, batchSuite}
)

// run runs n seeds and returns how often each event occurred. A run uses one CPU, so the range is split across
// child processes. If the flags select seeds for this process, it runs those instead and returns nil.
func (s suite) run(t *testing.T, n int) map[string]int {
	switch {
	case *seedFlag != 0:
		runWith(t, *seedFlag, s.options(*seedFlag))
		return nil
	case *childFlag:
		for i := range uint64(*seedsFlag) {
			runWith(t, *fromFlag+i, s.options(*fromFlag+i))
		}
		return nil
	}
	each := (n + processors - 1) / processors
	var wg sync.WaitGroup
	outputs := make([]string, processors)
	for i := range processors {
		wg.Go(func() {
			outputs[i] = s.child(t, os.Args[0], *fromFlag+uint64(i*each), min(each, n-i*each))
		})
	}
	wg.Wait()
	total := map[string]int{}
	seeds := 0
	for _, out := range outputs {
		for _, m := range seedLine.FindAllStringSubmatch(out, -1) {
			seeds++
			for _, c := range countIn.FindAllStringSubmatch(m[3], -1) {
				count, err := strconv.Atoi(c[2])
				require.NoError(t, err)
				total[strings.TrimSpace(c[1])] += count
			}
		}
	}
	t.Logf("%d seeds: %v", seeds, total)
	require.Equal(t, n, seeds)
	return total
}

func TestSim(t *testing.T) {
	total := plainSuite.run(t, *seedsFlag)
	if total == nil || *seedsFlag < 50 {
		return // too few seeds to cover every kind of event
	}
	for _, kind := range []string{"get ok", "put ok", "put unknown", "crash", "power failure",
		"isolate", "pause", "transfer", "restart", "message lost", "READ between stores", "get via READ",
		"snapshot installed", "evicted", "woken",
		"fast election", "stale leader", "lagging follower", "laggard recovered", "logs truncated",
		"delayed apply", "grow", "direct put ok", "reelected between READs", "hidden election", "hidden reelection",
		"move", "configuration changed", "stale quorum", "stale quorum formed", "repeated moves",
		"replica recreated", "rejoined empty replica", "caught up", "eviction during read", "hidden overwrite"} {
		require.NotZero(t, total[kind], kind)
	}
}

var (
	seedLine = regexp.MustCompile(`seed (\d+) hash ([0-9a-f]{16}): .*map\[(.*)\]`)
	countIn  = regexp.MustCompile(`([A-Za-z ]+):(\d+)`)
)

// hashes runs n seeds in the given test binary and returns their trace hashes by seed.
func (s suite) hashes(t *testing.T, program string, from uint64, n int) map[string]string {
	hashes := map[string]string{}
	for _, m := range seedLine.FindAllStringSubmatch(s.child(t, program, from, n), -1) {
		hashes[m[1]] = m[2]
	}
	require.Len(t, hashes, n)
	return hashes
}

// child runs n seeds in the given test binary and returns its output.
func (s suite) child(t *testing.T, program string, from uint64, n int) string {
	if n <= 0 {
		return ""
	}
	cmd := exec.Command(program, "-test.run", "^"+s.test+"$", "-test.v", "-child", "-from", fmt.Sprint(from),
		"-seeds", fmt.Sprint(n), "-steps", fmt.Sprint(*stepsFlag))
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Errorf("seeds %d to %d: %v\n%s", from, from+uint64(n)-1, err, out)
	}
	return string(out)
}

// TestValueLog runs a quarter of the seeds with value log compaction.
func TestValueLog(t *testing.T) {
	testutil.Slow(t)
	opt := Options{ValueLog: true}
	if *seedFlag != 0 {
		runWith(t, *seedFlag, opt)
		return
	}
	total := map[string]int{}
	for i := range uint64(max(3, *seedsFlag/4)) {
		for kind, n := range runWith(t, *fromFlag+i, opt).Counts {
			total[kind] += n
		}
	}
	for _, kind := range []string{"bytes relocated", "bytes reclaimed", "collection interrupted"} {
		require.NotZero(t, total[kind], kind)
	}
}

func TestRegressionSeeds(t *testing.T) {
	for _, f := range regressionSeeds {
		t.Run(fmt.Sprintf("seed=%d", f.seed), func(t *testing.T) { runSeed(t, f.seed) })
	}
}

// TestSeedsDiffer guards against a constant trace hash, which would make TestReplay vacuous.
func TestSeedsDiffer(t *testing.T) {
	opt := Options{Steps: 500}
	require.NotEqual(t, Run(t, 1, opt).Hash, Run(t, 2, opt).Hash)
}

// The liveness check must fail if the nodes remain partitioned from each other.
func TestNoProgressWithoutRepair(t *testing.T) {
	const seed, steps = 3, 500
	healed := Run(t, seed, Options{Steps: steps})
	require.Empty(t, healed.Violations, "the seed must pass when the faults are removed")
	r := Run(t, seed, Options{Steps: steps, repair: func(s *sim) {
		s.repair()
		for _, n := range s.nodes {
			for _, o := range s.nodes {
				if o != n {
					s.cut(n.id, o.id)
				}
			}
		}
	}})
	require.NotEmpty(t, r.Violations)
	for _, b := range r.Violations {
		require.Contains(t, b, "no progress")
	}
}

// The liveness check must fail if the nodes remain paused.
func TestNoProgressWhilePaused(t *testing.T) {
	r := Run(t, 4, Options{Steps: 500, repair: func(s *sim) {
		s.repair()
		for _, n := range s.nodes {
			s.freeze(n, true)
		}
	}})
	require.Len(t, r.Violations, 3, "want one violation per client, got %v", r.Violations)
	require.Contains(t, r.Violations[0], "no progress")
	require.Zero(t, r.Healed)
}

// TestFocus checks that each scenario in focuses passes when no deliberate bug is enabled.
func TestFocus(t *testing.T) {
	testutil.Slow(t)
	for name := range focuses {
		t.Run(name, func(t *testing.T) { runWith(t, max(*seedFlag, *fromFlag), Options{Focus: name}) })
	}
}
