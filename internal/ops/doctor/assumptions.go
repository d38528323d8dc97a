package doctor

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/ops/bench"
	"github.com/kvd-io/kvd/internal/ops/rdmacheck"
)

// A Check holds what one host has observed while it read the memory of another.
type Check struct {
	Reader string `json:"reader"`
	Target string `json:"target"`
	rdmacheck.Results
}

func (c Check) path() string { return c.Reader + " to " + c.Target }

// A Verdict is the outcome of testing an assumption.
type Verdict string

const (
	// Passed means that every check could have shown a violation, and none did.
	Passed Verdict = "passed"
	// Failed means that some check has shown a violation.
	Failed Verdict = "failed"
	// NotExercised means that no check has shown a violation, but that some could not have.
	NotExercised Verdict = "not exercised"
)

// An Assumption sums up the checks of one of kvd's assumptions about RDMA devices.
type Assumption struct {
	Name string `json:"name"`
	rdmacheck.Tally
	Verdict Verdict `json:"verdict"`
	// Detail says where the assumption has failed, or why it was not exercised.
	Detail string `json:"detail,omitempty"`
}

// The names of the assumptions in docs/reference/assumptions.md.
const (
	FenceOrdersReads    = "A fence orders READs"
	WordsAreWhole       = "A short READ returns whole words"
	CrashRevokesReading = "A crashed node's memory is unreadable"
)

// summarize judges each assumption.
func summarize(checks []Check) []Assumption {
	fence := judge(FenceOrdersReads, checks, func(c Check) rdmacheck.Tally { return c.Fenced })
	if fence.Verdict == Passed {
		inOrder := pathsWhere(checks, func(c Check) bool { return c.Unfenced.Violations == 0 })
		if inOrder != "" {
			fence.Verdict = NotExercised
			fence.Detail = "READs from " + inOrder + " stayed in order even without a fence."
		}
	}
	return []Assumption{
		fence,
		judge(WordsAreWhole, checks, func(c Check) rdmacheck.Tally { return c.Words }),
		judge(CrashRevokesReading, checks, func(c Check) rdmacheck.Tally { return c.Crashes }),
	}
}

func judge(name string, checks []Check, tallyOf func(Check) rdmacheck.Tally) Assumption {
	a := Assumption{Name: name, Verdict: Passed}
	for _, c := range checks {
		a.Trials += tallyOf(c).Trials
		a.Violations += tallyOf(c).Violations
	}
	violated := pathsWhere(checks, func(c Check) bool { return tallyOf(c).Violations > 0 })
	untried := pathsWhere(checks, func(c Check) bool { return tallyOf(c).Trials == 0 })
	switch {
	case violated != "":
		a.Verdict = Failed
		a.Detail = "READs from " + violated + " violated it. Do not use kvd over RDMA on these hosts: start the " +
			"nodes with --transports shm,tcp."
	case a.Trials == 0:
		a.Verdict = NotExercised
	case untried != "":
		a.Verdict = NotExercised
		a.Detail = "There were no trials from " + untried + "."
	}
	return a
}

// pathsWhere describes the checks that match, such as "a to b and b to c". It returns "" if none does.
func pathsWhere(checks []Check, matches func(Check) bool) string {
	var paths []string
	for _, c := range checks {
		if matches(c) {
			paths = append(paths, c.path())
		}
	}
	if len(paths) > 1 && len(paths) == len(checks) {
		return "every host"
	}
	return english.WordSeries(paths, "and")
}

// Print writes each host's report, and then what concerns all hosts.
func (r *SiteReport) Print(w io.Writer) {
	p := newPrinter(w)
	for _, host := range r.Hosts {
		p.line("== %s", host.Host.Name)
		host.Print(w)
		p.line("")
	}
	p.line("== Summary")
	p.cards(r.Hosts)
	p.assumptions(r)
	p.line("")
	if r.Failover != nil {
		p.failover(r.Failover)
	} else if len(r.Errors) == 0 {
		p.line("Failover was not exercised, because it needs %d nodes. A host can run a second node on "+
			"another port, as in --hosts a,b,a:7460.", failoverNodes)
	}
	for _, host := range r.Hosts {
		p.line("%s: %s", host.Host.Name, host.Summary())
	}
	for _, message := range r.Errors {
		p.line("problem: %s", message)
	}
}

// cards prints each kind of device that the hosts use, since a site usually has many of one kind.
func (p printer) cards(hosts []Report) {
	hostsOf := map[string][]string{} // by the description of a card
	for _, r := range hosts {
		for _, d := range r.RDMA.Devices {
			card := r.Host.Cards[d.Name]
			description := fmt.Sprintf("model %s, firmware %s, driver %s, kernel %s",
				orUnknown(card.Model), orUnknown(d.Firmware), orUnknown(card.Driver), orUnknown(r.Host.Kernel))
			if d.Used && !slices.Contains(hostsOf[description], r.Host.Name) {
				hostsOf[description] = append(hostsOf[description], r.Host.Name)
			}
		}
	}
	for _, description := range slices.Sorted(maps.Keys(hostsOf)) {
		p.line("Card of %s: %s", strings.Join(hostsOf[description], ", "), description)
	}
}

func orUnknown(s string) string { return cmp.Or(s, "unknown") }

func (p printer) assumptions(r *SiteReport) {
	t := p.w.Table(
		terminal.Word("ASSUMPTION"), terminal.Number("TRIALS"), terminal.Number("VIOLATIONS"), terminal.Word("RESULT"))
	for _, a := range r.Assumptions {
		t.Append(a.Name, humanize.Comma(a.Trials), humanize.Comma(a.Violations), a.Verdict)
	}
	p.flush(t)
	p.line("")
	for _, a := range r.Assumptions {
		if a.Detail != "" {
			p.line("%s: %s. %s", a.Name, a.Verdict, a.Detail)
		}
	}
	var unfenced rdmacheck.Tally
	for _, c := range r.Checks {
		unfenced.Trials += c.Unfenced.Trials
		unfenced.Violations += c.Unfenced.Violations
		if c.Unsupported != "" {
			p.line("No RDMA from %s: %s", c.path(), c.Unsupported)
		}
	}
	if unfenced.Violations > 0 {
		p.line("Without a fence, %s of %s trials were out of order, which is allowed.",
			humanize.Comma(unfenced.Violations), humanize.Comma(unfenced.Trials))
	}
	p.line("Passing is evidence, not proof: a rare violation can escape these trials.")
}

func (p printer) failover(f *bench.Failover) {
	p.line("All %s gets over %s were correct while leaders moved %s and a node was killed.",
		humanize.Comma(f.Gets), describeTransports(f.Traffic), english.Plural(f.LeaderMoves, "time", ""))
}

// describeTransports is like describeTraffic, but also handles a client that chose its transports itself.
func describeTransports(t bench.Traffic) string {
	if t.Requested == transportVerbs {
		return describeTraffic(t)
	}
	return english.WordSeries(slices.Sorted(maps.Keys(t.Bytes)), "and")
}
