package main

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

const (
	// settleTimeout limits the wait for the cluster to reach an expected state. It is generous
	// because it only serves to end a run that hangs.
	settleTimeout = 5 * time.Minute
	pollInterval  = 50 * time.Millisecond
	// lagAllowed is the follower lag, in entries, that still counts as caught up under load.
	lagAllowed = 1000
)

// await polls f until it returns nil.
func await(ctx context.Context, what string, f func(ctx context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, settleTimeout)
	defer cancel()
	var last error
	for {
		one, stop := context.WithTimeout(ctx, 10*time.Second)
		err := f(one)
		stop()
		switch {
		case err == nil:
			return nil
		case ctx.Err() == nil || last == nil:
			last = err
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("waiting until %s: timed out after %v: %w", what, settleTimeout, last)
		case <-time.After(pollInterval):
		}
	}
}

// leaders returns each shard's leader. It fails unless every shard has a serving leader, the given
// number of voters and no lagging follower.
func (l *scenario) leaders(ctx context.Context, voters int) (map[uint32]*kvdv1.ShardReplica, error) {
	nodes, err := l.admin.Shards(ctx)
	if err != nil {
		return nil, err
	}
	leads := map[uint32]*kvdv1.ShardReplica{}
	for _, n := range nodes {
		if n.Err != nil {
			return nil, n.Err
		}
		for _, r := range n.Replicas {
			serves := r.GetServedTerm() == r.GetTerm() || r.GetShard() == 0 // the meta group has no served term
			if r.GetLeading() && serves && (leads[r.GetShard()] == nil || leads[r.GetShard()].GetTerm() < r.GetTerm()) {
				leads[r.GetShard()] = r
			}
		}
	}
	for s := range uint32(l.f.shards) + 1 { // includes the meta group
		r := leads[s]
		switch {
		case r == nil:
			return nil, fmt.Errorf("shard %d has no serving leader", s)
		case s != 0 && (len(r.GetVoters()) != voters || len(r.GetVotersOutgoing())+len(r.GetLearners()) > 0):
			return nil, fmt.Errorf("shard %d has voters %v, outgoing %v and learners %v: want %d voters", s, r.GetVoters(), r.GetVotersOutgoing(), r.GetLearners(), voters)
		}
		for _, o := range r.GetFollowers() {
			if !o.GetActive() || o.GetSnapshot() || o.GetMatch()+lagAllowed < r.GetLastIndex() {
				return nil, fmt.Errorf("shard %d: follower on node %d has not caught up: at log index %d of %d (active: %v, awaiting snapshot: %v)", s, o.GetNodeId(), o.GetMatch(), r.GetLastIndex(), o.GetActive(), o.GetSnapshot())
			}
		}
	}
	delete(leads, 0)
	return leads, nil
}

// balanceLeaders waits for all replicas to catch up and spreads leadership evenly over the nodes.
// It returns the leader of each shard.
func (l *scenario) balanceLeaders(ctx context.Context, voters int) (by map[uint32]uint64, err error) {
	err = await(ctx, "replicas are caught up and leaders are balanced", func(ctx context.Context) error {
		leads, err := l.leaders(ctx, voters)
		if err != nil {
			return err
		}
		by = map[uint32]uint64{}
		led := map[uint64]int{}
		for s, r := range leads {
			by[s] = r.GetLeaderNode()
			led[by[s]]++
		}
		for _, s := range slices.Sorted(maps.Keys(leads)) {
			for _, to := range leads[s].GetVoters() {
				if led[by[s]]-led[to] < 2 {
					continue
				}
				if err := l.admin.TransferLeader(ctx, s, to); err != nil {
					return err
				}
				return fmt.Errorf("leaders are unbalanced: node %d leads %d shards but node %d leads %d", by[s], led[by[s]], to, led[to])
			}
		}
		return nil
	})
	return by, err
}

func sleepFor(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
