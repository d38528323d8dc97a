package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/jepsen/check"
)

// control is a negative control: a deliberately broken variant of kvd (see internal/base/chaos) and the
// test that must catch it. Bugs that are too hard to trigger on a real cluster are tested with the
// simulator or a unit test.
type control struct {
	variant                      string
	workload, nemesis, transport string
	set                          func(f *flags) // overrides other flags
	sim                          bool           // use the simulator instead of a real cluster
	pkg, test                    string         // use this unit test instead of a real cluster
}

// controlLimit is the total time allowed for catching one deliberately broken variant.
const controlLimit = 2 * time.Minute

const (
	controlTime = 20 * time.Second // duration of one run
	controlHeal = 10 * time.Second // recovery timeout; short because a broken cluster may never recover
)

// hugeValues configures a run that overwrites large values at full speed, so that their memory is
// reused quickly.
func hugeValues(f *flags) {
	f.shards = 1
	f.keys = 2
	f.rate = 0
	f.minSize = 1 << 20
	f.maxSize = 1 << 20
}

var controls = []control{
	{variant: "no-confirmation", sim: true},
	{variant: "route-with-object", sim: true},
	{variant: "term-after-message", sim: true},
	{variant: "served-early", sim: true},
	{variant: "engine-ahead", workload: "register", nemesis: "none", transport: "mixed"},
	{variant: "frozen-mapping", sim: true},
	{variant: "forget-term", sim: true},
	{variant: "snapshot-unannounced", pkg: "storage/arena", test: "TestLoadIsInvisibleUntilCommit"},
	{variant: "retry-twice", workload: "once", nemesis: "transfer,kill,client-leader", transport: "mixed"},
	{
		variant:   "increment-twice",
		workload:  "coordinate",
		nemesis:   "kill,stop,one-way,client-leader",
		transport: "mixed",
		set:       func(f *flags) { f.rate = 0 },
	},
	{
		variant:   "batch-twice",
		workload:  "batch",
		nemesis:   "transfer,kill,client-leader",
		transport: "mixed",
	},
	{variant: "key-twice-in-batch", workload: "batch", nemesis: "none", transport: "mixed"},
	{variant: "token-from-lease", workload: "coordinate", nemesis: "kill,stop,halves", transport: "mixed"},
	{variant: "evicted-resurfaces", workload: "evict", nemesis: "kill", transport: "mixed"},
	{variant: "wait-unchecked", sim: true},
	{variant: "release-unannounced", sim: true},
	{variant: "newest-waiter-first", sim: true},
	{variant: "expiry-unfenced", sim: true},
	{variant: "old-term-acknowledged", workload: "register", nemesis: "isolate-leader,one-way,halves", transport: "mixed"},
	{variant: "config-ignored", sim: true},
	{variant: "empty-replica-votes", sim: true},
	{
		variant:   "overwrite-reversed",
		workload:  "register",
		nemesis:   "none",
		transport: "shm",
		set: func(f *flags) {
			f.shards = 4
			f.keys = 4
			f.rate = 0
			f.maxSize = 256
		},
	},
	{
		variant:   "evict-unmarked",
		workload:  "register",
		nemesis:   "none",
		transport: "shm",
		set: func(f *flags) {
			f.arena = "4MiB"
			f.keys = 400
			f.rate = 0
		},
	},
	{
		variant:   "layout-gen-ignored",
		workload:  "register",
		nemesis:   "grow",
		transport: "shm",
		set: func(f *flags) {
			f.shards = 1
			f.rate = 0
			f.maxSize = 256
		},
	},
	{variant: "bucket-sum-ignored", sim: true},
	{variant: "unfenced", sim: true},
	{variant: "reference-ignored", sim: true},
	{variant: "upload-unordered", pkg: "server/internal/checkpoint/writeback", test: "TestModel"},
	{variant: "key-unordered", pkg: "server/internal/checkpoint/writeback", test: "TestModel"},
	{variant: "merged-across", pkg: "server/internal/checkpoint/writeback", test: "TestModel"},
	{variant: "log-unordered", pkg: "server/internal/checkpoint/writeback", test: "TestModel"},
	{variant: "delete-before-log", pkg: "server/internal/checkpoint/writeback", test: "TestModel"},
	{variant: "late-request-ignored", pkg: "server/internal/checkpoint/writeback", test: "TestModel"},
	{variant: "nested-unordered", pkg: "server/internal/checkpoint/writeback", test: "TestDirectoryOrder"},
	{variant: "siblings-ordered", pkg: "server/internal/checkpoint/writeback", test: "TestDirectoryOrder"},
	{variant: "new-file-unordered", pkg: "server/internal/checkpoint/writeback", test: "TestDirectoryOrder"},
	{variant: "overwrite-unordered", pkg: "server/internal/checkpoint/writeback", test: "TestDirectoryOrder"},
	{variant: "delete-all-at-once", workload: "checkpoint", nemesis: "none", transport: "mixed"},
	{variant: "copy-all-at-once", pkg: "internal/sdk/object", test: "TestTreesKeepMarkersBehindTheirData"},
	{variant: "file-before-row", sim: true},
	{variant: "commit-uncovered", sim: true},
	{variant: "writer-trusted", sim: true},
	{variant: "confirm-before-sync", sim: true},
	{variant: "directory-unsynced", sim: true},
	{variant: "seal-ignored", sim: true},
	{variant: "sweep-stale", sim: true},
	{variant: "drop-before-confirm", sim: true},
	{variant: "busy-slot-reused", sim: true},
	{variant: "peer-unverified", sim: true},
	{variant: "lost-change-skipped", sim: true},
	{variant: "rollback-unbounded", pkg: "server/internal/checkpoint/writeback", test: "TestRollbackScope"},
	{variant: "rollback-intransitive", pkg: "server/internal/checkpoint/writeback", test: "TestRollbackScope"},
	{variant: "fenced-by-key", pkg: "server/internal/checkpoint/writeback", test: "TestRollbackScope"},
	{variant: "resolved-loss-forgotten", pkg: "server/internal/checkpoint/writeback", test: "TestRollbackScope"},
	{variant: "append-resolves-loss", pkg: "server/internal/checkpoint/writeback", test: "TestRollbackScope"},
	{variant: "stale-metadata-contradicts", pkg: "internal/sdk/object", test: "TestStaleMetadataCannotContradictRecord"},
	{variant: "stale-metadata-outlives-record", pkg: "internal/sdk/object", test: "TestStaleMetadataEndsWithRecord"},
	{variant: "rows-unfenced", pkg: "server/internal/kvstore/fsm", test: "TestPieceChanges"},
	{variant: "checksum-ignored", workload: "register", nemesis: "none", transport: "tcp", set: hugeValues},
}

// controlResult is the outcome of testing one deliberately broken variant of kvd.
type controlResult struct {
	by     string
	took   time.Duration
	repeat string
	err    error // set if the test did not detect the injected bug in time
}

// runControls checks that the tests detect each selected broken variant of kvd.
func (f *flags) runControls(cmd *cobra.Command) error {
	chosen, err := chosenControls(f.control)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp(f.dataDir, "kvd-controls-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	p, err := f.build(cmd.Context(), dir, true)
	if err != nil {
		return err
	}
	t := table.NewWriter()
	t.SetStyle(table.StyleLight)
	t.AppendHeader(table.Row{"variant", "caught by", "after", "to reproduce"})
	var errs []error
	for _, c := range chosen {
		one := *f
		one.programs, one.broken = &p, c.variant
		began := time.Now()
		var got controlResult
		switch {
		case c.sim:
			got = c.bySim(cmd.Context())
		case c.test != "":
			got = c.byTest(cmd.Context())
		default:
			got = c.byRun(&one, func() (*outcome, error) { return one.once(cmd) })
		}
		got = got.within(time.Since(began))
		if got.err != nil {
			errs = append(errs, fmt.Errorf("negative control %s: %w", c.variant, got.err))
			got.by = "NOT CAUGHT"
		}
		t.AppendRow(table.Row{c.variant, got.by, fmt.Sprintf("%.0f s", got.took.Seconds()), got.repeat})
		if err := cmd.Context().Err(); err != nil {
			errs = append(errs, err)
			break
		}
	}
	fmt.Fprintln(cmd.OutOrStdout(), t.Render())
	return errors.Join(errs...)
}

// within records the elapsed time and fails the result if it exceeds controlLimit.
func (c controlResult) within(took time.Duration) controlResult {
	c.took = took
	if c.err == nil && took > controlLimit {
		c.err = fmt.Errorf("the injected bug was caught by %s, but only after %.0f s: want at most %.0f s",
			c.by, took.Seconds(), controlLimit.Seconds())
	}
	return c
}

// timeForAnotherRun reports whether a run as long as the last would end within controlLimit.
func timeForAnotherRun(spent, last time.Duration) bool { return spent+last <= controlLimit }

func chosenControls(names string) ([]control, error) {
	if names == "all" {
		return controls, nil
	}
	var out []control
next:
	for _, name := range strings.Split(names, ",") {
		for _, c := range controls {
			if c.variant == name {
				out = append(out, c)
				continue next
			}
		}
		return nil, fmt.Errorf("unknown control %q: want all or a subset of %s", name, strings.Join(controlNames(), ","))
	}
	return out, nil
}

func controlNames() []string {
	var names []string
	for _, c := range controls {
		names = append(names, c.variant)
	}
	return names
}

// byRun tests the broken variant on a real cluster. It calls once(), which performs one run, with
// successive seeds until a run finds a violation or time runs out.
func (c control) byRun(f *flags, once func() (*outcome, error)) controlResult {
	f.workload = c.workload
	f.nemesis = c.nemesis
	f.transport = c.transport
	f.length = controlTime
	f.shards = defaultShards(c.workload, nil)
	if c.set != nil {
		c.set(f)
	}
	for began := time.Now(); ; f.seed++ {
		got := controlResult{repeat: fmt.Sprintf("go run ./jepsen --control %s --seed %d", c.variant, f.seed)}
		last := time.Now()
		o, err := once()
		switch {
		case o != nil && o.r.Verdict == check.Violation: // a violation counts even if err is set
			got.by = fmt.Sprintf("%s, %s over %s: %s", c.workload, c.nemesis, c.transport, o.r.Findings[0].Kind)
		case err != nil:
			got.err = err
		case !timeForAnotherRun(time.Since(began), time.Since(last)):
			got.err = fmt.Errorf("no violation was found in %.0f s, the last verdict was %s",
				time.Since(began).Seconds(), o.r.Verdict)
		default:
			continue
		}
		return got
	}
}

// byTest checks that the unit test c.test fails when the deliberate bug c.variant is enabled.
func (c control) byTest(ctx context.Context) controlResult {
	env := "KVD_CHAOS_BREAK=" + c.variant
	cmd := exec.CommandContext(ctx, "go", "test", "-tags", chaosTags, "-short", "-count=1",
		module+c.pkg, "-run", c.test)
	cmd.Env = append(os.Environ(), env)
	got := controlResult{by: c.pkg + " " + c.test, repeat: env + " " + strings.Join(cmd.Args, " ")}
	if out, _ := cmd.CombinedOutput(); !strings.Contains(string(out), "--- FAIL: "+c.test) {
		got.err = fmt.Errorf("%s did not catch the injected bug:\n%s", c.test, out)
	}
	return got
}

var foundSeed = regexp.MustCompile(`(?m)^(\S+): caught by seed (\d+), .*?: (.*)$`)

// bySim runs the simulator until a seed exposes the injected bug.
func (c control) bySim(ctx context.Context) controlResult {
	args := []string{"test", "-tags", chaosTags, "-count=1", module +
		"jepsen/sim", "-run", "^TestControl$", "-v", "-variant", c.variant}
	got := controlResult{repeat: "go test -tags chaos ./jepsen/sim -run TestControl -v -variant " + c.variant}
	ctx, cancel := context.WithTimeout(ctx, 2*controlLimit)
	defer cancel()
	out, err := exec.CommandContext(ctx, "go", args...).CombinedOutput()
	return c.parseSimOutput(got, string(out), err)
}

// parseSimOutput extracts the failing seed and the kind of finding from the simulator's output.
func (c control) parseSimOutput(got controlResult, out string, err error) controlResult {
	m := foundSeed.FindStringSubmatch(out)
	if err != nil || m == nil || m[1] != c.variant {
		got.err = fmt.Errorf("the simulator did not catch the injected bug: %w\n%s", cmp.Or(err, errNoSeed), out)
		return got
	}
	what := strings.TrimPrefix(m[3], "VIOLATION [")
	kind, _, _ := strings.Cut(what, ":")
	got.by = fmt.Sprintf("jepsen/sim seed %s: %s", m[2], kind)
	return got
}

var errNoSeed = errors.New("no failing seed reported")
