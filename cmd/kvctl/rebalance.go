package main

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/ops/drain"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func newRebalance(s *settings) *cobra.Command {
	var dry bool
	cmd := &cobra.Command{
		Use:   "rebalance",
		Short: "Show and start replica and leader moves",
		Long: `Show the next replica and leader moves, with the reason for each move. The
cluster normally makes these moves by itself. If its nodes run with
--no-auto-balance, this command starts the moves. Requires an operator token.`,
		Example: `  kvctl cluster rebalance --dry-run`,
		Args:    exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				r, err := a.Rebalance(ctx, dry)
				if err != nil {
					return err
				}
				var left []string
				if s.output != "json" && len(r.GetMoves()) == 0 && r.GetMoving() == 0 {
					if left, err = unfinishedDrains(ctx, a); err != nil {
						return err
					}
				}
				return s.printPlan(cmd, r, left)
			})
		},
	}
	cmd.Flags().BoolVar(&dry, "dry-run", false, "show the moves without starting them")
	return cmd
}

// unfinishedDrains describes the replicas and leaders that remain on each draining or
// decommissioning node.
func unfinishedDrains(ctx context.Context, a *admin.Client) (left []string, err error) {
	list, err := a.Members(ctx)
	for _, m := range list {
		n := m.GetNode()
		switch n.GetState() {
		case kvdv1.NodeState_NODE_STATE_DRAINING, kvdv1.NodeState_NODE_STATE_DECOMMISSIONING:
			if has := drain.Assigned(m, n.GetLeadersOnly()); !has.IsEmpty() {
				left = append(left, fmt.Sprintf("node %d is %s and still has %s", n.GetNodeId(), nodeState(n), has))
			}
		}
	}
	return left, err
}

// printPlan prints the planned moves. If nothing is moving, it prints the given descriptions of
// unfinished drains.
func (s *settings) printPlan(cmd *cobra.Command, r *kvdv1.RebalanceResponse, left []string) error {
	type move struct {
		Shard  uint32 `json:"shard"`
		Kind   string `json:"kind"` // replica or leader
		From   uint64 `json:"from"` // 0 if a replica is only added
		To     uint64 `json:"to"`   // 0 if a replica is only removed
		Reason string `json:"reason"`
	}
	moves := []move{}
	for _, m := range r.GetMoves() {
		what := "replica"
		if m.GetLeader() {
			what = "leader"
		}
		moves = append(moves, move{m.GetShard(), what, m.GetRemove(), m.GetAdd(), m.GetReason()})
	}
	if s.output == "json" {
		problems := append([]string{}, r.GetProblems()...)
		return printJSON(cmd.OutOrStdout(), map[string]any{"moves": moves, "problems": problems, "moving": r.GetMoving()})
	}
	out := s.textOut(cmd)
	if len(moves) > 0 {
		t := out.Table(terminal.Number("SHARD"), terminal.Word("KIND"), terminal.Number("FROM"), terminal.Number("TO"),
			terminal.Text("REASON"))
		for _, m := range moves {
			t.Append(m.Shard, m.Kind, nodeOrNone(m.From), nodeOrNone(m.To), m.Reason)
		}
		if err := t.Flush(); err != nil {
			return err
		}
	}
	for _, p := range r.GetProblems() {
		terminal.Fprintf(out, "problem: %s\n", p)
	}
	switch n := r.GetMoving(); {
	case n == 1:
		terminal.Fprintln(out, "1 shard is moving")
	case n > 1:
		terminal.Fprintf(out, "%d shards are moving\n", n)
	case len(moves) > 0:
	case len(left) > 0:
		terminal.Fprintf(out, "no move is possible: %s; run kvctl cluster health for details\n", strings.Join(left, "; "))
	case len(r.GetProblems()) > 0:
		terminal.Fprintln(out, "rebalancing cannot fix these problems")
	default:
		terminal.Fprintln(out, "the cluster is balanced")
	}
	return nil
}
