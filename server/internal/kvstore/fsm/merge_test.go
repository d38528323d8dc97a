package fsm

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func asLog(op *kvdv1.PutOp) { op.Log = true }

// queuedData returns the data of the inline changes as "key=data", and "key=" for a delete.
func (r *fixture) queuedData() (all []string) {
	for _, c := range r.queued() {
		var data []byte
		if !c.Delete {
			var err error
			data, err = r.shard.Queue(1).Data(c)
			require.NoError(r.t, err)
		}
		all = append(all, fmt.Sprintf("%s=%s", c.Key[len(written("")):], data))
	}
	return all
}

func TestOnlyAdjacentUnsentPutsMerge(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	first := r.putWriteBack("k", "1").Version
	r.putWriteBack("log", "a", asLog)
	r.putWriteBack("k", "2")
	r.putWriteBack("log", "ab", asLog)
	require.Equal(t, []string{"k=2", "log=ab"}, r.queuedData())
	require.Equal(t, first, r.queued()[0].Index, "a flush of the first write must still wait")

	r.step(kvdv1.WriteBackOp_ACTION_FREEZE, first, "")
	r.putWriteBack("k", "3")
	r.putWriteBack("other", "x")
	r.putWriteBack("k", "4")
	r.deleteWriteBack("k", 0)
	require.Equal(t, []string{"k=2", "log=ab", "k=3", "other=x", "k=4", "k="}, r.queuedData())
}

func TestAppendDoesNotReadOtherLogs(t *testing.T) {
	keysRead := func(logs int) uint64 {
		r := newFixture(t, defaultWriterLimits, 8<<20)
		for i := range logs {
			r.putWriteBack(fmt.Sprint(i), "a", asLog)
		}
		before := r.eng.Metrics().KeysRead
		r.putWriteBack("0", "ab", asLog)
		read := r.eng.Metrics().KeysRead - before
		require.Len(t, r.queued(), logs, "the append was merged")
		return read
	}
	require.Equal(t, keysRead(2), keysRead(50))
}

func TestMergeReleasesALargeValue(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	r.putLarge(1, "k", "first")
	r.putLarge(2, "k", "second")
	require.EqualValues(t, len("second"), r.shard.Usage(1).DirtyBytes)
	require.False(t, r.survivesSweep(1, 1000) && r.survivesSweep(1, 2000))
}

func TestVersionsOfALogShareTheirBytes(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 8<<20)
	var steps []uint64
	for i := 1; i <= 4; i++ {
		r.putWriteBack("log", strings.Repeat("a", i), asLog)
		steps = append(steps, r.putWriteBack(fmt.Sprint(i), "").Version)
	}
	r.putWriteBack("log", "aaaaa", asLog)
	r.putWriteBack("log", "b", asLog) // it was truncated
	want := []string{"log=a", "1=", "log=aa", "2=", "log=aaa", "3=", "log=aaaa", "4=", "log=aaaaa", "log=b"}
	require.Equal(t, want, r.queuedData())
	require.EqualValues(t, 6, r.shard.Usage(1).DirtyBytes)

	// Freezing takes the newest version whose preceding changes have left.
	r.step(kvdv1.WriteBackOp_ACTION_FINISH, steps[0], "v")
	r.step(kvdv1.WriteBackOp_ACTION_FINISH, steps[1], "v")
	r.step(kvdv1.WriteBackOp_ACTION_FREEZE, r.queued()[0].Index, "")
	require.Equal(t, want[4:], r.queuedData())

	restored := newFixture(t, defaultWriterLimits, 8<<20)
	r.send(restored)
	require.Equal(t, r.shard.Usage(1), restored.shard.Usage(1))
}
