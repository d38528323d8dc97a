package main

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
)

func newRebalance(s *settings) *cobra.Command {
	var dry bool
	cmd := &cobra.Command{
		Use:   "rebalance",
		Short: "Show what is moved next, and have it moved",
		Long: `Shows the next moves of replicas and leaders, with the reason of each. A cluster that nodes joined moves
them by itself, a few at a time; one whose nodes were all named when it was made only after this was
said once. With --dry-run nothing is changed. Wants an operator's token.

On a cluster that was made with --peers the first such order that has something to move writes which
nodes there are into the log, where until then each went by its settings. That is for good: it is
refused while a node runs a version that does not understand it, and afterwards no such older version
can be started on any node's directory again. So before it, be sure not to go back to one.`,
		Example: `  kvctl rebalance --dry-run`,
		Args:    exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *client.Admin) error {
				r, err := a.Rebalance(ctx, dry)
				if err != nil {
					return err
				}
				var left []string
				if s.output != "json" && len(r.GetMoves()) == 0 && r.GetMoving() == 0 {
					if left, err = notMoved(ctx, a); err != nil {
						return err
					}
				}
				return s.printPlan(cmd, r, left)
			})
		},
	}
	cmd.Flags().BoolVar(&dry, "dry-run", false, "only show it")
	return cmd
}

// notMoved tells of each node that is to give something away what it still has.
func notMoved(ctx context.Context, a *client.Admin) (left []string, err error) {
	list, err := a.Members(ctx)
	for _, m := range list {
		n := m.GetNode()
		switch n.GetState() {
		case kvdv1.NodeState_NODE_STATE_DRAINING, kvdv1.NodeState_NODE_STATE_DECOMMISSIONING:
			if has := restOf(m, n.GetLeadersOnly()); has.count() > 0 {
				left = append(left, fmt.Sprintf("node %d is %s and still has %s", n.GetNodeId(), nodeState(n), has))
			}
		}
	}
	return left, err
}

// printPlan: left is what is still to be moved where no move is planned or under way.
func (s *settings) printPlan(cmd *cobra.Command, r *kvdv1.RebalanceResponse, left []string) error {
	type move struct {
		Shard  uint32 `json:"shard"`
		What   string `json:"what"` // replica or leader
		From   uint64 `json:"from"` // 0: none
		To     uint64 `json:"to"`   // 0: none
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
	if len(moves) > 0 {
		t := newTable(cmd.OutOrStdout(), "shard", "what", "from", "to", "reason")
		for _, m := range moves {
			t.AppendRow([]any{m.Shard, m.What, nodeOrNone(m.From), nodeOrNone(m.To), m.Reason})
		}
		t.Render()
	}
	for _, p := range r.GetProblems() {
		fmt.Fprintf(cmd.OutOrStdout(), "problem: %s\n", p)
	}
	out := cmd.OutOrStdout()
	switch n := r.GetMoving(); {
	case n == 1:
		fmt.Fprintln(out, "1 shard is on its way")
	case n > 1:
		fmt.Fprintf(out, "%d shards are on their way\n", n)
	case len(moves) > 0:
	case len(left) > 0:
		fmt.Fprintf(out, "nothing can be moved now: %s; kvctl cluster health says what stands in the way\n", strings.Join(left, "; "))
	case len(r.GetProblems()) > 0:
		fmt.Fprintln(out, "no move would mend that")
	default:
		fmt.Fprintln(out, "everything is where it belongs")
	}
	return nil
}
