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

// rest is what a node still has that it is to give away.
type rest struct {
	replicas, leads int  // of shards
	vote            bool // which group 0 needs
	group0          bool // it leads it
	place           bool // among the members
	needed          int  // shards that have no quorum without it, for now
}

// restOf leaves replicas out where only the leaders are to go.
func restOf(m *kvdv1.MemberStatus, leadersOnly bool) rest {
	r := rest{replicas: int(m.GetReplicas()), leads: int(m.GetLeaders())}
	if leadersOnly {
		r.replicas = 0
	}
	return r
}

func (r rest) count() int {
	n := r.replicas + r.leads + r.needed
	for _, has := range []bool{r.vote, r.group0, r.place} {
		if has {
			n++
		}
	}
	return n
}

// goal is what the progress is measured by, for people to whom a vote or a place is no
// part of a number: the replicas, or where only the leaders are to go, these.
func (r rest) goal(leadersOnly bool) (n int, thing string) {
	if leadersOnly {
		return r.leads, "lead"
	}
	return r.replicas, "replica"
}

// String says it in words, to stand behind "still has".
func (r rest) String() string {
	var parts []string
	if r.replicas > 0 {
		parts = append(parts, counted(r.replicas, "replica"))
	}
	if r.leads > 0 {
		parts = append(parts, "the lead of "+counted(r.leads, "shard"))
	}
	if r.vote {
		parts = append(parts, "a vote in group 0 (the cluster's own)")
	}
	if r.group0 {
		parts = append(parts, "the lead of group 0 (the cluster's own)")
	}
	if r.place {
		parts = append(parts, "its place in the cluster")
	}
	if r.needed > 0 {
		parts = append(parts, "a vote that "+countedAre(r.needed, "shard", "needs", "need"))
	}
	if last := len(parts) - 1; last > 0 {
		return strings.Join(parts[:last], ", ") + " and " + parts[last]
	}
	return strings.Join(parts, "")
}

func counted[N int | uint32 | uint64](n N, thing string) string {
	if n == 1 {
		return "1 " + thing
	}
	if stem, y := strings.CutSuffix(thing, "ry"); y {
		thing = stem + "rie" // queries
	}
	return humanize.Comma(int64(n)) + " " + thing + "s"
}

// countedAre is counted with the verb behind it.
func countedAre[N int | uint32 | uint64](n N, thing, one, more string) string {
	if n == 1 {
		more = one
	}
	return counted(n, thing) + " " + more
}

// leadsGroup0 tells whether the node leads group 0 still. The cluster hands that over by
// itself when a node is drained: a node that does not know how, being of a version before
// drains, keeps a drain from being taken on.
func (l *leaving) leadsGroup0(ctx context.Context, a *client.Admin) (bool, error) {
	now, err := shardNow(ctx, a, 0)
	if errors.Is(err, client.ErrIncompatible) {
		return false, nil // nodes of a version that does not say so
	}
	if err != nil {
		return false, fmt.Errorf("whether node %d leads group 0 (the cluster's own) is not known: %w", l.node, err)
	}
	return now.Leader == l.node, nil
}
