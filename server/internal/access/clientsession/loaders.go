package clientsession

import (
	"maps"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// Clients choose the labels of the loader metrics, so their number, size and lifetime are bounded.
const (
	maxLoaders      = 1024 // ranks per namespace; further ones are ignored
	maxJobNameBytes = 64
	loaderLifetime  = time.Minute // how long a rank's metrics outlive its last report
	// blockedLifetime is how long the metrics show a rank as blocked after its last report.
	blockedLifetime = 5 * time.Second
)

var (
	loaderSecondsDesc = prometheus.NewDesc("kvd_loader_seconds_total",
		"Time of a training job's data loader workers, by phase: wait (for kvd), transform or other. "+
			"Each rank reports to one node.",
		[]string{"namespace", "training_job", "rank", "phase"}, nil)
	loaderLoopDesc = prometheus.NewDesc("kvd_loader_loop_seconds_total",
		"Time of a training loop, by phase: wait (for its next batch) or other. Absent if kvd cannot see the loop.",
		[]string{"namespace", "training_job", "rank", "phase"}, nil)
	loaderSamplesDesc = prometheus.NewDesc("kvd_loader_samples_total",
		"Samples loaded by a training job.",
		[]string{"namespace", "training_job", "rank"}, nil)
	loaderBlockedDesc = prometheus.NewDesc("kvd_loader_blocked_seconds",
		"Age of the oldest read that a training job's data loader workers are waiting for.",
		[]string{"namespace", "training_job", "rank"}, nil)
)

type loaderID struct {
	job  string
	rank uint32
}

// loader holds what one rank of a training job has reported. Times are in seconds.
type loader struct {
	reported time.Time
	blocked  float64 // how long the rank had been waiting for data at its last report

	samples, wait, transform, other float64
	loopWait, loopOther             float64
}

// loaderTable exports the reports of data loaders as metrics. The zero value is an empty table.
type loaderTable struct {
	mu          sync.Mutex
	byNamespace map[string]map[loaderID]*loader
}

func (t *loaderTable) record(namespace string, reports []*kvdv1.LoaderUsage) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := time.Now()
	for _, r := range reports {
		name := r.GetJob()[:min(len(r.GetJob()), maxJobNameBytes)]
		l := t.findLocked(namespace, loaderID{strings.Clone(strings.ToValidUTF8(name, "")), r.GetRank()})
		if l == nil {
			continue
		}
		wait := seconds(r.GetWaitNs())
		transform := seconds(r.GetTransformNs())
		l.reported = now
		l.blocked = seconds(r.GetBlockedNs())
		l.samples += float64(r.GetSamples())
		l.wait += wait
		l.transform += transform
		l.other += max(0, seconds(r.GetElapsedNs())-wait-transform)
		loopWait := seconds(r.GetLoopWaitNs())
		l.loopWait += loopWait
		l.loopOther += max(0, seconds(r.GetLoopElapsedNs())-loopWait)
	}
}

func seconds(ns uint64) float64 { return float64(ns) / float64(time.Second) }

// findLocked returns a rank's entry, and creates it if necessary. It returns nil if the namespace
// has too many ranks.
func (t *loaderTable) findLocked(namespace string, id loaderID) *loader {
	loaders := t.byNamespace[namespace]
	if l := loaders[id]; l != nil || len(loaders) >= maxLoaders {
		return l
	}
	if t.byNamespace == nil {
		t.byNamespace = map[string]map[loaderID]*loader{}
	}
	if loaders == nil {
		loaders = map[loaderID]*loader{}
		t.byNamespace[namespace] = loaders
	}
	loaders[id] = &loader{}
	return loaders[id]
}

// Describe implements prometheus.Collector.
func (t *loaderTable) Describe(ch chan<- *prometheus.Desc) {
	ch <- loaderSecondsDesc
	ch <- loaderLoopDesc
	ch <- loaderSamplesDesc
	ch <- loaderBlockedDesc
}

// Collect implements prometheus.Collector. It also forgets the ranks that have stopped reporting.
func (t *loaderTable) Collect(ch chan<- prometheus.Metric) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for namespace, loaders := range t.byNamespace {
		maps.DeleteFunc(loaders, func(_ loaderID, l *loader) bool { return time.Since(l.reported) > loaderLifetime })
		if len(loaders) == 0 {
			delete(t.byNamespace, namespace)
		}
		for id, l := range loaders {
			l.collect(ch, namespace, id.job, strconv.FormatUint(uint64(id.rank), 10))
		}
	}
}

func (l *loader) collect(ch chan<- prometheus.Metric, namespace, job, rank string) {
	for phase, total := range map[string]float64{"wait": l.wait, "transform": l.transform, "other": l.other} {
		ch <- prometheus.MustNewConstMetric(loaderSecondsDesc, prometheus.CounterValue, total, namespace, job, rank, phase)
	}
	if l.loopWait+l.loopOther > 0 {
		for phase, total := range map[string]float64{"wait": l.loopWait, "other": l.loopOther} {
			ch <- prometheus.MustNewConstMetric(loaderLoopDesc, prometheus.CounterValue, total, namespace, job, rank, phase)
		}
	}
	ch <- prometheus.MustNewConstMetric(loaderSamplesDesc, prometheus.CounterValue, l.samples, namespace, job, rank)
	blocked := l.blocked
	if time.Since(l.reported) > blockedLifetime {
		blocked = 0
	}
	ch <- prometheus.MustNewConstMetric(loaderBlockedDesc, prometheus.GaugeValue, blocked, namespace, job, rank)
}
