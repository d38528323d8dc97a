// Package activity keeps a short history of a node's metrics, so that the status page can show what
// happened before it was opened and needs no Prometheus server.
package activity

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
)

const (
	// Interval is the time between samples.
	Interval   = 2 * time.Second
	maxSamples = int(10 * time.Minute / Interval)
	// maxRankSamples replaces maxSamples for the series of a training job's ranks. There can be
	// thousands of them, and the status page shows only their current rates.
	maxRankSamples = int(10 * time.Second / Interval)
)

// nodeMetrics names the node-wide metrics that are recorded. All counters and gauges that have a
// namespace label are recorded too.
var nodeMetrics = []string{"process_cpu_seconds_total", "kvd_sessions"}

// Recorder samples metrics. The zero value is ready to use, and it is safe for concurrent use.
type Recorder struct {
	mu     sync.Mutex
	series map[string]history // keyed by metric name and labels
}

type history struct {
	*kvdv1.Series         // immutable
	total         float64 // a counter's latest value
}

// Run samples the metrics until ctx is done. Samples are taken at multiples of Interval, so those
// of different nodes line up.
func (r *Recorder) Run(ctx context.Context, metrics prometheus.Gatherer) {
	last := time.Now().Truncate(Interval)
	for syncutil.Sleep(ctx, time.Until(time.Now().Truncate(Interval).Add(Interval))) {
		families, _ := metrics.Gather() // on error, the result is partial but valid
		now := time.Now()
		r.record(families, now.Sub(last))
		last = now
	}
}

// record adds a sample to each series and forgets the series that no longer exist.
func (r *Recorder) record(families []*dto.MetricFamily, elapsed time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	next := make(map[string]history, len(r.series))
	isNamespace := func(l *dto.LabelPair) bool { return l.GetName() == "namespace" }
	for _, f := range families {
		for _, m := range f.GetMetric() {
			if !slices.ContainsFunc(m.GetLabel(), isNamespace) && !slices.Contains(nodeMetrics, f.GetName()) {
				continue
			}
			s := &kvdv1.Series{Name: f.GetName(), Labels: map[string]string{}}
			for _, l := range m.GetLabel() {
				s.Labels[l.GetName()] = l.GetValue()
			}
			key := fmt.Sprint(s.Name, s.Labels)
			total := m.GetCounter().GetValue()
			value := m.GetGauge().GetValue()
			older := []float32(nil)
			if f.GetType() == dto.MetricType_COUNTER {
				previous := r.series[key]
				value = max(total-previous.total, 0) / elapsed.Seconds()
				older = previous.GetValues()
			}
			if s.Labels["rank"] != "" {
				older = older[:min(len(older), maxRankSamples-1)]
			}
			s.Values = prepend(float32(value), older)
			next[key] = history{s, total}
		}
	}
	r.series = next
}

// prepend returns a new slice with the newest sample followed by the older ones. It keeps at most
// maxSamples values and drops trailing zeros.
func prepend(newest float32, older []float32) []float32 {
	values := append([]float32{newest}, older[:min(len(older), maxSamples-1)]...)
	for len(values) > 0 && values[len(values)-1] == 0 {
		values = values[:len(values)-1]
	}
	return values
}

// Series returns the series that have a nonzero value, in no particular order. The caller must not
// modify them.
func (r *Recorder) Series() (all []*kvdv1.Series) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, h := range r.series {
		if len(h.Values) > 0 {
			all = append(all, h.Series)
		}
	}
	return all
}
