package kv

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

func TestLeaseExpiresWithoutRenewal(t *testing.T) {
	const rounds = 3
	f := newFixture(t)
	f.cfg.LockTTL = rounds * ExpiryInterval
	call := func(req *kvdv1.LockRequest) *kvdv1.LockResponse {
		req.NamespaceId = 1
		if req.Action != kvdv1.LockRequest_ACTION_OPEN {
			req.Locks = []*kvdv1.LockRequest_Lock{{Key: []byte("k"), Mode: kvdv1.LockMode_LOCK_MODE_EXCLUSIVE}}
		}
		resp, err := f.Lock(t.Context(), admin, req)
		require.NoError(t, err)
		return resp
	}
	lease := call(&kvdv1.LockRequest{Action: kvdv1.LockRequest_ACTION_OPEN}).GetApplied()
	f.cfg.LockTTL = ExpiryInterval // as if a leader with another setting had taken over
	heldAfter := func(calls int) bool {
		for range calls {
			f.clock.Advance(ExpiryInterval)
			f.ExpireLeases(t.Context())
			f.ExpireLeases(t.Context()) // as after a delayed tick
		}
		return call(&kvdv1.LockRequest{Action: kvdv1.LockRequest_ACTION_TEST}).GetBlocker() != 0
	}

	for sequence := range uint64(2) {
		call(&kvdv1.LockRequest{Action: kvdv1.LockRequest_ACTION_UPDATE, Lease: lease, Sequence: sequence + 1})
		f.clock.Advance(100 * f.cfg.LockTTL)
		require.True(t, heldAfter(rounds+1))
	}
	for _, seen := range f.leaseTimers.shards {
		if seen != nil {
			seen.term++ // as if there had been another leader since
		}
	}
	require.True(t, heldAfter(rounds+1))
	require.False(t, heldAfter(1))
}

func TestInvalidLockRequests(t *testing.T) {
	const (
		open   = kvdv1.LockRequest_ACTION_OPEN
		update = kvdv1.LockRequest_ACTION_UPDATE
		test   = kvdv1.LockRequest_ACTION_TEST
		fence  = kvdv1.LockRequest_ACTION_FENCE
	)
	f := newFixture(t)
	f.cfg.Router = &router.Router{NodeID: 1}
	shared := &kvdv1.LockRequest_Lock{Key: []byte("k"), Mode: kvdv1.LockMode_LOCK_MODE_SHARED}
	unknown := &kvdv1.LockRequest_Lock{Key: []byte("k"), Mode: 3}
	for name, req := range map[string]*kvdv1.LockRequest{
		"no action":          {},
		"unreachable fence":  {Action: fence, Shard: 1, Fence: math.MaxUint64},
		"fence that is next": {Action: fence, Shard: 2, Fence: 1},
		"no shard":           {Action: fence},
		"unknown shard":      {Action: fence, Shard: 3},
		"open with a lock":   {Action: open, Locks: []*kvdv1.LockRequest_Lock{shared}},
		"open elsewhere":     {Action: open, Shard: 1},
		"update elsewhere":   {Action: update, Lease: 1, Sequence: 1, Shard: 1},
		"no lease":           {Action: update, Sequence: 1},
		"no sequence":        {Action: update, Lease: 1},
		"unknown mode":       {Action: update, Lease: 1, Sequence: 1, Locks: []*kvdv1.LockRequest_Lock{unknown}},
		"empty reservation":  {Action: update, Lease: 1, Sequence: 1, Reserve: &kvdv1.LockRequest_Reservation{}},
		"empty unreserve":    {Action: update, Lease: 1, Sequence: 1, Unreserve: [][]byte{nil}},
		"test of two":        {Action: test, Locks: []*kvdv1.LockRequest_Lock{shared, shared}},
	} {
		req.NamespaceId = 1
		_, err := f.Lock(t.Context(), admin, req)
		require.Contains(t,
			[]kvdv1.ErrorDetail_Reason{kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT, kvdv1.ErrorDetail_REASON_INVALID_KEY},
			rpcerr.ReasonOf(err), name)
	}
}
