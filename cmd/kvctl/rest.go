package main

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/dustin/go-humanize"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
)

// remaining describes what a draining node still holds.
type remaining struct {
	replicas, leaders int  // shard replicas held and shards led
	metaVote          bool // the meta group needs the node for a quorum
	metaLeader        bool // the node leads the meta group
	member            bool // the node has not been removed yet
	needed            int  // shards that temporarily need the node for a quorum
}

// remainingOf returns what m still holds, ignoring replicas if leadersOnly is set.
func remainingOf(m *kvdv1.MemberStatus, leadersOnly bool) remaining {
	r := remaining{replicas: int(m.GetReplicas()), leaders: int(m.GetLeaders())}
	if leadersOnly {
		r.replicas = 0
	}
	return r
}

func (r remaining) count() int {
	n := r.replicas + r.leaders + r.needed
	for _, has := range []bool{r.metaVote, r.metaLeader, r.member} {
		if has {
			n++
		}
	}
	return n
}

// goal returns the count and unit by which progress is measured.
func (r remaining) goal(leadersOnly bool) (n int, noun string) {
	if leadersOnly {
		return r.leaders, "leader"
	}
	return r.replicas, "replica"
}

// String returns a phrase that completes "node N still has".
func (r remaining) String() string {
	var parts []string
	if r.replicas > 0 {
		parts = append(parts, plural(r.replicas, "replica"))
	}
	if r.leaders > 0 {
		parts = append(parts, "leadership of "+plural(r.leaders, "shard"))
	}
	if r.metaVote {
		parts = append(parts, "a vote in the meta group")
	}
	if r.metaLeader {
		parts = append(parts, "leadership of the meta group")
	}
	if r.member {
		parts = append(parts, "cluster membership")
	}
	if r.needed > 0 {
		parts = append(parts, "a vote needed by "+plural(r.needed, "shard"))
	}
	if last := len(parts) - 1; last > 0 {
		return strings.Join(parts[:last], ", ") + " and " + parts[last]
	}
	return strings.Join(parts, "")
}

func plural[N int | uint32 | uint64](n N, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	if stem, y := strings.CutSuffix(noun, "ry"); y {
		noun = stem + "rie"
	}
	return humanize.Comma(int64(n)) + " " + noun + "s"
}

// leadsMeta reports whether the node still leads the meta group.
func (l *drainRun) leadsMeta(ctx context.Context, a *client.Admin) (bool, error) {
	now, err := fetchShard(ctx, a, 0)
	if errors.Is(err, client.ErrIncompatible) {
		return false, nil // the nodes do not implement the Shards RPC
	}
	if err != nil {
		return false, fmt.Errorf("failed to check whether node %d leads the meta group: %w", l.node, err)
	}
	return now.Leader == l.node, nil
}
