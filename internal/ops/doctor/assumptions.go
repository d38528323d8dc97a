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
	"github.com/kvd-io/kvd/rdma"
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
	// Passed means that every check and every device in use could have shown a violation, and none did.
	Passed Verdict = "passed"
	// Failed means that some check has shown a violation.
	Failed Verdict = "failed"
	// NotExercised means that no check has shown a violation, but that some check or device could not have.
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

// summarize judges each assumption. The hosts' reports say which devices the checks should have covered.
func summarize(checks []Check, hosts []Report) []Assumption {
	unread := untestedDevices(checks, hosts, func(c Check) []rdma.Rail { return c.Rails })
	uncrashed := untestedDevices(checks, hosts, func(c Check) []rdma.Rail { return c.CrashRails })
	fence := judge(FenceOrdersReads, checks, unread, func(c Check) rdmacheck.Tally { return c.Fenced })
	if fence.Verdict == Passed {
		inOrder := pathsWhere(checks, func(c Check) bool { return c.Unfenced.Violations == 0 })
		if inOrder != "" {
			fence.Verdict = NotExercised
			fence.Detail = "READs from " + inOrder + " stayed in order even without a fence."
		}
	}
	return []Assumption{
		fence,
		judge(WordsAreWhole, checks, unread, func(c Check) rdmacheck.Tally { return c.Words }),
		judge(CrashRevokesReading, checks, uncrashed, func(c Check) rdmacheck.Tally { return c.Crashes }),
	}
}

// untestedDevices describes the devices that the hosts use, but that have not both sent and served READs on
// the given rails. A device may be faulty in only one of these roles. For example, a host with two ports
// needs only one of them to read a host with one port.
func untestedDevices(checks []Check, hosts []Report, railsOf func(Check) []rdma.Rail) []string {
	type device struct{ host, name string }
	sent := map[device]bool{}
	served := map[device]bool{}
	for _, c := range checks {
		for _, rail := range railsOf(c) {
			sent[device{c.Reader, rail.Device}] = true
			served[device{c.Target, rail.RemoteDevice}] = true
		}
	}
	var untested []string
	for _, r := range hosts {
		for _, d := range r.RDMA.Devices {
			key := device{r.Host.Name, d.Name}
			description := d.Name + " of " + r.Host.Name
			tested := sent[key] && served[key]
			if d.Used && !tested && !slices.Contains(untested, description) { // a host may run several nodes
				untested = append(untested, description)
			}
		}
	}
	return untested
}

func judge(name string, checks []Check, untested []string, tallyOf func(Check) rdmacheck.Tally) Assumption {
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
	case len(untested) > 0:
		a.Verdict = NotExercised
		a.Detail = "The trials did not both send and serve READs through " + english.WordSeries(untested, "and") + "."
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
	for _, f := range r.Findings {
		p.line("%s: %s; %s", f.Level, f.Message, f.Remedy)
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
		if c.RailError != "" {
			p.line("Some rails from %s failed: %s", c.path(), strings.ReplaceAll(c.RailError, "\n", "; "))
		}
	}
	if unfenced.Violations > 0 {
		p.line("Without a fence, %s of %s trials were out of order, which is allowed.",
			humanize.Comma(unfenced.Violations), humanize.Comma(unfenced.Trials))
	}
	p.line("Passing is evidence, not proof: a rare violation can escape these trials.")
}

func (p printer) failover(f *bench.Failover) {
	if f.LeaderMoves == 0 {
		p.line("All %s gets over %s were correct while a node was killed. Moving leaders was not exercised, "+
			"because the cluster declined every move.", humanize.Comma(f.Gets), describeTransports(f.Traffic))
		return
	}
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
