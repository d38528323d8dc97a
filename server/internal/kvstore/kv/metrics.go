package kv

import (
	"strings"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
	"github.com/kvd-io/kvd/storage/layout"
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
		Help: "Gets served over gRPC, by the client's reason for not using READs.",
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

// isMetadata reports whether a key holds no part of a client's value. The replicated chunks of a
// cache namespace are listings.
func isMetadata(ns *kvdv1.NamespaceInfo, key []byte) bool {
	return layout.IsMetadataKey(key) || (ns.GetOrigin() != "" && layout.IsChunkKey(key))
}

// tierOf returns the fastest tier that has a key. Call it before a read, which may load the key
// into memory.
func tierOf(r *replica.Replica, req keyRequest) kvdv1.Tier {
	if space := r.Space(req.GetNamespaceId()); space != nil {
		if _, ok := space.Lookup(req.GetKey()); ok {
			return kvdv1.Tier_TIER_MEMORY
		}
	}
	return kvdv1.Tier_TIER_DISK
}

// countGet counts the value in a response. It leaves chunks to the cache's Fetch, which gets them
// here and then decides how they reach the client.
func (s *Service) countGet(ns *kvdv1.NamespaceInfo, key []byte, tier kvdv1.Tier, resp *kvdv1.GetResponse) {
	if !isMetadata(ns, key) && !layout.IsChunkKey(key) {
		s.cfg.Traffic.AddRead(ns, tier, traffic.GRPC, uint64(len(resp.GetValue())))
	}
}

// writtenBytes returns how many bytes of a client's value op carries.
func writtenBytes(ns *kvdv1.NamespaceInfo, op *kvdv1.PutOp) int {
	if op.GetManifest() || isMetadata(ns, op.GetKey()) {
		return 0
	}
	return len(op.GetValue())
}

func (s *Service) countPut(ns *kvdv1.NamespaceInfo, size int, resp *kvdv1.WriteResponse) {
	if resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
		s.cfg.Traffic.AddWritten(ns, size)
	}
}
