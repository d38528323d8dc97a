package server

import (
	"sync"

	"github.com/prometheus/client_golang/prometheus"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// A vector is a collector that keeps its series until they are deleted, such as a prometheus.CounterVec.
type vector interface {
	DeletePartialMatch(prometheus.Labels) int
}

// A registry deletes the series of dropped namespaces from all vectors, so that no component has to.
type registry struct {
	*prometheus.Registry

	mu         sync.Mutex
	vectors    []vector
	namespaces map[string]bool // the names in the last call of keepNamespaces
}

// MustRegister implements prometheus.Registerer.
func (r *registry) MustRegister(collectors ...prometheus.Collector) {
	r.Registry.MustRegister(collectors...)
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, c := range collectors {
		if v, ok := c.(vector); ok {
			r.vectors = append(r.vectors, v)
		}
	}
}

// keepNamespaces deletes the series of the namespaces that have disappeared since the last call.
func (r *registry) keepNamespaces(all []*kvdv1.NamespaceInfo) {
	r.mu.Lock()
	defer r.mu.Unlock()
	gone := r.namespaces
	r.namespaces = make(map[string]bool, len(all))
	for _, ns := range all {
		r.namespaces[ns.GetName()] = true
		delete(gone, ns.GetName())
	}
	for name := range gone {
		for _, v := range r.vectors {
			v.DeletePartialMatch(prometheus.Labels{"namespace": name})
		}
	}
}
