package fsm

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func TestQueuedPutsCausePathConflicts(t *testing.T) {
	sender := newFixture(t, defaultWriterLimits, 8<<20)
	sender.putWriteBack("a/b/c", "")
	r := newFixture(t, defaultWriterLimits, 8<<20)
	sender.send(r)
	refuses := func(name string) bool {
		result := r.putWriteBack(name, "", func(op *kvdv1.PutOp) { op.Hierarchical = true })
		return result.Outcome == kvdv1.WriteOutcome_WRITE_OUTCOME_PATH_CONFLICT
	}
	for _, name := range []string{"a", "a/b", "a/b/c/", "a/b/c/d/e"} {
		require.True(t, refuses(name), name)
	}
	for _, name := range []string{"a/", "a/b/c", "a/bc"} {
		require.False(t, refuses(name), name)
	}
	r.deleteWriteBack("a/b/c", 0)
	require.False(t, refuses("a/b"))
	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, r.putWriteBack("a", "").Outcome, "in a bucket")

	for _, c := range r.queued() {
		r.step(kvdv1.WriteBackOp_ACTION_FINISH, c.Index, "v")
	}
	require.Empty(t, r.shard.queueIndex.under)
}
