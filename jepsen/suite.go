package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"sort"
	"strings"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/jepsen/check"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/nemesis"
	"github.com/kvd-io/kvd/jepsen/workload"
)

// allTransports lists the transport modes available on every Linux host.
var allTransports = []string{"shm", "tcp", "mixed"}

const verbs = "verbs"

// outcome is the history and report of one run.
type outcome struct {
	h *history.History
	r *check.Report
}

// err returns nil for a pass and a verdictError otherwise.
func (o *outcome) err() error {
	if o.r.Verdict == check.Pass {
		return nil
	}
	return verdictError{o.r.Verdict}
}

// coverageRetries is how often a suite repeats a run that has exercised too little, each time for twice
// as long. How much a run of a few seconds exercises depends on the machine's load.
const coverageRetries = 2

// lacksOnlyCoverage reports whether the run would have passed if it had exercised enough. Any other
// failure, such as a violation or a crash, must not be hidden by a later run.
func (o *outcome) lacksOnlyCoverage() bool {
	if o.r.Verdict != check.Broken || len(o.r.Undecided) > 0 || o.h.End == nil {
		return false
	}
	return slices.Equal(o.r.Problems, coverage(o.h)(o.r))
}

// expandList expands "all" or splits a comma-separated list.
func expandList(s string, all []string) []string {
	if s == "all" {
		return all
	}
	return strings.Split(s, ",")
}

func (f *flags) workloads() []string  { return expandList(f.workload, workload.Names()) }
func (f *flags) transports() []string { return expandList(f.transport, allTransports) }

// defaultShards returns the shard count for a run. Workloads that list keys get fewer shards,
// because a list fails if any shard is unavailable, as does the takeover of a lock. So do runs with
// membership faults, because a drain must finish between other faults.
func defaultShards(workload string, kinds []string) int {
	switch {
	case workload == "list" || workload == "set" || workload == "coordinate" || workload == "batch":
		return 4
	case slices.ContainsFunc(kinds, nemesis.NeedsSpare), slices.ContainsFunc(kinds, nemesis.Damages):
		return 8
	}
	return 32
}

// suite runs each selected workload over each selected transport.
func (f *flags) suite(cmd *cobra.Command) error {
	// Build once, so that all runs test the same code.
	dir, err := os.MkdirTemp("", fmt.Sprintf("kvdj%d-", os.Getpid()))
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	programs, err := f.build(cmd.Context(), dir, false)
	if err != nil {
		return err
	}
	f.programs = &programs
	return f.runAll(cmd.Context(), cmd.OutOrStdout(), func(one *flags) (*outcome, error) { return one.once(cmd) })
}

// runAll executes the runs in sequence with consecutive seeds, continuing after failures, and
// returns the worst verdict. An interrupted suite never passes: its verdict is BROKEN or worse.
func (f *flags) runAll(ctx context.Context, out io.Writer, once func(one *flags) (*outcome, error)) error {
	kinds, err := nemesis.ParseKinds(f.nemesis)
	if err != nil {
		return err
	}
	var rows []*outcome
	var errs []error
	var repeats []string
	all := len(f.workloads()) * len(f.transports())
	for i := 0; i < all && ctx.Err() == nil; i++ {
		one := *f
		one.workload = f.workloads()[i/len(f.transports())]
		one.transport = f.transports()[i%len(f.transports())]
		one.seed += uint64(i)
		if one.shards == 0 {
			one.shards = defaultShards(one.workload, kinds)
		}
		o, err := once(&one)
		for retries := 0; all > 1 && retries < coverageRetries && err == nil && o.lacksOnlyCoverage(); retries++ {
			one.length *= 2
			fmt.Fprintf(out, "repeating the %s workload for %v, because it exercised too little\n", one.workload, one.length)
			o, err = once(&one)
		}
		if one.length != f.length {
			repeat := fmt.Sprintf("%s over %s, seed %d, for up to %v", one.workload, one.transport, one.seed, one.length)
			repeats = append(repeats, repeat)
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("%s over %s, seed %d: %w", one.workload, one.transport, one.seed, err))
		}
		if o != nil {
			rows = append(rows, o)
		}
	}
	if len(rows) > 1 {
		fmt.Fprintln(out, summaryTable(rows))
	}
	// The table has only the last attempt of each run. .ci/run copies these lines to its report.
	for _, repeat := range repeats {
		fmt.Fprintln(out, "repeated for lack of coverage:", repeat)
	}
	if ctx.Err() != nil && len(rows) < all {
		errs = append(errs, fmt.Errorf("%w: interrupted after %d of %d runs", verdictError{check.Broken}, len(rows), all))
	} else if kinds := unseen(rows); len(rows) > 1 && len(kinds) > 0 {
		errs = append(errs, fmt.Errorf("%w: injected faults had no observable effect in any run: %s",
			verdictError{check.Broken}, strings.Join(kinds, ", ")))
	}
	if err := worst(rows); err != nil {
		errs = append([]error{err}, errs...)
	}
	return errors.Join(errs...)
}

// worst returns the most severe verdict: VIOLATION, then UNKNOWN, then BROKEN.
func worst(rows []*outcome) error {
	var err error
	rank := []check.Verdict{check.Pass, check.Broken, check.Undecided, check.Violation}
	highest := 0
	for _, o := range rows {
		if i := slices.Index(rank, o.r.Verdict); i > highest {
			highest, err = i, o.err()
		}
	}
	return err
}

// unseen returns the fault kinds that were injected but had no observable effect in any run. A fault
// that the end of its run cut short proves nothing either way.
func unseen(rows []*outcome) []string {
	seen := map[string]bool{}
	for _, o := range rows {
		for _, f := range o.h.Faults {
			if !f.Interrupted {
				seen[f.Kind] = seen[f.Kind] || f.Seen
			}
		}
	}
	var out []string
	for kind, ok := range seen {
		if !ok {
			out = append(out, kind)
		}
	}
	sort.Strings(out)
	return out
}

// summaryTable formats the results of a suite.
func summaryTable(rows []*outcome) string {
	t := table.NewWriter()
	t.SetStyle(table.StyleLight)
	t.AppendHeader(table.Row{"workload", "transport", "seed", "operations", "unknown", "keys", "faults seen", "verdict"})
	ops := 0
	unknowns := 0
	keys := 0
	faults := 0
	kinds := map[string]int{}
	for _, o := range rows {
		seen, unknown := 0, 0
		for _, f := range o.h.Faults {
			if f.Seen {
				seen++
				kinds[f.Kind]++
			}
		}
		for what, n := range o.r.ByOutcome {
			if strings.HasSuffix(what, " unknown") {
				unknown += n
			}
		}
		ops = ops + o.r.Operations
		unknowns = unknowns + unknown
		keys = keys + o.r.Keys
		faults = faults + seen
		t.AppendRow(table.Row{
			o.h.Header.Workload, o.h.Header.Settings["transport"], o.h.Header.Seed, o.r.Operations, unknown,
			o.r.Keys, seen, o.r.Verdict,
		})
	}
	t.AppendFooter(table.Row{"all", "", "", ops, unknowns, keys, faults, ""})
	lines := []string{t.Render(), formatCounts("faults seen", kinds)}
	for _, o := range rows {
		for _, problem := range o.r.Problems {
			lines = append(lines, fmt.Sprintf("%s, seed %d: %s", o.h.Header.Workload, o.h.Header.Seed, problem))
		}
	}
	return strings.Join(lines, "\n")
}
