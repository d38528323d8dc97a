package audit

import (
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestFloodHidesNothing(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var out strings.Builder
		l := NewLog(slog.New(slog.NewTextHandler(&out, nil)), clock.System)
		alice := Caller{identity: identity{principal: "alice", tokenID: "1"}}
		bob := Caller{identity: identity{principal: "bob", tokenID: "2"}}
		const size = 1<<20 - recordBytes
		for i := range 1000 {
			alice.address = string(rune('a' + i%26)) // another connection has no budget of its own
			require.Equal(t, i < 32, l.Admit(alice, Changes, size) == nil)
			l.RecordDenial(alice, "Get")
		}
		require.NoError(t, l.Admit(alice, Requests, 0))
		require.NoError(t, l.Admit(bob, Changes, size))
		l.Record(alice, "Delete")
		l.RecordDenial(bob, "Get")
		require.Equal(t, 100, strings.Count(out.String(), "action=Get principal=alice"))
		require.Contains(t, out.String(), "action=Delete principal=alice")
		require.Contains(t, out.String(), "action=Get principal=bob")

		time.Sleep(time.Second)
		require.NoError(t, l.Admit(alice, Changes, size))
		require.Error(t, l.Admit(alice, Changes, size))
		for range 3 {
			time.Sleep(sweepInterval)
			l.Tick()
		}
		require.Equal(t, 1, strings.Count(out.String(), "action=Suppressed"))
		require.Contains(t, out.String(), "action=Suppressed principal=alice token_id=1 denials=900")
		require.Empty(t, l.budgets)
	})
}
