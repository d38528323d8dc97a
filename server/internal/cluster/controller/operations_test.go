package controller

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

func TestValidateStateChange(t *testing.T) {
	const active, draining, decommissioning = meta.Active, meta.Draining, meta.Decommissioning
	for name, tc := range map[string]struct {
		from, to        kvdv1.NodeState
		others          uint64 // number of active nodes other than the one whose state changes
		leadersOnly, ok bool
	}{
		"drain":                       {from: active, to: draining, others: 3, ok: true},
		"drain leaves too few":        {from: active, to: draining, others: 2},
		"drain leaders":               {from: active, to: draining, others: 1, leadersOnly: true, ok: true},
		"drain leaders of last node":  {from: active, to: draining, leadersOnly: true},
		"undo drain":                  {from: draining, to: active, ok: true},
		"undo drain of joining node":  {from: meta.Joining, to: active, others: 3},
		"decommission again":          {from: decommissioning, to: decommissioning, others: 3, ok: true},
		"decommission leaves too few": {from: active, to: decommissioning, others: 2},
		"undo decommission":           {from: decommissioning, to: active, others: 3},
	} {
		nodes := newTestView(1 + tc.others).nodes
		nodes[0].State = tc.from
		err := validateStateChange(nodes, 3, &kvdv1.NodeStateChange{NodeId: 1, To: tc.to, LeadersOnly: tc.leadersOnly})
		require.Equal(t, tc.ok, err == nil, "%s: %v", name, err)
	}
}

func TestValidateTransfer(t *testing.T) {
	const invalid, notReady = kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT, kvdv1.ErrorDetail_REASON_NOT_READY
	st := raft.Status{
		Conf:      &raftpb.ConfState{Voters: ids(1, 2, 3, 4), Learners: ids(5)},
		Followers: []raft.FollowerProgress{{Node: 2, Active: true}, {Node: 3}, {Node: 4, Active: true, Snapshot: true}},
	}
	require.NoError(t, validateTransfer(st, 2, meta.Active))
	require.Equal(t, invalid, rpcerr.ReasonOf(validateTransfer(st, 2, meta.Draining)))
	for to, want := range map[uint64]kvdv1.ErrorDetail_Reason{3: notReady, 4: notReady, 5: invalid, 6: invalid} {
		require.Equal(t, want, rpcerr.ReasonOf(validateTransfer(st, to, meta.Active)), "node %d", to)
	}
	st.PriorCommit = raft.MaxFollowerLag + 1
	require.Equal(t, notReady, rpcerr.ReasonOf(validateTransfer(st, 2, meta.Active)), "node 2 lacks entries")
}
