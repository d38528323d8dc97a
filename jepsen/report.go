package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sort"
	"strings"
	"time"

	"github.com/kvd-io/kvd/jepsen/check"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/nemesis"
)

// essential lists the operations that must succeed at least once in each workload.
var essential = map[string][]string{
	"set": {"add", "list"}, "stale": {"stale get"}, "lock": {"add", "drop"}, "once": {"swap"}, "list": {"list"},
	"compose": {"append", "copy", "rename"}, "cache": {"snapshot", "epoch", "browse", "unmount"},
	"checkpoint": {"save", "move", "flush", "load", "survey", "arrive"},
	"coordinate": {"increment", "count", "wait", "lock"}, "evict": {"add", "many", "batch"},
	"batch": {"batch", "prefix", "list"},
}

// minCompletedPercent is the share of operations that must get a definite result.
const minCompletedPercent = 5

// coverage returns the check that keeps a run from passing vacuously. The run must have exercised
// its workload's operations, its transports and its planned faults.
func coverage(h *history.History) func(*check.Report) []string {
	return func(*check.Report) []string {
		var out []string
		done, completed := succeeded(h)
		stored, read := 0, 0
		for what, n := range done {
			switch what {
			case "put", "add", "swap", "append", "copy", "rename", "rewrite", "save", "move", "increment", "batch":
				stored += n
			case "del", "drop", "unmount", "erase", "flush", "arrive", "lock", "prefix":
			default:
				read += n
			}
		}
		if stored == 0 || read == 0 {
			out = append(out, fmt.Sprintf("%d writes and %d reads succeeded: nothing was tested", stored, read))
		} else if completed*100 < len(h.Ops)*minCompletedPercent {
			out = append(out,
				fmt.Sprintf("only %d of %d operations completed, want at least %d%%", completed, len(h.Ops), minCompletedPercent))
		}
		for _, what := range essential[h.Header.Workload] {
			if done[what] == 0 {
				out = append(out, fmt.Sprintf("no %s succeeded, but the %s workload requires one", what, h.Header.Workload))
			}
		}
		out = append(out, neverSeen(h)...)
		if h.End != nil && h.End.Progress == "" && !h.End.Stopped {
			if n := neverListed(h); h.Header.Workload == "set" && n > 0 {
				out = append(out, fmt.Sprintf("%d acknowledged elements were not verified by a later list", n))
			}
			for _, transport := range requiredTransports(h.Header) {
				if h.End.Gets[transport] == 0 {
					out = append(out, fmt.Sprintf("no get was served over %s", transport))
				}
			}
		}
		return out
	}
}

// succeeded counts the operations that wrote or returned data, by consistency level and kind. It
// also returns the total number of operations with a definite result.
func succeeded(h *history.History) (done map[string]int, completed int) {
	done = map[string]int{}
	for _, op := range h.Ops {
		shown := func(it history.Item) bool { return it.Got != 0 || it.Corruption != "" }
		hasItems := op.Kind == history.Many || op.Kind == history.List || op.Kind.ReadsFiles()
		empty := hasItems && !slices.ContainsFunc(op.Items, shown)
		if op.Outcome == history.OK && !empty {
			done[strings.TrimSpace(op.Consistency+" "+string(op.Kind))]++
		}
		if op.Outcome != history.Fail && op.Outcome != history.Unknown {
			completed++
		}
	}
	return done, completed
}

// neverListed counts the elements that were added to a set but never verified, because no List of
// that set succeeded afterward.
func neverListed(h *history.History) int {
	last := map[string]int64{} // call time of each set's latest list
	for _, op := range h.Ops {
		if op.Kind == history.List && op.Outcome == history.OK {
			last[op.Key] = max(last[op.Key], op.Call)
		}
	}
	n := 0
	for _, op := range h.Ops {
		set := op.Key[:strings.LastIndexByte(op.Key, '/')+1]
		if op.Kind == history.Add && op.Outcome == history.OK && last[set] < op.Return {
			n++
		}
	}
	return n
}

// neverSeen describes the fault kinds that were injected repeatedly but never had an observable
// effect. One ineffective attempt is tolerated because concurrent faults can mask each other. If
// faults were requested, at least one must have had an effect.
func neverSeen(h *history.History) []string {
	asked, err := nemesis.ParseKinds(h.Header.Nemesis)
	if err != nil {
		return []string{"invalid faults in the header: " + err.Error()}
	}
	planned, seen := map[string]bool{}, map[string]bool{}
	for _, raw := range h.Header.Schedule {
		var e struct {
			Kind string `json:"kind"`
		}
		if err := json.Unmarshal(raw, &e); err != nil {
			return []string{"invalid schedule in the header: " + err.Error()}
		}
		planned[e.Kind] = true
	}
	tried := map[string]int{}
	for _, f := range h.Faults {
		if f.Interrupted {
			continue
		}
		tried[f.Kind]++
		seen[f.Kind] = seen[f.Kind] || f.Seen
	}
	var out []string
	for kind := range planned {
		// Count attempts rather than planned faults: the run may end before all have started.
		if tried[kind] > 1 && !seen[kind] {
			out = append(out, fmt.Sprintf("fault %s was injected %d times but had no observable effect", kind, tried[kind]))
		}
	}
	if len(asked)+len(planned) > 0 && !slices.ContainsFunc(h.Faults, func(f history.Fault) bool { return f.Seen }) {
		out = append(out, "no fault was observed")
	}
	sort.Strings(out)
	return out
}

func requiredTransports(h history.Header) []string {
	if h.Workload == "list" || h.Workload == "set" {
		return nil // these workloads mostly call List, which always uses gRPC
	}
	if h.Workload == "checkpoint" || h.Workload == "coordinate" {
		return nil // they read too little
	}
	switch h.Settings["transport"] {
	case "mixed":
		// One node offers only TCP. These workloads read from so few leaders or owners that in a
		// short run, that node can serve all of their one-sided reads.
		if h.Workload == "lock" || h.Workload == "cache" {
			return []string{"tcp", "grpc"}
		}
		return []string{"shm", "tcp", "grpc"}
	case verbs:
		return []string{"verbs", "tcp"}
	case "shm", "tcp":
		return []string{h.Settings["transport"]}
	}
	return nil
}

// writeReport writes the artifacts, continuing after errors. The verdict file comes last so that it
// can mention those errors.
func writeReport(dir, prefix string, r *check.Report, line string) error {
	err := errors.Join(writeFile(filepath.Join(dir, prefix+"report.json"), func(w io.Writer) error {
		enc := json.NewEncoder(w)
		enc.SetIndent("", "  ")
		return enc.Encode(r)
	}), writeFile(filepath.Join(dir, prefix+"timeline.html"), r.Visualize))
	if err != nil {
		line += "; failed to write some artifacts: " + strings.ReplaceAll(err.Error(), "\n", "; ")
	}
	return errors.Join(err, os.WriteFile(filepath.Join(dir, prefix+"verdict.txt"), []byte(line+"\n"), 0o644))
}

func writeFile(path string, write func(io.Writer) error) error {
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	return errors.Join(write(f), f.Close())
}

// formatCounts returns a line such as "title: get 3, put 5".
func formatCounts[N int | uint64](title string, counts map[string]N) string {
	var items []string
	for _, name := range slices.Sorted(maps.Keys(counts)) {
		items = append(items, fmt.Sprintf(" %s %d", name, counts[name]))
	}
	return title + ":" + strings.Join(items, ",")
}

// summarize prints the run's statistics and first findings.
func summarize(w io.Writer, h *history.History, r *check.Report, took time.Duration) {
	fmt.Fprintln(w, formatCounts("operations", r.ByOutcome))
	fmt.Fprintln(w, formatCounts("reads by consistency", r.ByConsistency))
	if h.End != nil {
		fmt.Fprintln(w, formatCounts("gets by transport", h.End.Gets))
		other := maps.Clone(h.End.Counts)
		maps.DeleteFunc(other, func(_ string, n uint64) bool { return n == 0 })
		fmt.Fprintln(w, formatCounts("clients", other))
	}
	seen, ordered := map[string]int{}, map[string]int{}
	for _, f := range h.Faults {
		ordered[f.Kind]++
		if f.Seen {
			seen[f.Kind]++
		}
	}
	fmt.Fprintln(w, formatCounts("faults seen", seen))
	for kind, n := range ordered {
		if seen[kind] < n {
			fmt.Fprintf(w, "fault %s: %d of %d had no observed effect\n", kind, n-seen[kind], n)
		}
	}
	fmt.Fprintf(w, "gets served from the memory of stopped leaders: %d\n", duringStops(h))
	fmt.Fprintf(w, "checked in %.1f s (slowest key: %.3f s)\n", took.Seconds(), r.Slowest.Seconds())
	for i, f := range r.Findings {
		if i == 10 {
			fmt.Fprintf(w, "... and %d more findings in report.json\n", len(r.Findings)-i)
			break
		}
		fmt.Fprintln(w, f)
	}
}

// duringStops counts the gets served from the memory of stopped processes.
func duringStops(h *history.History) uint64 {
	n := uint64(0)
	for _, f := range h.Faults {
		if f.Kind == "stop" && f.Seen {
			n += f.Gets["shm"] + f.Gets["verbs"]
		}
	}
	return n
}
