package controller

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

// metaFixture returns active nodes 1 to n and their status. Down and dead nodes are not live.
func metaFixture(n uint64, down, dead []uint64) ([]*kvdv1.NodeRecord, func(uint64) metaMember) {
	var nodes []*kvdv1.NodeRecord
	for id := uint64(1); id <= n; id++ {
		nodes = append(nodes, &kvdv1.NodeRecord{NodeId: id, State: meta.Active})
	}
	return nodes, func(id uint64) metaMember {
		live := !slices.Contains(down, id) && !slices.Contains(dead, id)
		return metaMember{live: live, caughtUp: live, dead: slices.Contains(dead, id)}
	}
}

func applyMeta(conf *raftpb.ConfState, c metaChange) {
	without := func(list []uint64, ids ...uint64) []uint64 {
		return slices.DeleteFunc(list, func(x uint64) bool { return slices.Contains(ids, x) })
	}
	if c.addLearner != 0 {
		conf.Learners = append(conf.Learners, c.addLearner)
	}
	conf.Learners = without(conf.Learners, append(slices.Clone(c.promote), c.remove...)...)
	conf.Voters = append(without(conf.Voters, append(slices.Clone(c.demote), c.remove...)...), c.promote...)
	conf.Learners = append(conf.Learners, c.demote...)
}

func healthy(uint64) metaMember { return metaMember{live: true, caughtUp: true} }

// onlyCaughtUp reports all nodes as live, but only the given ones as caught up.
func onlyCaughtUp(ids ...uint64) func(uint64) metaMember {
	return func(id uint64) metaMember { return metaMember{live: true, caughtUp: slices.Contains(ids, id)} }
}

func TestPlanMetaReplacesVoters(t *testing.T) {
	for name, tc := range map[string]struct {
		voters, learners                       []uint64
		down, dead, draining, leaders, removed []uint64
		want                                   []uint64 // the resulting voters; nil if nothing changes
	}{
		"dead voter":                   {voters: ids(1, 2, 3), learners: ids(4), dead: ids(2), want: ids(1, 3, 4)},
		"voter briefly down":           {voters: ids(1, 2, 3), learners: ids(4), down: ids(2)},
		"dead voter, no learner":       {voters: ids(1, 2, 3), dead: ids(2)},
		"dead voter and learner":       {voters: ids(1, 2, 3), learners: ids(4), dead: ids(2, 4)},
		"dead voter, draining learner": {voters: ids(1, 2, 3), learners: ids(4), dead: ids(2), draining: ids(4)},
		"dead voter, two learners":     {voters: ids(1, 2, 3), learners: ids(4, 5), dead: ids(2), want: ids(1, 3, 4)},
		"two of five dead":             {voters: ids(1, 2, 3, 4, 5), dead: ids(4, 5), want: ids(1, 2, 3)},
		"one of five dead":             {voters: ids(1, 2, 3, 4, 5), dead: ids(4)},
		"quorum lost":                  {voters: ids(1, 2, 3), learners: ids(4), dead: ids(2), down: ids(3, 4)},
		"remaining voters down":        {voters: ids(1, 2, 3, 4, 5), down: ids(2, 3), draining: ids(4, 5)},
		"draining voter":               {voters: ids(1, 2, 3), learners: ids(4), draining: ids(2), want: ids(1, 3, 4)},
		"draining voter, no learner":   {voters: ids(1, 2, 3), draining: ids(2)},
		"two of three draining":        {voters: ids(1, 2, 3), draining: ids(2, 3), want: ids(1)},
		"all draining":                 {voters: ids(1, 2, 3), draining: ids(1, 2, 3)},
		"one draining, one dead":       {voters: ids(1, 2, 3), draining: ids(2), dead: ids(3), want: ids(1)},
		"draining leaders only":        {voters: ids(1, 2, 3), learners: ids(4), leaders: ids(2)},
		"two draining, one learner": {
			voters:   ids(1, 2, 3),
			learners: ids(4),
			draining: ids(2, 3),
			want:     ids(1, 2, 4),
		},
		"live spare preferred": {
			voters:   ids(1, 2, 3),
			learners: ids(4),
			dead:     ids(2),
			draining: ids(3),
			want:     ids(1, 3, 4),
		},
		"only voter draining": {voters: ids(1), learners: ids(2), draining: ids(1), want: ids(2)},
		"one removed, one dead": {
			voters:   ids(1, 2, 3),
			learners: ids(4, 5),
			dead:     ids(2),
			removed:  ids(3),
			want:     ids(1, 4, 5),
		},
		"one removed, one down": {voters: ids(1, 2, 3), removed: ids(3), down: ids(2)},
	} {
		nodes, status := metaFixture(5, tc.down, tc.dead)
		nodes = nodes[:max(len(tc.voters)+len(tc.learners), 1)]
		for _, r := range nodes {
			switch id := r.GetNodeId(); {
			case slices.Contains(tc.removed, id):
				r.State = meta.Removed
			case slices.Contains(tc.draining, id), slices.Contains(tc.leaders, id):
				r.State, r.LeadersOnly = meta.Draining, slices.Contains(tc.leaders, id)
			}
		}
		conf := &raftpb.ConfState{Voters: slices.Clone(tc.voters), Learners: slices.Clone(tc.learners)}
		c := planMeta(nodes, conf, status)
		if tc.want == nil {
			require.True(t, c.none(), "%s: %+v", name, c)
			continue
		}
		applyMeta(conf, c)
		require.ElementsMatch(t, tc.want, conf.GetVoters(), "%s: %+v", name, c)
		require.True(t, planMeta(nodes, conf, status).none(), "%s: a second step was planned", name)
	}
}

// A learner is neither activated nor promoted before it has caught up.
func TestPlanMetaWaitsForLearners(t *testing.T) {
	nodes := []*kvdv1.NodeRecord{
		{NodeId: 1, State: meta.Active}, {NodeId: 2, State: meta.Joining}, {NodeId: 3, State: meta.Active},
	}
	conf := &raftpb.ConfState{Voters: []uint64{1}, Learners: []uint64{2, 3}}
	require.True(t, planMeta(nodes, conf, onlyCaughtUp()).none())
	require.Equal(t, uint64(2), planMeta(nodes, conf, onlyCaughtUp(2)).activate)
	require.True(t, planMeta(nodes, conf, onlyCaughtUp(3)).none(), "two voters are no better than one")
	nodes[1].State = meta.Active
	require.Equal(t, []uint64{2, 3}, planMeta(nodes, conf, healthy).promote)
	conf.VotersOutgoing = []uint64{1}
	require.True(t, planMeta(nodes, conf, healthy).none(), "one change at a time")
}

// For any mix of down, dead and draining nodes, planMeta converges and keeps a live quorum.
func TestPlanMetaKeepsQuorum(t *testing.T) {
	for seed := range uint64(3000) {
		rnd := rand.New(rand.NewPCG(seed, 3))
		count := 1 + rnd.Uint64N(7)
		var down, dead []uint64
		for id := uint64(2); id <= count; id++ { // node 1 is the leader
			switch rnd.IntN(4) {
			case 0:
				down = append(down, id)
			case 1:
				dead = append(dead, id)
			}
		}
		nodes, status := metaFixture(count, down, dead)
		for _, r := range nodes {
			r.State = []kvdv1.NodeState{meta.Active, meta.Active, meta.Draining, meta.Decommissioning}[rnd.IntN(4)]
			r.LeadersOnly = r.State == meta.Draining && rnd.IntN(3) == 0
		}
		conf := &raftpb.ConfState{}
		maxVoters := 1 + 2*rnd.IntN(3)
		for id := uint64(1); id <= count; id++ {
			if len(conf.Voters) < maxVoters && (rnd.IntN(2) == 0 || id == 1) {
				conf.Voters = append(conf.Voters, id)
			} else {
				conf.Learners = append(conf.Learners, id)
			}
		}
		hasQuorum := func(voters []uint64) bool {
			live := 0
			for _, id := range voters {
				if status(id).live {
					live++
				}
			}
			return live > len(voters)/2
		}
		for steps := 0; ; steps++ {
			require.Less(t, steps, 20, "seed %d: did not converge", seed)
			c := planMeta(nodes, conf, status)
			if c.none() {
				break
			}
			applyMeta(conf, c)
			require.True(t, hasQuorum(conf.GetVoters()), "seed %d: %v", seed, conf)
			for _, id := range c.promote {
				require.False(t, status(id).dead, "seed %d", seed)
			}
			// The healthy voters form a quorum on their own.
			var stay []uint64
			for _, id := range conf.GetVoters() {
				r := meta.FindNode(nodes, id)
				if !status(id).dead && (r.GetState() == meta.Active || r.GetLeadersOnly()) {
					stay = append(stay, id)
				}
			}
			require.True(t, len(stay) == 0 || len(stay) > len(conf.GetVoters())/2, "seed %d: %v", seed, conf)
		}
	}
}

// After any sequence of node state changes, every remaining node is a member of the meta group, and
// only eligible nodes are voters.
func TestPlanMetaConverges(t *testing.T) {
	for seed := range uint64(300) {
		rnd := rand.New(rand.NewPCG(seed, 1))
		nodes := []*kvdv1.NodeRecord{{NodeId: 1, Incarnation: 1, State: meta.Active}}
		conf := &raftpb.ConfState{Voters: []uint64{1}}
		for range 40 {
			switch n := nodes[rnd.IntN(len(nodes))]; rnd.IntN(3) {
			case 0:
				if len(nodes) < 12 {
					nodes = append(nodes, &kvdv1.NodeRecord{NodeId: uint64(len(nodes) + 1), State: meta.Joining})
				}
			case 1:
				to := meta.Transitions[n.GetState()]
				live := slices.DeleteFunc(slices.Clone(nodes),
					func(x *kvdv1.NodeRecord) bool { return x.GetState() != meta.Active })
				if len(to) > 0 && n.GetState() != meta.Joining && (len(live) > 1 || n.GetState() != meta.Active) {
					n.State = to[rnd.IntN(len(to))]
				}
			}
			steps := 0
			for ; ; steps++ {
				require.Less(t, steps, 50, "seed %d: did not converge", seed)
				c := planMeta(nodes, conf, healthy)
				if c.none() {
					break
				}
				require.NotContains(t, conf.GetVoters(), c.addLearner)
				if c.activate != 0 {
					meta.FindNode(nodes, c.activate).State = meta.Active
				}
				applyMeta(conf, c)
				require.NotEmpty(t, conf.GetVoters(), "seed %d", seed)
				require.LessOrEqual(t, len(conf.GetVoters()), meta.MaxVoters)
			}
			able := 0
			for _, n := range nodes {
				id := n.GetNodeId()
				votes, learns := slices.Contains(conf.GetVoters(), id), slices.Contains(conf.GetLearners(), id)
				require.False(t, votes && learns, "seed %d: node %d", seed, id)
				if n.GetState() == meta.Active {
					able++
				}
				switch n.GetState() {
				case meta.Removed:
					require.False(t, (votes && len(conf.GetVoters()) > 1) || learns,
						"seed %d: node %d is removed", seed, id)
				case meta.Decommissioning:
					require.True(t, learns || (votes && len(conf.GetVoters()) == 1), "seed %d: node %d", seed, id)
				default:
					require.True(t, votes || learns, "seed %d: node %d", seed, id)
				}
			}
			if able >= 3 {
				require.GreaterOrEqual(t, len(conf.GetVoters()), 3, "seed %d: %d nodes are able to vote", seed, able)
			}
		}
	}
}

// Whatever the order in which servers joined, the loss of one of three zones, or of the racks or hosts
// of a single zone, leaves the meta group a quorum.
func TestPlanMetaSpreadsVoters(t *testing.T) {
	for seed := range uint64(300) {
		rnd := rand.New(rand.NewPCG(seed, 5))
		nodes, status := metaFixture(3*(2+rnd.Uint64N(3)), nil, nil)
		domainOf := map[uint64]string{}
		for i, position := range rnd.Perm(len(nodes)) {
			r := nodes[position]
			domain := string(rune('a' + i%3))
			domainOf[r.GetNodeId()] = domain
			r.Host = string(rune('a' + rnd.IntN(26)))
			*[]*string{&r.Zone, &r.Rack, &r.Host}[seed%3] = domain
		}
		conf := &raftpb.ConfState{Voters: ids(1, 2, 3)}
		for steps := 0; !planMeta(nodes, conf, status).none(); steps++ {
			require.Less(t, steps, 40, "seed %d: did not converge", seed)
			applyMeta(conf, planMeta(nodes, conf, status))
		}
		require.Len(t, conf.GetVoters(), meta.MaxVoters)
		for _, lost := range []string{"a", "b", "c"} {
			survives := func(id uint64) bool { return domainOf[id] != lost }
			require.True(t, majority(conf.GetVoters(), survives), "seed %d: %v in %v", seed, conf, domainOf)
		}
	}
}
