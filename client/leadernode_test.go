package client

import (
	"maps"
	"testing"
	"time"
)

// A call looks for the leader while that node becomes known (as addNode and removeNonMembers
// replace the map of nodes).
func TestLeaderNodeConcurrentMembership(t *testing.T) {
	f := start(t, fakeOptions{}, netOptions{}, nil)
	sh := &f.c.cluster().shard[1]
	with := *f.c.nodes.Load()
	without := maps.Clone(with)
	delete(without, 1) // node 1 leads shard 1
	stop := make(chan struct{})
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			select {
			case <-stop:
				f.c.nodes.Store(&with)
				return
			default:
			}
			f.c.nodes.Store(&without)
			f.c.nodes.Store(&with)
		}
	}()
	defer func() { close(stop); <-done }()
	for end := time.Now().Add(time.Second); time.Now().Before(end); {
		sh.route.Store(nil)
		sh.hint.Store(0)
		f.c.leaderNode(sh, 0)
	}
}
