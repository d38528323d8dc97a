package status

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/internal/ops/health"
)

// A Finding is one message at the top of the status page. It says whether clients are getting their
// data and, if not, why.
type Finding struct {
	Level   health.Verdict `json:"level"`
	Code    string         `json:"code"`
	Title   string         `json:"title"`
	Details []string       `json:"details"`
}

// CodeCluster is the code of the finding whose details are the reasons for the cluster's health.
const CodeCluster = "cluster"

func newFinding(level health.Verdict, code, title string, details ...string) Finding {
	return Finding{level, code, title, details}
}

// The ages, in seconds, from which a job's read and a node's origin request count as blocked.
const (
	blockedRead   = 3
	blockedOrigin = 3
)

// A job's wait is attributed to a slow source of data, such as the origin or the disk tier, if that
// serves more than this share of a namespace's read bytes. An origin is so much slower than memory
// that even a small share dominates.
const (
	originShare = 0.05
	slowShare   = 0.5
)

// lookupShare is the time per second in lookups from which a client is advised to read a revision.
const lookupShare = 0.5

// A namespace that evicts is too small if at least evictedShare of its gets miss a key that it has evicted. Its
// quota is the cause if it holds at least fullShare of the quota. Otherwise the nodes have less room than that.
const (
	evictedShare = 0.05
	fullShare    = 0.9
)

// maxReasons limits the health problems shown, so that a large outage does not push the other
// findings off the screen.
const maxReasons = 4

var displayOrder = []health.Verdict{health.Unavailable, health.Degraded, health.Healthy, health.Info}

// diagnose returns at least one finding, the most urgent first. Among equally urgent ones, the cluster's
// comes before those about jobs. An idle namespace has none.
func diagnose(v *View) []Finding {
	var writes, jobs, traffic, fallbacks []Finding
	clients := 0
	for _, ns := range v.Namespaces {
		clients += ns.Clients
		writes = append(writes, diagnoseWrites(ns)...)
		jobs = append(jobs, suggestRevision(ns, v.Clients)...)
		jobs = append(jobs, diagnoseEvictions(ns)...)
		if found := diagnoseReads(ns); len(found) > 0 {
			jobs = append(jobs, found...)
		} else {
			traffic = append(traffic, describeReads(ns)...)
		}
		traffic = append(traffic, describeWrites(ns)...)
		if ns.Fallbacks > 0 && ns.isActive() {
			fallbacks = append(fallbacks, diagnoseFallbacks(ns, v.Clients))
		}
	}
	if len(jobs)+len(traffic) == 0 {
		traffic = []Finding{describeIdle(clients)}
	}
	found := slices.Concat(jobs, traffic, fallbacks)
	// While the cluster is or may be unavailable, keep only the problems. The other findings are based
	// on recent read rates, and the training job may have stalled since those were measured. Likewise,
	// a node that has not reported its load may be the one that knows of a waiting rank.
	if v.Health.Verdict == health.Unavailable || len(v.unknownHealth)+len(v.unknownLoad) > 0 {
		found = slices.DeleteFunc(found, func(f Finding) bool { return f.Level == health.Healthy || f.Level == health.Info })
	}
	if len(v.unknownLoad) > 0 {
		found = append(found, describeUnknownLoad(v.unknownLoad...))
	}
	all := slices.Concat(diagnoseCluster(v.Health, v.allReasons), found)
	slices.SortStableFunc(all, func(a, b Finding) int {
		return cmp.Compare(slices.Index(displayOrder, a.Level), slices.Index(displayOrder, b.Level))
	})
	// Checkpoints that are at risk yield only to an outage of the cluster itself, or a suspected one.
	if v.Health.Verdict == health.Unavailable {
		return slices.Insert(all, 1, writes...)
	}
	return slices.Concat(describeUnknownHealth(v.unknownHealth), writes, all)
}

// describeUnknownHealth has a finding if there are reasons to suspect an outage.
func describeUnknownHealth(reasons []string) []Finding {
	if len(reasons) == 0 {
		return nil
	}
	return []Finding{newFinding(health.Degraded, "health_unknown",
		"Cannot tell whether all keys can be read and written", reasons...)}
}

func describeUnknownLoad(reasons ...string) Finding {
	return newFinding(health.Info, "unknown", "Cannot tell who is reading", reasons...)
}

// subject names the namespace at the start of a sentence.
func (ns *namespaceView) subject() string {
	if objecturl.Is(ns.Name) {
		return ns.Name
	}
	return "Namespace " + ns.Name
}

// describeOrigin names the origin in a sentence that has already named the namespace.
func (ns *namespaceView) describeOrigin() string {
	if ns.Name == ns.Origin {
		return "its origin"
	}
	return "origin " + ns.Origin
}

// diagnoseWrites says what keeps a namespace's writes from its origin, with the reasons of its health.
func diagnoseWrites(ns *namespaceView) []Finding {
	reasons := health.CheckBacklog(ns.backlog)
	if len(reasons) == 0 || reasons[0].Level != health.Degraded {
		return nil
	}
	f := newFinding(health.Degraded, string(reasons[0].Code), "")
	switch reasons[0].Code {
	case health.WritersWaiting:
		f.Title = "Writers of " + objecturl.Describe(ns.Name) + " are waiting, because " + health.WaitCause(ns.backlog)
	case health.PossibleLoss:
		f.Title = ns.subject() + " may have lost writes"
	case health.ValueLost:
		f.Title = ns.subject() + " has lost writes"
	case health.LackingCopies:
		f.Title = "Writes to " + objecturl.Describe(ns.Name) + " have too few copies"
	case health.UploadOverdue:
		f.Title = "Uploads to " + ns.Origin + " are far behind"
	default:
		f.Title = "Uploads to " + ns.Origin + " are blocked"
	}
	for _, r := range reasons {
		f.Details = append(f.Details, r.Text)
	}
	return []Finding{f}
}

// diagnoseCluster describes the health r, whose reasons may be hidden from the user. The title depends on all reasons.
func diagnoseCluster(r health.Report, reasons []health.Reason) []Finding {
	f := newFinding(r.Verdict, CodeCluster, "Some keys cannot be read or written")
	switch r.Verdict {
	case "": // the caller may not check the cluster's health
		return nil
	case health.Healthy:
		if len(r.Reasons) == 0 {
			return nil
		}
		f.Level, f.Title = health.Info, "The cluster is healthy"
	case health.Degraded:
		f.Title = "All keys are available, but the cluster needs attention"
		isMissingValues := func(reason health.Reason) bool { return reason.Code == health.ComputedValuesMissing }
		if slices.ContainsFunc(reasons, isMissingValues) {
			f.Title = "The cluster needs attention, and some computed values will be computed again"
		}
	}
	for _, reason := range r.Reasons[:min(len(r.Reasons), maxReasons)] {
		f.Details = append(f.Details, reason.Text)
	}
	if more := len(r.Reasons) - maxReasons; more > 0 {
		f.Details = append(f.Details, fmt.Sprintf("Run kvctl cluster health to see %d more.", more))
	}
	if len(f.Details) == 0 {
		f.Details = []string{"Sign in with an operator token to see the reasons."}
	}
	return []Finding{f}
}

// diagnoseReads returns the problem of a namespace's origin or, if it has none, a finding for each job.
func diagnoseReads(ns *namespaceView) (found []Finding) {
	name := ns.subject()
	switch {
	case ns.OriginErrors > 0:
		return []Finding{newFinding(health.Unavailable, "origin_failing",
			name+" is getting errors from "+ns.describeOrigin(),
			"Objects that are not cached may be unreadable. Run kvctl get on one to see the origin's error.")}
	case ns.originBlocked >= blockedOrigin && ns.Rates[flowOrigin] == 0:
		// A request's age includes its wait behind others, so an origin that delivers is only slow.
		return []Finding{newFinding(health.Degraded, "origin_blocked", name+" is blocked on "+ns.describeOrigin(),
			fmt.Sprintf("A request has had no answer for %.0f s. Check the origin and the nodes' route to it.",
				ns.originBlocked))}
	}
	for _, job := range ns.jobs {
		found = append(found, diagnoseJob(ns, job))
	}
	return found
}

// diagnoseEvictions has a finding if a namespace evicts values that are requested again. Misses alone prove
// nothing, because every new key misses, and neither do evictions of values that nobody needs any longer.
func diagnoseEvictions(ns *namespaceView) []Finding {
	gets := ns.getRate()
	// The two counts reach the nodes at different times, so the part can exceed the whole.
	evictedMisses := min(ns.evictedMisses, ns.Misses)
	if ns.Evictions == 0 || gets == 0 || evictedMisses < evictedShare*gets {
		return nil
	}
	name := objecturl.Describe(ns.Name)
	evidence := fmt.Sprintf("%.0f%% of its gets hit, and at least %.0f%% ask for a key that it has evicted.",
		100*ns.Hits/gets, 100*evictedMisses/gets)
	quota := humanize.IBytes(ns.StorageQuota)
	if ns.Stored < fullShare*float64(ns.StorageQuota) {
		return []Finding{newFinding(health.Degraded, "cache_too_small", "The nodes have too little room for "+name,
			evidence, fmt.Sprintf("It holds only %s of its quota of %s. Add cache nodes or drives.",
				humanize.IBytes(uint64(ns.Stored)), quota))}
	}
	return []Finding{newFinding(health.Degraded, "quota_too_small", "The storage quota of "+name+" is too small",
		evidence, fmt.Sprintf("To keep more than %s, run kvctl namespace set %s --storage-quota SIZE.",
			quota, shellword.Quote(ns.Name)))}
}

// suggestRevision has a finding if a live reader of the namespace mostly waits for lookups. A revision
// helps neither a writer nor a first epoch, whose lookups also fetch the data.
func suggestRevision(ns *namespaceView, clients []*clientView) []Finding {
	total := ns.readRate()
	if ns.Rates[flowWritten] > total || ns.Rates[flowOrigin] > originShare*total {
		return nil
	}
	i := slices.IndexFunc(clients, func(c *clientView) bool { return c.Namespace == ns.Name && c.lookups >= lookupShare })
	if i < 0 {
		return nil
	}
	title := clients[i].Name + " spends its time asking " + ns.Origin + " whether files have changed"
	wait := fmt.Sprintf("Together, its requests wait for %.1f s in each second.", clients[i].lookups)
	return []Finding{newFinding(health.Info, "lookup_bound", title, wait,
		"At a revision, a cached read asks the origin nothing. Mount with --snapshot, or use Client.at or revision=.")}
}

// diagnoseJob says whether a job waits for data. Only its training loop can show that. The times of the
// loader's workers and the sources of the bytes merely explain why.
func diagnoseJob(ns *namespaceView, job *jobView) Finding {
	slowest := job.ranks[0]
	if strings.HasPrefix(slowest.Job, "mount ") {
		return diagnoseMount(ns, slowest)
	}
	name := "Job " + slowest.Job
	loop := fmt.Sprintf("The training loop of rank %d waits for batches %.0f%% of the time.",
		slowest.Rank, 100*slowest.LoopWait)
	workers := fmt.Sprintf("The loader of rank %d spends %.0f%% of its time waiting for kvd and %.0f%% in the transform.",
		slowest.Rank, 100*slowest.Wait, 100*slowest.Transform)
	rate := humanize.Comma(int64(math.Ceil(job.samples))) + " samples/s"
	cause := findBottleneck(ns)
	switch slowest.state() {
	case rankFed:
		if job.samples == 0 {
			// The loop may be stuck in a step, or may only be evaluating or saving a checkpoint.
			return newFinding(health.Info, "no_samples", name+" has loaded no samples recently", loop,
				"The loop is busy with something else, or is waiting for something other than its loader.")
		}
		return newFinding(health.Healthy, "fed", name+" is being fed at "+rate, loop, workers)
	case rankUnmeasured:
		return newFinding(health.Info, "unmeasured", name+" is reading "+rate, workers, loopUnknown,
			"It sees a loop that iterates, in the main thread, over a kvd.torch.DataLoader.")
	case rankBlocked:
		blocked := fmt.Sprintf("Rank %d has been waiting for one batch of %s for at least %.0f s.",
			slowest.Rank, objecturl.Describe(ns.Name), slowest.Blocked)
		return newFinding(health.Degraded, "blocked", name+" is blocked on "+cause.name, blocked, cause.advice())
	}
	switch {
	case slowest.Wait+slowest.Transform < max(slowest.LoopWait/2, waitingShare):
		return newFinding(health.Degraded, "loader_bound", name+" is waiting for its data loader", loop, workers,
			"That does not explain the wait. Look at the collate function, at wrappers around the dataset, at how "+
				"long workers take to start, and for single batches that are slow.")
	case slowest.Transform > slowest.Wait:
		return newFinding(health.Degraded, "transform_bound", name+" is limited by its own transform", loop, workers,
			"Add loader workers or CPUs, or make the transform cheaper.")
	}
	return newFinding(health.Degraded, cause.code, name+" is waiting for "+cause.name, loop, workers, cause.advice())
}

const loopUnknown = "kvd cannot see the training loop, so it does not know whether the job waits for data."

// diagnoseMount gives the mount's share of its readers' time. A mount cannot see what they do otherwise.
func diagnoseMount(ns *namespaceView, r *rankView) Finding {
	cause := findBottleneck(ns)
	if r.state() == rankBlocked {
		return newFinding(health.Degraded, "blocked", "The job on "+r.Job+" is blocked on "+cause.name,
			fmt.Sprintf("A call has been waiting for at least %.0f s.", r.Blocked), cause.advice())
	}
	title := fmt.Sprintf("The readers of %s spend about %.0f%% of their time waiting for it", r.Job, 100*r.Wait)
	f := newFinding(health.Info, "unmeasured", title, loopUnknown)
	if r.Wait >= waitingShare && ns.readRate() >= ns.Rates[flowWritten] {
		f.Details = append(f.Details, cause.advice())
	}
	return f
}

func describeWrites(ns *namespaceView) []Finding {
	rate := ns.Rates[flowWritten]
	if rate == 0 {
		return nil
	}
	return []Finding{newFinding(health.Info, "writing", ns.subject()+" is being written at "+formatRate(rate))}
}

// describeReads describes a namespace whose clients do not report how long they wait, unless it is
// idle. It suggests no remedy, because nothing shows that they need one.
func describeReads(ns *namespaceView) []Finding {
	name := ns.subject()
	total := ns.readRate()
	switch {
	case ns.getRate() > 0:
		gets := humanize.Comma(int64(math.Ceil(ns.getRate())))
		return []Finding{newFinding(health.Info, "hit_rate",
			fmt.Sprintf("%s has a hit rate of %.0f%%", name, 100*ns.Hits/ns.getRate()),
			fmt.Sprintf("It serves %s gets/s and %s.", gets, formatRate(total)))}
	case total > 0 && ns.Evict: // Its clients have yet to report their gets.
		return []Finding{newFinding(health.Info, "reading", name+" is being read at "+formatRate(total))}
	case total > 0:
		return []Finding{newFinding(health.Info, "reading", name+" is being read at "+formatRate(total),
			findBottleneck(ns).evidence,
			"Its clients do not report how long they wait. Mounts and the datasets of kvd.torch do.")}
	case ns.Clients > 0 && ns.WarmDone < ns.WarmTotal:
		return []Finding{newFinding(health.Info, "warming", name+" is warming up")}
	}
	return nil
}

func describeIdle(clients int) Finding {
	detail := "No clients are connected. If a job is running, check its endpoints."
	if clients > 0 {
		detail = english.Plural(clients, "client is", "clients are") + " connected, but no reads have completed recently."
	}
	return newFinding(health.Info, "idle", "No job is reading", detail)
}

// A bottleneck is what a job that waits for its reads is waiting for.
type bottleneck struct {
	code, name, evidence, remedy string
}

func (b bottleneck) advice() string { return b.evidence + " " + b.remedy }

// findBottleneck returns the slowest source that serves a significant share of a namespace's reads.
func findBottleneck(ns *namespaceView) bottleneck {
	total := ns.readRate()
	share := func(rate float64) string {
		if gets := ns.getRate(); gets > 0 {
			return fmt.Sprintf("%.0f%% of the gets hit, and %.0f%% of their bytes", 100*ns.Hits/gets, 100*rate/total)
		}
		return fmt.Sprintf("%.0f%% of the bytes", 100*rate/total)
	}
	const noReads = "No reads have completed recently."
	switch {
	case total == 0 && ns.originBlocked > 0:
		return bottleneck{"origin_bound", ns.describeOrigin(), noReads, "Check the origin."}
	case total == 0:
		return bottleneck{"kvd_bound", "kvd", noReads, "Run kvctl doctor on the job's host."}
	case ns.Rates[flowOrigin] > originShare*total:
		return bottleneck{"origin_bound", ns.describeOrigin(),
			share(ns.Rates[flowOrigin]) + " come from origin " + ns.Origin + ".",
			"This is normal in the first epoch, and warming the cache avoids it. " +
				"If it persists, the dataset does not fit in the cache: add disk space or nodes."}
	case ns.Rates[flowDisk] > slowShare*total:
		return bottleneck{"disk_bound", "the nodes' disks",
			share(ns.Rates[flowDisk]) + " come from the nodes' disks.",
			"If the job reads them repeatedly, raise --memory or add nodes."}
	case ns.Rates[flowPeer] > slowShare*total:
		return bottleneck{"peer_bound", "transfers between nodes",
			share(ns.Rates[flowPeer]) + " pass from one node to another first.",
			"This is normal when a host first reads a large file. If it persists, run kvctl doctor on the job's host."}
	case ns.Rates[flowRPC] > slowShare*total:
		return bottleneck{"rpc_bound", "reads over gRPC",
			share(ns.Rates[flowRPC]) + " come from memory over gRPC, the slowest transport.",
			"Run kvctl get -v on the job's host to see why."}
	}
	fromMemory := ns.Rates[flowOneSided] + ns.Rates[flowTCP] + ns.Rates[flowRPC]
	return bottleneck{"kvd_bound", "kvd",
		share(fromMemory) + " come from memory.", "To read faster, use more workers or larger batches."}
}

// formatRate rounds up, so that a namespace with any traffic is never shown at 0 B/s.
func formatRate(bytesPerSecond float64) string {
	return humanize.IBytes(uint64(math.Ceil(bytesPerSecond))) + "/s"
}

func diagnoseFallbacks(ns *namespaceView, clients []*clientView) Finding {
	f := newFinding(health.Degraded, "fallback", fmt.Sprintf("%d of %s in %s fell back to a slower transport",
		ns.Fallbacks, english.Plural(ns.Clients, "client", ""), objecturl.Describe(ns.Name)))
	for _, c := range clients {
		if c.Namespace == ns.Name && c.Fallback != "" {
			f.Details = []string{fmt.Sprintf("%s reports %q. Run kvctl doctor on its host.", c.Name, c.Fallback)}
			break
		}
	}
	return f
}
