package readthrough

import (
	"iter"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/origin"
)

var blockedDesc = prometheus.NewDesc("kvd_origin_blocked_seconds",
	"Age of the oldest request that the origin has not answered yet. Absent if there is none.",
	[]string{"namespace"}, nil)

// pendingRequests tracks the requests in flight to origins. The other metrics count a request when
// it ends, so they cannot tell an origin that hangs from one that is not used. The zero value is
// ready to use.
type pendingRequests struct {
	requests sync.Map // a set of *pendingRequest
}

type pendingRequest struct {
	namespace string
	start     time.Time
}

// begin records a request until done is called.
func (p *pendingRequests) begin(namespace string) (done func()) {
	r := &pendingRequest{namespace, time.Now()}
	p.requests.Store(r, nil)
	return func() { p.requests.Delete(r) }
}

// watch wraps a listing so that it counts as a pending request whenever its consumer is waiting for
// the next object.
func (p *pendingRequests) watch(
	namespace string, listing iter.Seq2[origin.Object, error],
) iter.Seq2[origin.Object, error] {
	return func(yield func(origin.Object, error) bool) {
		done := p.begin(namespace)
		for o, err := range listing {
			done()
			if !yield(o, err) {
				return
			}
			done = p.begin(namespace)
		}
		done()
	}
}

// Describe implements prometheus.Collector.
func (p *pendingRequests) Describe(ch chan<- *prometheus.Desc) { ch <- blockedDesc }

// Collect implements prometheus.Collector.
func (p *pendingRequests) Collect(ch chan<- prometheus.Metric) {
	oldest := map[string]time.Duration{}
	for key := range p.requests.Range {
		r := key.(*pendingRequest)
		oldest[r.namespace] = max(oldest[r.namespace], time.Since(r.start))
	}
	for namespace, age := range oldest {
		ch <- prometheus.MustNewConstMetric(blockedDesc, prometheus.GaugeValue, age.Seconds(), namespace)
	}
}
