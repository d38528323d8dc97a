package web

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/kvd-io/kvd/internal/app/health"
)

// A finding is one message at the top of the status page. It says whether clients are getting their
// data and, if not, why.
type finding struct {
	Level   health.Verdict `json:"level"`
	Code    string         `json:"code"`
	Title   string         `json:"title"`
	Details []string       `json:"details"`
}

func newFinding(level health.Verdict, code, title string, details ...string) finding {
	return finding{level, code, title, details}
}

// A slow source of data, such as the origin or the disk tier, is reported as the bottleneck if it
// serves more than this share of a namespace's read bytes. An origin is so much slower than memory
// that even a small share dominates.
const (
	originShare = 0.05
	slowShare   = 0.5
)

// maxReasons limits the health problems shown, so that a large outage does not push the other
// findings off the screen.
const maxReasons = 4

var displayOrder = []health.Verdict{health.Unavailable, health.Degraded, health.Healthy, health.Info}

// diagnose returns at least one finding, the most urgent first.
func diagnose(v *view) []finding {
	all := diagnoseCluster(v.Health)
	for _, ns := range v.Namespaces {
		if ns.Clients > 0 || ns.readRate() > 0 || ns.OriginErrors > 0 {
			all = append(all, diagnoseReads(ns))
		}
		if ns.Fallbacks > 0 {
			all = append(all, diagnoseFallbacks(ns, v.Clients))
		}
	}
	// While the cluster is unavailable, drop findings that report healthy traffic. They are based
	// on recent read rates, and the training job may have stalled since those were measured.
	if v.Health.Verdict == health.Unavailable {
		all = slices.DeleteFunc(all, func(f finding) bool { return f.Level == health.Healthy })
	}
	if len(all) == 0 {
		return []finding{newFinding(health.Info, "no_clients", "No job is reading",
			"The cluster is healthy and no clients are connected. If a job is running, check its endpoints.")}
	}
	slices.SortStableFunc(all, func(a, b finding) int {
		return cmp.Compare(slices.Index(displayOrder, a.Level), slices.Index(displayOrder, b.Level))
	})
	return all
}

func diagnoseCluster(r health.Report) []finding {
	f := newFinding(r.Verdict, "cluster", "Some keys cannot be read or written")
	switch r.Verdict {
	case health.Healthy:
		if len(r.Reasons) == 0 {
			return nil
		}
		f.Level, f.Title = health.Info, "The cluster is healthy"
	case health.Degraded:
		f.Title = "All keys are available, but the cluster needs attention"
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
	return []finding{f}
}

// diagnoseReads describes a namespace's traffic by the slowest source that serves a significant
// share of its reads.
func diagnoseReads(ns *namespaceView) finding {
	name := "Namespace " + ns.Name
	total := ns.readRate()
	rate := formatRate(total)
	share := func(f flow) string { return fmt.Sprintf("%.0f%% of the bytes", 100*ns.Rates[f]/total) }
	switch {
	case ns.OriginErrors > 0:
		return newFinding(health.Unavailable, "origin_failing", name+" is getting errors from origin "+ns.Origin,
			"Objects that are not cached may be unreadable. Run kvctl get on one to see the origin's error.")
	case ns.Rates[flowWritten] > total:
		return newFinding(health.Healthy, "writing",
			name+" is being written at "+formatRate(ns.Rates[flowWritten]))
	case ns.WarmDone < ns.WarmTotal && total == 0:
		return newFinding(health.Info, "warming", name+" is warming up")
	case total == 0:
		return newFinding(health.Info, "idle", name+" is idle",
			english.Plural(ns.Clients, "client is", "clients are")+" connected, but no reads have completed recently.")
	case ns.Rates[flowOrigin] > originShare*total:
		return newFinding(health.Degraded, "origin_bound", name+" is waiting for its origin, at "+rate,
			share(flowOrigin)+" come from origin "+ns.Origin+". This is normal in the first epoch, and warming "+
				"the cache avoids it. If it persists, the dataset does not fit in the cache: add disk space or nodes.")
	case ns.Rates[flowDisk] > slowShare*total:
		return newFinding(health.Healthy, "disk_bound", name+" is being fed from disk at "+rate,
			share(flowDisk)+" come from the disk tier. To read faster, raise --memory or add nodes.")
	case ns.Rates[flowRPC] > slowShare*total:
		return newFinding(health.Degraded, "rpc_bound", name+" is being fed over gRPC at "+rate,
			share(flowRPC)+" pass through the nodes' CPUs. Either the clients have no one-sided transport or "+
				"the values are not in memory; kvctl explain KEY shows which.")
	}
	return newFinding(health.Healthy, "fed", name+" is being fed at "+rate,
		share(flowOneSided)+" are one-sided reads from memory.")
}

// formatRate rounds up, so that a namespace with any traffic is never shown at 0 B/s.
func formatRate(bytesPerSecond float64) string {
	return humanize.IBytes(uint64(math.Ceil(bytesPerSecond))) + "/s"
}

func diagnoseFallbacks(ns *namespaceView, clients []*clientView) finding {
	f := newFinding(health.Degraded, "fallback", fmt.Sprintf("%d of %s in namespace %s fell back to a slower transport",
		ns.Fallbacks, english.Plural(ns.Clients, "client", ""), ns.Name))
	for _, c := range clients {
		if c.Namespace == ns.Name && c.Fallback != "" {
			f.Details = []string{fmt.Sprintf("%s reports %q. Run kvctl doctor on its host.", c.Name, c.Fallback)}
			break
		}
	}
	return f
}
