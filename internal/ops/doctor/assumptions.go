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

// A hostDevice identifies an RDMA device of a site.
type hostDevice struct{ host, name string }

// testedDevices returns the devices that have both sent and served READs on the given rails. A device may be
// faulty in only one of these roles. For example, a host with two ports needs only one of them to read a host
// with one port.
func testedDevices(checks []Check, railsOf func(Check) []rdma.Rail) map[hostDevice]bool {
	sent := map[hostDevice]bool{}
	for _, c := range checks {
		for _, rail := range railsOf(c) {
			sent[hostDevice{c.Reader, rail.Device}] = true
		}
	}
	tested := map[hostDevice]bool{}
	for _, c := range checks {
		for _, rail := range railsOf(c) {
			server := hostDevice{c.Target, rail.RemoteDevice}
			tested[server] = sent[server]
		}
	}
	return tested
}

// untestedDevices describes the devices that the hosts use, but that the given rails have not tested.
func untestedDevices(checks []Check, hosts []Report, railsOf func(Check) []rdma.Rail) []string {
	tested := testedDevices(checks, railsOf)
	var untested []string
	for _, r := range hosts {
		for _, d := range r.RDMA.Devices {
			description := d.Name + " of " + r.Host.Name
			isListed := slices.Contains(untested, description) // a host may run several nodes
			if d.Used && !tested[hostDevice{r.Host.Name, d.Name}] && !isListed {
				untested = append(untested, description)
			}
		}
	}
	return untested
}

// An UntestedCard is a card that some hosts have, but that the trials have left out for the same reason.
type UntestedCard struct {
	// Name is the name of the RDMA device, or the PCI address of an adapter that has none.
	Name   string   `json:"name"`
	Hosts  []string `json:"hosts"`
	Reason string   `json:"reason"`
}

// untestedCards lists every card that the trials have left out, whether or not kvd would use it now. For
// example, kvd starts to use a card as soon as its link comes up.
func untestedCards(checks []Check, hosts []Report) []UntestedCard {
	tested := testedDevices(checks, func(c Check) []rdma.Rail { return c.Rails })
	var cards []UntestedCard
	for _, r := range hosts {
		reasons := reasonsIfUntested(r)
		for _, name := range slices.Sorted(maps.Keys(reasons)) {
			if tested[hostDevice{r.Host.Name, name}] {
				continue
			}
			reason := reasons[name]
			i := slices.IndexFunc(cards, func(c UntestedCard) bool { return c.Name == name && c.Reason == reason })
			if i < 0 {
				cards = append(cards, UntestedCard{Name: name, Hosts: []string{r.Host.Name}, Reason: reason})
			} else if !slices.Contains(cards[i].Hosts, r.Host.Name) {
				cards[i].Hosts = append(cards[i].Hosts, r.Host.Name)
			}
		}
	}
	return cards
}

// reasonsIfUntested maps each card of a host to the reason that applies if the trials have left it out. The
// PCI bus may show cards that the kernel has no device for, and the kernel may have devices that libibverbs lacks.
func reasonsIfUntested(r Report) map[string]string {
	reasons := map[string]string{}
	for _, a := range r.Host.Adapters {
		if a.Device == "" {
			reasons[a.Address] = "this PCI adapter has no RDMA device"
		}
	}
	for _, name := range r.Host.Devices {
		reasons[name] = "kvd cannot open it; see kvctl doctor --local"
	}
	for _, d := range r.RDMA.Devices {
		if d.Used {
			reasons[d.Name] = "it has not both sent and served READs"
		} else {
			reasons[d.Name] = whyUnused(d)
		}
	}
	return reasons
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
	for _, message := range r.Errors {
		p.line("problem: %s", message)
	}
	hasTrials := slices.ContainsFunc(r.Assumptions, func(a Assumption) bool { return a.Trials > 0 })
	if len(r.Errors) > 0 && !hasTrials && len(r.Hosts) == 0 {
		p.line("No card was tested.")
		return
	}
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
		// A host's report covers only its measurements, so "no problems" would mislead if anything else has failed.
		if r.Healthy() || !host.Healthy {
			p.line("%s: %s", host.Host.Name, host.Summary())
		}
	}
	for _, f := range r.Findings {
		p.line("%s: %s; %s", f.Level, f.Message, f.Remedy)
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
	for _, card := range r.Untested {
		p.line("Not tested: %s of %s: %s", card.Name, strings.Join(card.Hosts, ", "), card.Reason)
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
	if r.Healthy() && slices.ContainsFunc(r.Assumptions, func(a Assumption) bool { return a.Verdict == Passed }) {
		p.line("Passing is evidence, not proof: a rare violation can escape these trials.")
	}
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
