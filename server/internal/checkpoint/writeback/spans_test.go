package writeback

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// An older leader compares write IDs as strings.
func TestSpansWaitForOlderServers(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		r := &spanRecorder{url: "s3://bucket/"}
		change := &kvdv1.Change{Key: layout.WriteBackKey(1, []byte("shard")), Index: 7, Version: 7, After: 5}
		plain := writeIDOf(r.scope, change).String()
		require.Equal(t, plain, r.writeID(change, false))

		var upgraded atomic.Bool
		go r.watchServers(t.Context(), func(context.Context) bool { return upgraded.Load() })
		writeIDAfter := func(allUpgraded bool) string {
			upgraded.Store(allUpgraded)
			time.Sleep(upgradeCheckInterval)
			synctest.Wait()
			return r.writeID(change, false)
		}
		require.Equal(t, plain, writeIDAfter(false))
		_, hasSpan := origin.ParseWriteSpan(writeIDAfter(true), "s3://bucket/shard")
		require.True(t, hasSpan)
		require.Equal(t, plain, writeIDAfter(false), "a server has returned to the old version")
	})
}
