package kv

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func TestLeaseExpiresWithoutRenewal(t *testing.T) {
	const rounds = 3
	f := newFixture(t)
	f.cfg.LockTTL = rounds * ExpiryInterval
	call := func(req *kvdv1.LockRequest) *kvdv1.LockResponse {
		req.NamespaceId = 1
		req.Locks = []*kvdv1.LockRequest_Lock{{Key: []byte("k"), Mode: kvdv1.LockMode_LOCK_MODE_EXCLUSIVE}}
		resp, err := f.Lock(t.Context(), admin, req)
		require.NoError(t, err)
		return resp
	}
	lease := call(&kvdv1.LockRequest{Action: kvdv1.LockRequest_ACTION_OPEN}).GetApplied()
	heldAfter := func(calls int) bool {
		for range calls {
			f.ExpireLeases(t.Context())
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
