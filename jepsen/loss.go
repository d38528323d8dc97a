package main

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/jepsen/env"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/nemesis"
)

// lossCacheNodes is the number of cache nodes in a run that loses most or all nodes.
const lossCacheNodes = 2

func (r *run) losesNodes() bool { return slices.ContainsFunc(r.kinds, nemesis.IsLoss) }

// prepareForLoss gives the cluster cache nodes and a state, if the run loses nodes.
func (r *run) prepareForLoss(cfg *env.Config) error {
	if !r.losesNodes() {
		return nil
	}
	dir := filepath.Join(r.data, "state")
	cfg.CacheNodes = lossCacheNodes
	cfg.Args = append(cfg.Args, "--store", "file://"+dir, "--state", "file://"+dir+"/cluster", "--state-lease", "2s")
	return os.Mkdir(dir, 0o700)
}

// reconnect replaces the clients that must refuse a successor, if there may be one.
func (r *run) reconnect() (err error) {
	if !r.losesNodes() {
		return nil
	}
	for _, w := range r.workers {
		err = errors.Join(err, w.Reconnect())
	}
	return err
}

// successes records when the latest successful operation of each kind began.
type successes struct {
	mu     sync.Mutex
	latest map[history.Kind]int64
}

func (s *successes) record(op *history.Op) {
	if op.Outcome != history.OK {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.latest == nil {
		s.latest = map[history.Kind]int64{}
	}
	s.latest[op.Kind] = max(s.latest[op.Kind], op.Call)
}

func (s *successes) after(kind history.Kind, t int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.latest[kind] > t
}
