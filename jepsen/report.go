package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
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

// essential are the operations that a workload is for, beside writes and reads of any kind.
var essential = map[string][]string{
	"set": {"add", "list"}, "session": {"session get"}, "stale": {"stale get"}, "lock": {"add", "drop"}, "once": {"swap"}, "list": {"list"},
}

// answeredLeast is how many of a hundred operations have to be answered.
const answeredLeast = 5

// needs says what a run has to contain to count, from its header: a run in which no write
// succeeded, nor what its workload is for, no get was one-sided or a planned kind of fault
// never happened proves nothing about them.
func needs(h *history.History) func(*check.Report) []string {
	return func(*check.Report) []string {
		var out []string
		done, answered := succeeded(h)
		stored, read := 0, 0
		for what, n := range done {
			switch what {
			case "put", "add", "swap":
				stored += n
			case "del", "drop":
			default:
				read += n
			}
		}
		if stored == 0 || read == 0 {
			out = append(out, fmt.Sprintf("%d writes and %d reads succeeded: nothing was tested", stored, read))
		} else if answered*100 < len(h.Ops)*answeredLeast {
			out = append(out, fmt.Sprintf("%d of %d operations were answered: want at least %d%%", answered, len(h.Ops), answeredLeast))
		}
		for _, what := range essential[h.Header.Workload] {
			if done[what] == 0 {
				out = append(out, fmt.Sprintf("no %s succeeded, which the workload %s is for", what, h.Header.Workload))
			}
		}
		out = append(out, neverSeen(h)...)
		if h.End != nil && h.End.Progress == "" && !h.End.Stopped {
			if n := neverListed(h); h.Header.Workload == "set" && n > 0 {
				out = append(out, fmt.Sprintf("whether %d acknowledged elements are still there was not seen: no list after them succeeded", n))
			}
			for _, via := range wantVias(h.Header) {
				if h.End.Gets[via] == 0 {
					out = append(out, fmt.Sprintf("no get was answered over %s", via))
				}
			}
		}
		return out
	}
}

// succeeded counts the operations that changed or showed something, by kind, with the level
// of reads that have one; and all that were answered.
func succeeded(h *history.History) (done map[string]int, answered int) {
	done = map[string]int{}
	for _, op := range h.Ops {
		shown := func(it history.Item) bool { return it.Got != 0 || it.Corruption != "" }
		empty := (op.Kind == history.Many || op.Kind == history.List) && !slices.ContainsFunc(op.Items, shown)
		if op.Outcome == history.OK && !empty {
			done[strings.TrimSpace(op.Consistency+" "+string(op.Kind))]++
		}
		if op.Outcome != history.Fail && op.Outcome != history.Unknown {
			answered++
		}
	}
	return done, answered
}

// neverListed counts the acknowledged elements of sets that were not listed since.
func neverListed(h *history.History) int {
	last := map[string]int64{} // by set: when it was listed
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

// neverSeen are the planned kinds of faults that were tried more than once and of which
// none was seen to happen. One that failed once may have met a fault of the other lane.
// Where faults were asked for, some fault has to have been seen, planned or not.
func neverSeen(h *history.History) []string {
	asked, err := nemesis.ParseKinds(h.Header.Nemesis)
	if err != nil {
		return []string{"the faults in the header are not known: " + err.Error()}
	}
	planned, seen := map[string]bool{}, map[string]bool{}
	for _, raw := range h.Header.Schedule {
		var e struct {
			Kind string `json:"kind"`
		}
		if err := json.Unmarshal(raw, &e); err != nil {
			return []string{"the schedule in the header can not be read: " + err.Error()}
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
		// A lane that ran late may not have come to its last events.
		if tried[kind] > 1 && !seen[kind] {
			out = append(out, fmt.Sprintf("fault %s was ordered %d times and never seen to happen", kind, tried[kind]))
		}
	}
	if len(asked)+len(planned) > 0 && !slices.ContainsFunc(h.Faults, func(f history.Fault) bool { return f.Seen }) {
		out = append(out, "no fault happened at all")
	}
	sort.Strings(out)
	return out
}

func wantVias(h history.Header) []string {
	if h.Workload == "list" || h.Workload == "set" {
		return nil // mostly lists, which go over gRPC
	}
	switch h.Settings["transport"] {
	case "mixed":
		return []string{"shm", "tcp", "grpc"}
	case verbs:
		return []string{"verbs", "tcp"}
	case "shm", "tcp":
		return []string{h.Settings["transport"]}
	}
	return nil
}

// writeReport writes what is to be kept beside the history: as much as can be, and the verdict
// last, which tells if something else is missing.
func writeReport(dir, prefix string, r *check.Report, line string) error {
	err := errors.Join(writeFile(filepath.Join(dir, prefix+"report.json"), func(w io.Writer) error {
		enc := json.NewEncoder(w)
		enc.SetIndent("", "  ")
		return enc.Encode(r)
	}), writeFile(filepath.Join(dir, prefix+"picture.html"), r.Visualize))
	if err != nil {
		line += "; not all could be written: " + strings.ReplaceAll(err.Error(), "\n", "; ")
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

// summarize prints what there is to know beside the verdict.
func summarize(w io.Writer, h *history.History, r *check.Report, took time.Duration) {
	counts := func(title string, m map[string]int) {
		var names []string
		for k := range m {
			names = append(names, k)
		}
		sort.Strings(names)
		fmt.Fprintf(w, "%s:", title)
		for i, k := range names {
			if i > 0 {
				fmt.Fprint(w, ",")
			}
			fmt.Fprintf(w, " %s %d", k, m[k])
		}
		fmt.Fprintln(w)
	}
	counts("operations", r.ByOutcome)
	counts("reads by level", r.ByConsistency)
	if h.End != nil {
		gets := map[string]int{}
		for via, n := range h.End.Gets {
			gets[via] = int(n)
		}
		counts("gets answered over", gets)
		other := map[string]int{}
		for what, n := range h.End.Counts {
			if n > 0 {
				other[what] = int(n)
			}
		}
		counts("clients", other)
	}
	seen, ordered := map[string]int{}, map[string]int{}
	for _, f := range h.Faults {
		ordered[f.Kind]++
		if f.Seen {
			seen[f.Kind]++
		}
	}
	counts("faults seen", seen)
	for kind, n := range ordered {
		if seen[kind] < n {
			fmt.Fprintf(w, "fault %s: %d of %d were not seen to happen\n", kind, n-seen[kind], n)
		}
	}
	fmt.Fprintf(w, "while nodes were stopped, their memory answered %d gets where they led\n", duringStops(h))
	fmt.Fprintf(w, "judged in %.1f s, the slowest key in %.3f s\n", took.Seconds(), r.Slowest.Seconds())
	for i, f := range r.Findings {
		if i == 10 {
			fmt.Fprintf(w, "... and %d findings more, in report.json\n", len(r.Findings)-i)
			break
		}
		fmt.Fprintln(w, f)
	}
}

// duringStops counts the gets that the memory of stopped processes answered.
func duringStops(h *history.History) uint64 {
	n := uint64(0)
	for _, f := range h.Faults {
		if f.Kind == "stop" && f.Seen {
			n += f.Gets["shm"] + f.Gets["verbs"]
		}
	}
	return n
}
