package bench

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// A Failover describes gets during which leaders moved and a node was killed, all of which were correct.
type Failover struct {
	Verification
	LeaderMoves int `json:"leader_moves"`
}

// failoverSizes lists the sizes of the values: one that every replica serves, and two that only the leader does.
var failoverSizes = []int{64, 8 << 10, 128 << 10}

// RunFailover verifies gets over the client's transport while it moves the leaders of their shards, and
// then while the cluster replaces a leader that has crashed. The function kill must kill the node at an
// address, and return once it is dead.
//
// Unlike [Run], RunFailover disrupts the cluster, which must be a temporary one with three replicas per shard.
// It ignores cfg.Transports and cfg.Progress.
func RunFailover(ctx context.Context, cfg Config, kill func(address string) error) (Failover, error) {
	cluster, err := admin.Dial(cfg.Client.Config)
	if err != nil {
		return Failover{}, err
	}
	defer func() { _ = cluster.Close() }()
	client, err := core.Dial(ctx, cfg.Client)
	if err != nil {
		return Failover{}, err
	}
	defer func() { _ = client.Close() }()
	client.ConnectAll(ctx)
	// The writer has its own client, because the responses to puts would tell the reader of each new leader.
	writeClient, err := core.Dial(ctx, cfg.Client)
	if err != nil {
		return Failover{}, err
	}
	defer func() { _ = writeClient.Close() }()

	transport := cfg.Client.Transport
	r := newRunner(cfg, writeClient, map[string]store{transport: client}, cluster.Status)
	var registers []*register
	for _, size := range failoverSizes {
		registers = append(registers, newRegisters(r.prefix, 2, size)...)
	}
	if err := r.create(ctx, registers); err != nil {
		return Failover{}, err
	}

	var result Failover
	result.Verification, err = r.verify(ctx, registers, transport, func(ctx context.Context) error {
		// Each move is followed by a put that its reader has seen, so no move goes by without gets.
		end := time.Now().Add(5 * cfg.Duration)
		for n := 0; n < len(registers) || time.Now().Before(end); n++ {
			one := registers[n%len(registers)]
			moved, err := moveLeader(ctx, cluster, client.ShardOf(one.key))
			if err != nil {
				return err
			}
			if moved {
				result.LeaderMoves++
			}
			if err := awaitNewValues(ctx, one); err != nil {
				return err
			}
		}
		if err := killLeader(ctx, cluster, client.ShardOf(registers[0].key), kill); err != nil {
			return err
		}
		return awaitNewValues(ctx, registers...)
	})
	return result, err
}

// pollInterval is the time between two looks at a condition that a failover waits for.
const pollInterval = 5 * time.Millisecond

// awaitNewValues returns once a get of each register has returned a value whose put began after the call.
func awaitNewValues(ctx context.Context, registers ...*register) error {
	for _, r := range registers {
		inProgress := sequenceOf(*r.acknowledged.Load()) + 1
		for r.observed.Load() <= inProgress {
			if !syncutil.Sleep(ctx, pollInterval) {
				return ctx.Err()
			}
		}
	}
	return nil
}

// findReplicas waits until a shard has a leader. It returns that node's ID, and the IDs of the other nodes
// that have a replica.
func findReplicas(ctx context.Context, cluster *admin.Client, shard uint32) (leader uint64, others []uint64, _ error) {
	for {
		nodes, err := cluster.Shards(ctx, shard)
		if err != nil {
			return 0, nil, err
		}
		nodes = slices.DeleteFunc(nodes, func(n admin.NodeShards) bool { return len(n.Replicas) == 0 })
		i := slices.IndexFunc(nodes, func(n admin.NodeShards) bool { return n.Replicas[0].GetLeading() })
		if i >= 0 {
			for _, n := range slices.Concat(nodes[i+1:], nodes[:i]) {
				others = append(others, n.NodeID)
			}
			return nodes[i].NodeID, others, nil
		}
		if !syncutil.Sleep(ctx, pollInterval) {
			return 0, nil, ctx.Err()
		}
	}
}

// moveLeader transfers the leadership of a shard to its next replica. The cluster may decline, for example
// because it is moving that leader itself.
func moveLeader(ctx context.Context, cluster *admin.Client, shard uint32) (moved bool, err error) {
	_, others, err := findReplicas(ctx, cluster, shard)
	if err != nil || len(others) == 0 {
		return false, err
	}
	err = cluster.TransferLeader(ctx, shard, others[0])
	if errors.Is(err, kvd.ErrConflict) || errors.Is(err, kvd.ErrUnavailable) {
		return false, nil
	}
	return err == nil, err
}

// killLeader kills the node that leads a shard, and makes sure that it no longer answers.
func killLeader(ctx context.Context, cluster *admin.Client, shard uint32, kill func(address string) error) error {
	leader, _, err := findReplicas(ctx, cluster, shard)
	if err != nil {
		return err
	}
	answers := func(n admin.NodeStatus) bool { return n.NodeID == leader && n.Err == nil }
	nodes, err := cluster.Status(ctx)
	if err != nil {
		return err
	}
	i := slices.IndexFunc(nodes, answers)
	if i < 0 {
		return fmt.Errorf("find the address of node %d: %w", leader, kvd.ErrUnavailable)
	}
	if err := kill(nodes[i].Address); err != nil {
		return fmt.Errorf("kill node %d: %w", leader, err)
	}
	nodes, err = cluster.Status(ctx)
	if slices.ContainsFunc(nodes, answers) {
		return fmt.Errorf("kill node %d: it still answers; check that the launcher forwards the end of its input", leader)
	}
	return err
}
