package main

import (
	"path/filepath"

	"github.com/kvd-io/kvd/jepsen/env"
	"github.com/kvd-io/kvd/jepsen/worker"
)

// maxCacheRate limits the operations per second of the cache workload, because each of them records
// a whole listing.
const maxCacheRate = 400

// origin returns the origin of the cache workload, or "" for the other workloads.
func (r *run) origin() worker.Origin {
	if r.f.workload != "cache" {
		return ""
	}
	return worker.Origin(filepath.Join(r.data, "origin"))
}

// mountOrigin gives each node, and the spare, its own view of the origin.
func (r *run) mountOrigin(cfg *env.Config) error {
	if r.origin() == "" {
		return nil
	}
	for node := uint64(1); node <= uint64(cfg.Nodes+1); node++ {
		flags, err := r.origin().Mount(node)
		if err != nil {
			return err
		}
		cfg.NodeArgs[node] = append(cfg.NodeArgs[node], flags...)
	}
	return nil
}

// opsPerSecond returns the rate of all processes together, or 0 for no limit.
func (r *run) opsPerSecond() float64 {
	if r.origin() != "" && (r.f.rate == 0 || r.f.rate > maxCacheRate) {
		return maxCacheRate
	}
	return r.f.rate
}
