package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// shardRow describes a shard as reported by its leader or, without one, by its most up-to-date
// replica.
type shardRow struct {
	Shard    uint32       `json:"shard"`
	Leader   uint64       `json:"leader"` // 0 if there is no leader
	Term     uint64       `json:"term"`
	ConfigID uint64       `json:"config_id"`
	Voters   []uint64     `json:"voters"`
	Outgoing []uint64     `json:"voters_outgoing,omitempty"`
	Learners []uint64     `json:"learners"`
	Applied  uint64       `json:"applied"`
	Keys     uint64       `json:"keys"`
	Bytes    uint64       `json:"bytes"`
	Replicas []replicaRow `json:"replicas"`
}

type replicaRow struct {
	Node uint64 `json:"node"`
	// Lag is the number of entries by which the replica trails its leader, or nil if unknown.
	Lag      *uint64 `json:"lag_entries"`
	Resident uint64  `json:"resident_keys"`
	State    string  `json:"state"` // leader, follower, learner, snapshot, inactive or unreachable
}

func newShards(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:   "shards [SHARD...]",
		Short: "Show each shard's leader, replicas, size and lag",
		Long: `Show each shard as its leader sees it. A shard without a leader is shown as its
most up-to-date replica sees it. Shard 0 is the meta group. Requires an operator
token.

REPLICA LAG gives each replica's node and lag in log entries. For example, 3:12
means that the replica on node 3 is 12 entries behind, and 3:? means that its
lag is unknown.

A replica's state is leader, follower, learner, snapshot (receiving a snapshot),
inactive (not responding to its leader) or unreachable (not responding to
kvctl).`,
		Example: `  kvctl cluster shards
  kvctl cluster shards 1 2 -o json`,
		RunE: func(cmd *cobra.Command, args []string) error {
			var only []uint32
			for _, a := range args {
				n, err := parseShard(a)
				if err != nil {
					return err
				}
				only = append(only, n)
			}
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				nodes, err := a.Shards(ctx, only...)
				if err != nil {
					return err
				}
				rows := shardRows(nodes)
				for _, n := range only {
					if !slices.ContainsFunc(rows, func(r shardRow) bool { return r.Shard == n }) {
						return fmt.Errorf("%w: no reachable node has a replica of shard %d", kvd.ErrNotFound, n)
					}
				}
				return s.printShardRows(cmd, nodes, rows)
			})
		},
	}
}

func parseShard(s string) (uint32, error) {
	n, err := strconv.ParseUint(s, 10, 32)
	if err != nil {
		return 0, usagef("invalid shard ID %q: expected a positive integer, or 0 for the meta group; "+
			"see kvctl cluster shards", s)
	}
	return uint32(n), nil
}

// shardRows merges the nodes' replica reports into one row per shard.
func shardRows(nodes []admin.NodeShards) []shardRow {
	type report struct {
		node uint64
		*kvdv1.ShardReplica
	}
	byShard := map[uint32][]report{}
	for _, n := range nodes {
		for _, r := range n.Replicas {
			byShard[r.GetShard()] = append(byShard[r.GetShard()], report{n.NodeID, r})
		}
	}
	rows := []shardRow{}
	for number, all := range byShard {
		best := slices.MaxFunc(all, func(a, b report) int {
			if a.GetLeading() != b.GetLeading() && a.GetTerm() == b.GetTerm() {
				return map[bool]int{true: 1, false: -1}[a.GetLeading()]
			}
			return cmp.Or(cmp.Compare(a.GetTerm(), b.GetTerm()), cmp.Compare(a.GetApplied(), b.GetApplied()))
		})
		row := shardRow{
			Shard:    number,
			Leader:   best.GetLeaderNode(),
			Term:     best.GetTerm(),
			ConfigID: best.GetConfigId(),
			Voters:   best.GetVoters(),
			Outgoing: best.GetVotersOutgoing(),
			Learners: append([]uint64{}, best.GetLearners()...),
			Applied:  best.GetApplied(),
			Keys:     best.GetKeys(),
			Bytes:    best.GetBytes(),
		}
		members := slices.Concat(row.Voters, row.Outgoing, row.Learners)
		slices.Sort(members)
		for _, id := range slices.Compact(members) {
			r := replicaRow{Node: id, State: "unreachable"}
			for _, o := range best.GetFollowers() {
				// A match index of 0 means that the leader does not know the voter's progress, so
				// leave its lag unknown.
				if o.GetNodeId() == id && (o.GetMatch() > 0 || o.GetLearner()) {
					r.Lag = new(behind(best.GetApplied(), o.GetMatch()))
				}
			}
			for _, x := range all {
				if x.node == id {
					r.State = "follower"
					r.Resident = x.GetResidentKeys()
					r.Lag = new(behind(best.GetApplied(), x.GetApplied()))
				}
			}
			r.State = stateOf(r, best.ShardReplica)
			row.Replicas = append(row.Replicas, r)
		}
		rows = append(rows, row)
	}
	slices.SortFunc(rows, func(a, b shardRow) int { return cmp.Compare(a.Shard, b.Shard) })
	return rows
}

func behind(leader, follower uint64) uint64 { return leader - min(leader, follower) }

func stateOf(r replicaRow, best *kvdv1.ShardReplica) string {
	for _, o := range best.GetFollowers() {
		switch {
		case o.GetNodeId() != r.Node:
		case o.GetSnapshot():
			return "snapshot"
		case !o.GetActive() && r.State != "unreachable":
			return "inactive"
		}
	}
	switch {
	case r.State == "unreachable":
		return r.State
	case r.Node == best.GetLeaderNode():
		return "leader"
	case slices.Contains(best.GetLearners(), r.Node):
		return "learner"
	}
	return r.State
}

func (s *settings) printShardRows(cmd *cobra.Command, nodes []admin.NodeShards, rows []shardRow) error {
	if s.output == "json" {
		return printJSON(cmd.OutOrStdout(), rows)
	}
	for _, n := range nodes {
		if n.Err != nil {
			_, _ = terminal.Fprintf(cmd.ErrOrStderr(), "node %d is unreachable: %v\n", n.NodeID, n.Err)
		}
	}
	t := s.textOut(cmd).Table(
		terminal.Number("SHARD"), terminal.Number("LEADER"), terminal.Number("TERM").Wide(),
		terminal.Number("CONFIG").Wide(), terminal.Text("VOTERS"), terminal.Text("LEARNERS").Wide(),
		terminal.Number("KEYS"), terminal.Number("SIZE"), terminal.Text("REPLICA LAG"))
	for _, r := range rows {
		voters := ids(r.Voters)
		if len(r.Outgoing) > 0 {
			voters += " (joint consensus with outgoing voters " + ids(r.Outgoing) + ")"
		}
		var lags []string
		for _, x := range r.Replicas {
			lag := fmt.Sprintf("%d:?", x.Node)
			if x.Lag != nil {
				lag = fmt.Sprintf("%d:%d", x.Node, *x.Lag)
			}
			if x.State != "leader" && x.State != "follower" {
				lag += " " + x.State
			}
			lags = append(lags, lag)
		}
		t.Append(r.Shard, nodeOrNone(r.Leader), r.Term, r.ConfigID, voters, ids(r.Learners),
			r.Keys, humanize.IBytes(r.Bytes), strings.Join(lags, ", "))
	}
	return t.Flush()
}

func ids(list []uint64) string {
	var parts []string
	for _, id := range list {
		parts = append(parts, strconv.FormatUint(id, 10))
	}
	return strings.Join(parts, " ")
}
