package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func newTransfer(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:   "transfer SHARD NODE",
		Short: "Transfer a shard's leadership",
		Long: `Transfer the leadership of SHARD (0 for the meta group) to NODE. Writes that are
in flight complete first, and clients retry automatically. Requires an operator
token.

The cluster balances its leaders, so it may move this leader again at once,
unless its nodes run with --no-auto-balance.

The exit code is 3 if the shard or node does not exist, and 4 if NODE is not a
voter of the shard.`,
		Example: `  kvctl cluster transfer 7 2
  kvctl cluster shards 7`,
		Args: exactArgs("SHARD", "NODE"),
		RunE: func(cmd *cobra.Command, args []string) error {
			shard, err := parseShard(args[0])
			if err != nil {
				return err
			}
			node, err := parseNode(args[1])
			if err != nil {
				return err
			}
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				return s.transfer(ctx, cmd, a, shard, node)
			})
		},
	}
}

func (s *settings) transfer(ctx context.Context, cmd *cobra.Command, a *admin.Client, shard uint32, node uint64) error {
	start := time.Now()
	before, err := fetchShard(ctx, a, shard)
	if err != nil {
		return err
	}
	if err := a.TransferLeader(ctx, shard, node); err != nil {
		if errors.Is(err, kvd.ErrConflict) {
			if _, findErr := findNode(ctx, a, node); errors.Is(findErr, kvd.ErrNotFound) {
				err = findErr
			}
		}
		return fmt.Errorf("transfer leadership of shard %d to node %d: %w", shard, node, err)
	}
	after, err := fetchShard(ctx, a, shard)
	if err != nil {
		return err
	}
	result := map[string]uint64{"shard": uint64(shard), "from": before.Leader, "to": node, "term": after.Term}
	if before.Leader == node {
		return s.printResult(cmd, result, "node %d already leads shard %d", node, shard)
	}
	return s.printResult(cmd, result, "node %d now leads shard %d in term %d (previous leader: node %d, took %v)",
		node, shard, after.Term, before.Leader, time.Since(start).Round(time.Millisecond))
}

// fetchShard returns the current state of a shard.
func fetchShard(ctx context.Context, a *admin.Client, shard uint32) (shardRow, error) {
	nodes, err := a.Shards(ctx, shard)
	if err != nil {
		return shardRow{}, err
	}
	rows := shardRows(nodes)
	if len(rows) == 0 {
		return shardRow{}, fmt.Errorf("%w: no reachable node has a replica of shard %d; see kvctl cluster shards",
			kvd.ErrNotFound, shard)
	}
	return rows[0], nil
}
