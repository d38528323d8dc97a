// Package proposal submits commands to Raft groups.
//
// A proposal in flight during a leadership transfer has an unknown outcome. Every proposal
// therefore registers with lifecycle.State.Proposals, so that shutdown can wait for all of them
// before it transfers leadership.
//
// A server stops at an entry that it cannot apply. A new kind of entry is therefore refused here until
// every server can apply it (see meta.Client.Upgrade).
package proposal

import (
	"context"
	"fmt"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// Group is the part of a raft.Group that accepts proposals.
type Group interface {
	Propose(ctx context.Context, data ...[]byte) (result any, index uint64, err error)
	Status() raft.Status
}

// Submit proposes cmd to g, the group of the given shard (0 for the group that stores cluster
// metadata), and waits until it is applied. It returns the state machine's result and the Raft log
// index. The result is nil if the entry was applied as part of a Raft snapshot. Errors are gRPC
// status errors.
func Submit(
	ctx context.Context, life *lifecycle.State, shard uint32, g Group, cmd *kvdv1.Command,
) (result any, index uint64, err error) {
	if life.BeforeProposal != nil {
		life.BeforeProposal(ctx, cmd)
	}
	data, err := begin(life, shard, cmd)
	if err != nil {
		return nil, 0, err
	}
	defer life.Proposals.Leave()
	result, index, err = g.Propose(ctx, data...)
	return result, index, rpcerr.FromRaft(err, shard, g)
}

// Add is like Submit but adds the proposal to batch b instead of waiting for it. Unless Add returns
// an error, the done callback receives the outcome; see raft.Batch.Add.
func Add(
	b *raft.Batch, life *lifecycle.State, shard uint32, g *raft.Group, cmd *kvdv1.Command,
	done func(result any, index uint64, err error),
) (*raft.Proposal, error) {
	data, err := begin(life, shard, cmd)
	if err != nil {
		return nil, err
	}
	return b.Add(g, func(result any, index uint64, err error) {
		life.Proposals.Leave()
		done(result, index, rpcerr.FromRaft(err, shard, g))
	}, data...), nil
}

// begin encodes cmd and registers the proposal as in flight, so that shutdown waits for it. It
// fails if the node has stopped accepting proposals, or if a server may be unable to apply cmd.
func begin(life *lifecycle.State, shard uint32, cmd *kvdv1.Command) ([][]byte, error) {
	if !isAllowed(life, cmd) {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
			"shard %d: the change needs log entries of format %d; start every server with this version of kvd",
			shard, cmd.GetFormat())
	}
	data, err := protoalias.Marshal(cmd)
	if err != nil {
		panic(fmt.Sprintf("proposal: encode command: %v", err))
	}
	if !life.Proposals.Enter() {
		return nil, rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 20*time.Millisecond,
			"shard %d: node is transferring leadership before shutdown; retry later", shard)
	}
	return protoalias.Parts(data), nil
}

// isAllowed reports whether every server can apply cmd. The proposer of an upgrade has asked them.
func isAllowed(life *lifecycle.State, cmd *kvdv1.Command) bool {
	if cmd.GetFormat() == 0 || cmd.GetUpgrade() != nil {
		return true
	}
	return life.EntryFormat != nil && cmd.GetFormat() <= life.EntryFormat()
}
