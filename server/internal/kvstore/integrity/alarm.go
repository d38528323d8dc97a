package integrity

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
)

// Alarm carries reports of corruption from storage to a Monitor. It is separate from the Monitor
// because storage can find corruption while it opens, before there are replicas to monitor.
type Alarm struct {
	life  *lifecycle.State
	count prometheus.Counter
	first chan error // holds the first report until Monitor.Run receives it
}

// NewAlarm returns an Alarm that has not been raised.
func NewAlarm(life *lifecycle.State, metrics prometheus.Registerer) *Alarm {
	count := promauto.With(metrics).NewCounter(prometheus.CounterOpts{
		Name: "kvd_corruptions_total",
		Help: "Times that this node found its data damaged, including the damage that caused its restart.",
	})
	return &Alarm{life: life, count: count, first: make(chan error, 1)}
}

// Count adds one corruption to the metric without raising the alarm. It is for damage that is
// already being repaired.
func (a *Alarm) Count() { a.count.Inc() }

// Raise records that data on the local disk is damaged. It does not block.
func (a *Alarm) Raise(err error) {
	a.count.Inc()
	a.life.SetDamaged(err)
	select {
	case a.first <- err:
	default:
	}
}
