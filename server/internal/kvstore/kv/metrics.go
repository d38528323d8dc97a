package kv

import (
	"strings"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

const (
	// Clients report why a get fell back to gRPC. These reasons become metric labels, so their
	// number and length must be bounded.
	maxFallbackReasons = 64
	maxFallbackLength  = 32
	otherFallback      = "other"
)

// fallbackCounts counts gets over gRPC by the client's reason for not reading the server's memory
// directly.
type fallbackCounts struct {
	vec *prometheus.CounterVec

	mu       sync.Mutex
	byReason map[string]prometheus.Counter
}

func newFallbackCounts(reg prometheus.Registerer) *fallbackCounts {
	vec := promauto.With(reg).NewCounterVec(prometheus.CounterOpts{
		Name: "kvd_fallback_gets_total",
		Help: "Gets served over gRPC, by the client's reason for not using a one-sided read.",
	}, []string{"reason"})
	other := vec.WithLabelValues(otherFallback)
	return &fallbackCounts{vec: vec, byReason: map[string]prometheus.Counter{otherFallback: other}}
}

// add counts one get under the given reason, and does nothing if the reason is empty. Malformed
// reasons, and new ones beyond maxFallbackReasons, count as "other".
func (f *fallbackCounts) add(reason string) {
	if reason == "" {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.byReason[reason] == nil {
		valid := len(reason) <= maxFallbackLength && strings.Trim(reason, "_abcdefghijklmnopqrstuvwxyz") == ""
		if valid && len(f.byReason) < maxFallbackReasons {
			f.byReason[reason] = f.vec.WithLabelValues(reason)
		} else {
			reason = otherFallback
		}
	}
	f.byReason[reason].Inc()
}
