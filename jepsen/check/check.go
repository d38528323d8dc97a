package check

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/jepsen/history"
)

// Verdict is the overall result of checking a history.
type Verdict string

// Every verdict other than Pass is a failure.
const (
	Pass      Verdict = "PASS"
	Violation Verdict = "VIOLATION"
	Undecided Verdict = "UNKNOWN" // the checker timed out on a key
	Broken    Verdict = "BROKEN"  // invalid run: no progress, a crash or insufficient coverage
)

// Report is the result of Analyze.
type Report struct {
	Verdict       Verdict        `json:"verdict"`
	Findings      []Finding      `json:"findings,omitempty"`
	Undecided     []string       `json:"undecided,omitempty"` // keys whose check timed out
	Problems      []string       `json:"problems,omitempty"`  // reasons why the run is invalid
	Operations    int            `json:"operations"`          // number of operations checked
	ByOutcome     map[string]int `json:"byOutcome"`           // keyed by kind and outcome, e.g. "get ok"
	ByConsistency map[string]int `json:"byConsistency"`       // number of completed reads per consistency level
	Keys          int            `json:"keys"`
	Slowest       time.Duration  `json:"slowestKey"` // longest time spent checking one key
	timeline      []porcupine.Operation
	info          porcupine.LinearizationInfo
	model         porcupine.Model
	faults        []history.Fault
	started       int64
}

// Options configures Analyze.
type Options struct {
	// Timeout limits the linearizability check of each key. The default is 30 seconds.
	Timeout time.Duration
	// Coverage, if set, lists what the run failed to exercise. Any entry makes the run invalid.
	Coverage func(*Report) []string
}

// result is the outcome of the linearizability check of one key.
type result struct {
	k     *key
	ops   []porcupine.Operation
	res   porcupine.CheckResult
	spent time.Duration
}

// Analyze runs all checkers on h. It does not modify h.
func Analyze(h *history.History, opt Options) *Report {
	if opt.Timeout <= 0 {
		opt.Timeout = 30 * time.Second
	}
	x := groupByKey(h)
	x.locks()
	x.checkBatches(h.Ops)
	x.checkComposed(h.Ops)
	otherKeys := x.checkCache(h.Ops) + x.checkWriteBack(h.Ops) + x.checkCoordination(h.Ops)
	r := &Report{
		ByOutcome:     map[string]int{},
		ByConsistency: map[string]int{},
		Keys:          len(x.names) + otherKeys,
		faults:        h.Faults,
	}
	for i, op := range h.Ops {
		if i == 0 || op.Call < r.started {
			r.started = op.Call
		}
		r.ByOutcome[string(op.Kind)+" "+string(op.Outcome)]++
		if op.Outcome == history.Fail {
			continue
		}
		r.Operations++
		if !op.Kind.Writes() && !op.Kind.Cached() && op.Kind != history.Lock {
			r.ByConsistency[cmp.Or(op.Consistency, "linearizable")]++
		}
	}
	results := x.linearizable(h.Faults, opt.Timeout)
	for _, res := range results {
		r.Slowest = max(r.Slowest, res.spent)
		switch res.res {
		case porcupine.Illegal:
			x.findings = append(x.findings, Finding{Kind: KindLinearizable, Key: res.k.name,
				Text: fmt.Sprintf("the %d operations on this key are not linearizable", len(res.ops))})
		case porcupine.Unknown:
			r.Undecided = append(r.Undecided, res.k.name)
		}
	}
	r.Findings = x.findings
	for _, f := range h.Faults {
		if f.WrongHealth != "" {
			r.Findings = append(r.Findings, Finding{Kind: KindHealth, Key: f.Kind, Text: f.WrongHealth})
		}
	}
	if h.End == nil {
		r.Problems = append(r.Problems, "the history has no end record: the run was aborted")
	} else {
		r.Problems = append(r.Problems, h.End.Crashes...)
		if h.End.Progress != "" {
			r.Problems = append(r.Problems, "no progress after all faults were removed: "+h.End.Progress)
		}
		if h.End.Leaked > 0 {
			text := fmt.Sprintf("%d records remain after all keys were deleted", h.End.Leaked)
			r.Findings = append(r.Findings, Finding{Kind: KindLeak, Text: text})
		}
		if h.End.Stopped {
			r.Problems = append(r.Problems, "stopped by the user")
		}
	}
	if opt.Coverage != nil {
		r.Problems = append(r.Problems, opt.Coverage(r)...)
	}
	switch {
	case len(r.Findings) > 0:
		r.Verdict = Violation
	case len(r.Problems) > 0:
		r.Verdict = Broken
	case len(r.Undecided) > 0:
		r.Verdict = Undecided
	default:
		r.Verdict = Pass
	}
	r.chooseKey(x, results, min(opt.Timeout, 5*time.Second))
	return r
}

// linearizable checks all keys in parallel.
func (x *keyedHistory) linearizable(faults []history.Fault, timeout time.Duration) []result {
	results := make([]result, len(x.names))
	var checks errgroup.Group
	checks.SetLimit(runtime.GOMAXPROCS(0))
	for i, name := range x.names {
		check := func() error {
			k := x.keys[name]
			began := time.Now()
			r := result{k: k, ops: operations(k.strong, k.valueOf)}
			allowEvictions(r.ops, faults)
			r.res = porcupine.CheckOperationsTimeout(model, reduce(r.ops), timeout)
			r.spent = time.Since(began)
			results[i] = r
			return nil
		}
		checks.Go(func() error { return syncutil.Catch(check) })
	}
	if p, ok := errors.AsType[*syncutil.PanicError](checks.Wait()); ok {
		panic(fmt.Sprintf("check: %v\n%s", p.Value, p.Stack)) // bug: propagate the panic to the caller
	}
	return results
}

// chooseKey selects the key to visualize. It prefers a key with a violation, then one whose check
// timed out, then the one with the most operations. If the violation did not come from Porcupine,
// all operations are drawn under a model that accepts any order.
func (r *Report) chooseKey(x *keyedHistory, results []result, timeout time.Duration) {
	if len(results) == 0 {
		return
	}
	want := ""
	for _, f := range r.Findings {
		if want == "" || f.Kind == KindLinearizable {
			want = f.Key
		}
		if f.Kind == KindLinearizable {
			break
		}
	}
	if want == "" && len(r.Undecided) > 0 {
		want = r.Undecided[0]
	}
	best := slices.MaxFunc(results, func(a, b result) int { return cmp.Compare(len(a.ops), len(b.ops)) })
	for _, res := range results {
		if res.k.name == want {
			best = res
		}
	}
	r.model, r.timeline = model, best.ops
	if want != "" && best.res == porcupine.Ok {
		r.model.Step = func(st, _, _ any) (bool, any) { return true, st }
		r.timeline = operations(slices.Concat(best.k.strong, best.k.weak), best.k.valueOf)
	}
	_, r.info = porcupine.CheckOperationsVerbose(r.model, r.timeline, timeout)
}

// Visualize writes an HTML timeline of the key selected by chooseKey, annotated with the faults.
func (r *Report) Visualize(w io.Writer) error {
	if len(r.timeline) == 0 {
		_, err := io.WriteString(w, "<p>The history has no operations.</p>\n")
		return err
	}
	var notes []porcupine.Annotation
	for _, f := range r.faults {
		notes = append(notes, porcupine.Annotation{
			Tag: "faults", Start: f.Start, End: max(f.Start, f.End),
			Description: fmt.Sprintf("%s %v", f.Kind, f.Nodes), Details: f.Detail, BackgroundColor: "#f4b6b6",
		})
	}
	r.info.AddAnnotations(notes)
	return porcupine.Visualize(r.model, r.info, w)
}

// Line returns a one-line summary of the report.
func (r *Report) Line(h *history.History) string {
	seen := 0
	kinds := map[string]bool{}
	missed := map[string]bool{}
	for _, f := range h.Faults {
		if f.Seen {
			seen++
			kinds[f.Kind] = true
		} else {
			missed[f.Kind] = true
		}
	}
	nemesis := h.Header.Nemesis
	if len(h.Header.Skipped) > 0 {
		nemesis += " (without " + strings.Join(h.Header.Skipped, ", ") + ": unsupported here)"
	}
	line := fmt.Sprintf("%s workload %s, nemesis %s, seed %d: %d operations on %d keys, %d faults of %d kinds",
		r.Verdict, h.Header.Workload, nemesis, h.Header.Seed, r.Operations, r.Keys, seen, len(kinds))
	var never []string
	for kind := range missed {
		if !kinds[kind] {
			never = append(never, kind)
		}
	}
	if len(never) > 0 {
		slices.Sort(never)
		line += " (faults with no observable effect: " + strings.Join(never, ", ") + ")"
	}
	var why []string
	switch r.Verdict {
	case Violation:
		why = append(why, fmt.Sprintf("%d findings; the first is: %v", len(r.Findings), r.Findings[0]))
	case Undecided:
		why = append(why, fmt.Sprintf("the check timed out on %d keys", len(r.Undecided)))
	case Broken:
		why = r.Problems
	}
	if len(why) > 0 {
		line += "; " + strings.ReplaceAll(strings.Join(why, "; "), "\n", " ")
	}
	return line
}
