package logutil

import (
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestTrace(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		trace := StartTrace("a")
		for _, name := range []string{"b", "b", "c", "d", "too many"} {
			time.Sleep(time.Second)
			trace.Enter(name)
		}
		time.Sleep(2 * time.Second)
		var log strings.Builder
		slog.New(slog.NewTextHandler(&log, nil)).Warn("slow", trace.Attr())
		require.Contains(t, log.String(), "msg=slow duration=7s phases.a=1s phases.b=2s phases.c=1s phases.d=3s\n")
	})
}

func TestTraceOfAFastOperationDoesNotAllocate(t *testing.T) {
	require.Zero(t, testing.AllocsPerRun(100, func() {
		trace := StartTrace("a")
		trace.Enter("b")
		if trace.Elapsed() >= time.Hour {
			t.Log(trace.Attr())
		}
	}))
}
