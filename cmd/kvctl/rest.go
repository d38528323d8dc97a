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
type rest struct {
	replicas, leads int  // shard replicas held and shards led
	vote            bool // the meta group needs the node for a quorum
	group0          bool // the node leads the meta group
	place           bool // the node has not been removed yet
	needed          int  // shards that temporarily need the node for a quorum
}

// remainingOf returns what m still holds, ignoring replicas if leadersOnly is set.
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

// goal returns the count and unit by which progress is measured.
func (r rest) goal(leadersOnly bool) (n int, thing string) {
	if leadersOnly {
		return r.leads, "leader"
	}
	return r.replicas, "replica"
}

// String returns a phrase that completes "node N still has".
func (r rest) String() string {
	var parts []string
	if r.replicas > 0 {
		parts = append(parts, counted(r.replicas, "replica"))
	}
	if r.leads > 0 {
		parts = append(parts, "leadership of "+counted(r.leads, "shard"))
	}
	if r.vote {
		parts = append(parts, "a vote in the meta group")
	}
	if r.group0 {
		parts = append(parts, "leadership of the meta group")
	}
	if r.place {
		parts = append(parts, "cluster membership")
	}
	if r.needed > 0 {
		parts = append(parts, "a vote needed by "+counted(r.needed, "shard"))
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
		thing = stem + "rie"
	}
	return humanize.Comma(int64(n)) + " " + thing + "s"
}

// leadsMeta reports whether the node still leads the meta group.
func (l *leaving) leadsGroup0(ctx context.Context, a *client.Admin) (bool, error) {
	now, err := shardNow(ctx, a, 0)
	if errors.Is(err, client.ErrIncompatible) {
		return false, nil // the nodes do not implement the Shards RPC
	}
	if err != nil {
		return false, fmt.Errorf("failed to check whether node %d leads the meta group: %w", l.node, err)
	}
	return now.Leader == l.node, nil
}
