// Package calls times every call through every interface of kvd, beside the tool that the interface's user
// would otherwise take.
//
// This file has the table of what is measured. A scenario (scenarios.go) starts a pair of tools, and a trial
// (trial.go) times one call of one tool.
package calls

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/bench/internal/harness"
)

// A call is what a tool does with a set of files.
type call string

const (
	callStat   call = "stat"
	callList   call = "list"
	callRead   call = "read"
	callWrite  call = "write"
	callCopy   call = "copy"
	callRename call = "rename"
	callDelete call = "delete"
	callQuery  call = "query" // fsspec's ls, glob and isdir
)

// These are timed the second time that a tool makes the call.
const (
	repeatSuffix   = "-again"
	callReadAgain  = callRead + repeatSuffix
	callQueryAgain = callQuery + repeatSuffix
)

var (
	dataCalls  = []call{callRead, callReadAgain, callWrite, callCopy, callRename, callDelete}
	basicCalls = append([]call{callStat, callList}, dataCalls...)
)

const smallSize = 4 << 10

// A fileSet is the contents of a directory, and the calls that are timed on it.
type fileSet struct {
	name string
	size int64 // of each file, in bytes
	// waves has the numbers of files that are written concurrently. Each wave begins after the previous one.
	waves     []int
	calls     []call
	scenarios []string // nil means all that are not optIn
}

// table returns the rows of the benchmark. There is one for each file set, call and scenario.
func (b *benchmark) table() []fileSet {
	return []fileSet{
		{name: "one", size: smallSize, waves: []int{1}, calls: basicCalls},
		{name: "many", size: smallSize, waves: []int{b.many}, calls: basicCalls},
		{name: "large", size: b.size, waves: []int{1}, calls: dataCalls},
		{
			name:      "checkpoint",
			size:      smallSize,
			waves:     []int{b.shards, 1}, // the last file is the marker
			calls:     []call{callDelete},
			scenarios: []string{"kvctl", "fsspec"},
		},
		{
			name:      "series",
			size:      smallSize,
			waves:     slices.Repeat([]int{1}, b.many),
			calls:     []call{callDelete},
			scenarios: []string{"kvctl"},
		},
		{
			name:      "dataset",
			size:      smallSize,
			waves:     []int{b.samples},
			calls:     []call{callWrite},
			scenarios: []string{"kvctl"},
		},
		{
			name:      "directory",
			size:      smallSize,
			waves:     []int{b.many},
			calls:     []call{callQueryAgain},
			scenarios: []string{"fsspec", "fsspec-cached"},
		},
	}
}

type benchmark struct {
	calls, sets           []string
	many, shards, samples int
	rounds                int
	size                  int64
}

// Command returns the command "bench calls".
func Command() *cobra.Command {
	b := &benchmark{}
	var calls, sets []string
	for _, set := range b.table() {
		sets = append(sets, set.name)
		for _, c := range set.calls {
			if !slices.Contains(calls, string(c)) {
				calls = append(calls, string(c))
			}
		}
	}
	cmd := &cobra.Command{Use: "calls", Short: "Which calls are slowest, beside the tools that kvd replaces?"}
	flags := cmd.Flags()
	harness.ChoicesVar(flags, &b.calls, "calls", calls, "calls to time")
	harness.ChoicesVar(flags, &b.sets, "files", sets, "sets of files on which to time them")
	harness.CountVar(flags, &b.many, "many", 50, "number of files in the sets many, series and directory")
	harness.SizeVar(flags, &b.size, "size", 64*harness.MiB, "size of the file in the set large")
	harness.CountVar(flags, &b.shards, "shards", 256, "number of files in the set checkpoint, without its marker")
	harness.CountVar(flags, &b.samples, "samples", 2000, "number of files in the set dataset")
	harness.CountVar(flags, &b.rounds, "rounds", 1, "number of measurements per system")

	var all []harness.Scenario
	for _, s := range scenarios {
		run := func(ctx context.Context, r *harness.Run) error { return b.run(ctx, r, s) }
		all = append(all, harness.Scenario{Name: s.name, Summary: s.summary, Run: run})
	}
	return harness.Command(cmd, all...)
}

// A row is one call on one set of files.
type row struct {
	call call
	set  fileSet
}

// rowsOf returns the rows of a scenario that the flags select.
func (b *benchmark) rowsOf(s scenario) (rows []row) {
	for _, set := range b.table() {
		applies := slices.Contains(set.scenarios, s.name) || (set.scenarios == nil && !s.optIn)
		for _, c := range set.calls {
			if applies && slices.Contains(b.sets, set.name) && slices.Contains(b.calls, string(c)) {
				rows = append(rows, row{call: c, set: set})
			}
		}
	}
	return rows
}

func (r row) String() string { return fmt.Sprintf("%s %s", r.call, r.set.name) }
