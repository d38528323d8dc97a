package kv

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// FindReleased must not report a blob as gone if the entry that began it is committed but not
// yet applied. Otherwise garbage collection would delete the blob's chunks.
func TestFindReleasedIsLinearizable(t *testing.T) {
	f := newFixture(t)
	r, open, unknown := f.replicas.Get(1), []byte{15: 1}, []byte{15: 2}
	resume := r.Pause()
	defer resume()
	begun := make(chan error, 1)
	go func() {
		op := &kvdv1.BlobOp{Action: kvdv1.BlobOp_ACTION_BEGIN, Id: open}
		begun <- errOf(f.proposeBlob(t.Context(), 1, op, time.Minute))
	}()
	testutil.Eventually(t, "the entry commits", func() bool { return r.Raft.Status().Commit > r.AppliedIndex() })

	req := &kvdv1.BlobSet{Shard: 1, Ids: [][]byte{open, unknown}}
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer cancel()
	require.Error(t, errOf(f.FindReleased(ctx, req)))

	resume()
	require.NoError(t, <-begun)
	released, err := f.FindReleased(t.Context(), req)
	require.NoError(t, err)
	require.Equal(t, [][]byte{unknown}, released.GetDeleted())
}
