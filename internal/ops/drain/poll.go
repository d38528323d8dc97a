package drain

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// metaShard is the meta group's shard number.
const metaShard = 0

// A poller finds out what a node still has.
type poller struct {
	cluster Cluster
	node    uint64
	goal    Goal
	timeout time.Duration
	writes  earlierWrites
}

// poll runs the checks that the goal needs, cheapest first, and returns the first thing that they find.
func (p *poller) poll(ctx context.Context) (Remaining, error) {
	ctx, cancel := context.WithTimeout(ctx, p.timeout)
	defer cancel()
	checks := []func(context.Context) (Remaining, error){p.checkMembers}
	if p.goal != Remove { // a node that has been removed leads nothing
		checks = append(checks, p.checkMetaLeader)
	}
	if p.goal == Restart {
		checks = append(checks, p.checkKeptData)
	}
	for _, check := range checks {
		left, err := check(ctx)
		if err != nil {
			return Remaining{}, err
		}
		if !left.IsEmpty() {
			plan, _ := p.cluster.Rebalance(ctx, true) // a dry run, which only helps to explain the delay
			left.reasons = append(left.reasons, plan.GetProblems()...)
			return left, nil
		}
	}
	return Remaining{}, nil
}

// checkMembers returns what is still assigned to the node, and whether the meta group needs its vote.
func (p *poller) checkMembers(ctx context.Context) (Remaining, error) {
	members, err := p.cluster.Members(ctx)
	if err != nil {
		return Remaining{}, err
	}
	i := slices.IndexFunc(members, func(m *kvdv1.MemberStatus) bool { return m.GetNode().GetNodeId() == p.node })
	if i < 0 {
		return Remaining{}, nil // a cache node that has been forgotten meanwhile
	}
	member := members[i]
	left := Assigned(member, p.goal == Restart)
	if p.goal == Remove {
		left.member = member.GetNode().GetState() != kvdv1.NodeState_NODE_STATE_REMOVED
		return left, nil
	}
	risk := quorumWithout(members, p.node)
	switch {
	case risk == "" || member.GetNode().GetRole() != kvdv1.Role_ROLE_SERVER:
	case p.goal == Stop:
		left.metaVote = true
		left.addReason(risk)
	case left.IsEmpty(): // a node that restarts remains a voter, so waiting would not help
		return Remaining{}, p.notSafe(risk)
	}
	return left, nil
}

// checkMetaLeader finds out whether the node leads the meta group. Stopping that leader would block
// changes of metadata until the next election.
func (p *poller) checkMetaLeader(ctx context.Context) (Remaining, error) {
	leader, err := p.metaLeader(ctx)
	if err != nil {
		return Remaining{}, fmt.Errorf("failed to check whether node %d leads the meta group: %w", p.node, err)
	}
	if leader != p.node {
		return Remaining{}, nil
	}
	left := Remaining{metaLeader: true}
	left.addReason("waiting for the leadership of the meta group (shard 0) to move; if this persists, " +
		"run kvctl cluster transfer 0 NODE")
	return left, nil
}

// metaLeader returns the leader of the meta group's latest term, or zero if no replica knows one.
func (p *poller) metaLeader(ctx context.Context) (uint64, error) {
	nodes, err := p.cluster.Shards(ctx, metaShard)
	if err != nil {
		return 0, err
	}
	var replicas []*kvdv1.ShardReplica
	for _, n := range nodes {
		replicas = append(replicas, n.Replicas...)
	}
	if len(replicas) == 0 {
		return 0, fmt.Errorf("%w: no reachable node has a replica of it; see kvctl cluster shards", kvd.ErrNotFound)
	}
	// A term has at most one leader, so its replicas differ only in whether they know it.
	latest := slices.MaxFunc(replicas, func(a, b *kvdv1.ShardReplica) int {
		return cmp.Or(cmp.Compare(a.GetTerm(), b.GetTerm()), cmp.Compare(a.GetLeaderNode(), b.GetLeaderNode()))
	})
	return latest.GetLeaderNode(), nil
}

// checkKeptData finds out whether the cluster can do without the replicas and pieces that stay on the node.
func (p *poller) checkKeptData(ctx context.Context) (Remaining, error) {
	survey, err := p.cluster.Report(ctx)
	if err != nil {
		return Remaining{}, err
	}
	lost, catchingUp := health.QuorumWithout(survey, p.node)
	if len(lost) > 0 {
		return Remaining{}, p.notSafe(fmt.Sprintf("%s would lose quorum; check the other nodes "+
			"with kvctl cluster health and undo the drain of any that have restarted", health.FormatShards(lost)))
	}
	left := Remaining{needed: len(catchingUp)}
	if left.needed > 0 {
		left.addReason("other voters of " + health.FormatShards(catchingUp) + " are still receiving a snapshot")
	}
	namespaces, err := p.cluster.Namespaces(ctx)
	if err != nil {
		return Remaining{}, err
	}
	left.unchecked = p.writes.unchecked(namespaces, health.Backlogs(survey))
	if len(left.unchecked) > 0 {
		left.addReason("waiting for a leader to report which nodes hold them")
		return left, nil
	}
	left.lastCopies = health.PiecesWithout(survey, p.node)
	if len(left.lastCopies) > 0 {
		left.addReason("waiting until they are uploaded or copied; undo the drain of any node that has restarted")
	}
	return left, nil
}

func (p *poller) notSafe(why string) error {
	return fmt.Errorf("%w: node %d leads no shards, but %w to stop: %s", kvd.ErrUnavailable, p.node, ErrNotSafe, why)
}

// earlierWrites has, for each writable namespace, a log index that follows the writes that were acknowledged
// before the drain. It is fixed when first seen, so that later writes cannot delay the drain forever.
type earlierWrites map[string]uint64

// unchecked returns the namespaces for which the backlogs may omit holders of those writes. A leader surveys
// the holders periodically, and there is no backlog while leadership moves.
func (w earlierWrites) unchecked(namespaces []admin.Namespace, backlogs []*kvdv1.Backlog) (names []string) {
	checked := map[string]bool{}
	for _, b := range backlogs {
		name := b.GetNamespace()
		if _, seen := w[name]; !seen {
			w[name] = b.GetThrough()
		}
		idle := b.GetChanges() == 0 && b.GetOpenBytes() == 0
		checked[name] = idle || b.GetPieces().GetThrough() >= w[name]
	}
	for _, ns := range namespaces {
		// A URL that was named after its first use still reports its backlog under the URL.
		if ns.Written && !checked[ns.Name] && !checked[ns.Origin] {
			names = append(names, ns.Name)
		}
	}
	slices.Sort(names)
	return names
}

// unresponsiveMs is the time without messages after which a connected node no longer counts toward
// a quorum. Mistaking a healthy node for an unresponsive one only delays a drain.
const unresponsiveMs = 5000

// quorumWithout explains why the meta group would lose quorum if the given node and all draining
// nodes stopped. It returns "" if the quorum would hold.
func quorumWithout(list []*kvdv1.MemberStatus, node uint64) string {
	voters, left := 0, 0
	for _, m := range list {
		if !m.GetVoter() {
			continue
		}
		voters++
		stops := m.GetNode().GetNodeId() == node
		switch m.GetNode().GetState() {
		case kvdv1.NodeState_NODE_STATE_DRAINING, kvdv1.NodeState_NODE_STATE_DECOMMISSIONING,
			kvdv1.NodeState_NODE_STATE_REMOVED:
			stops = true // the operator may stop this node at any time
		}
		if m.GetLive() && m.GetLastSeenAgoMs() < unresponsiveMs && !stops {
			left++
		}
	}
	need := voters/2 + 1
	if voters == 0 || left >= need {
		return ""
	}
	return fmt.Sprintf("the meta group would lose quorum: %d of its %d voters would remain available, "+
		"but it needs %d; start an unreachable node, add a node or undo a drain",
		left, voters, need)
}
