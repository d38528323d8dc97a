package nemesis

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/env"
	"github.com/kvd-io/kvd/jepsen/worker"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestFindMember(t *testing.T) {
	all := []worker.Member{
		{Node: 1, Address: "a:1", State: removed}, {Node: 2, Address: "b:1", State: active},
		{Node: 5, Address: "a:1", State: "joining"},
	}
	n := &env.Node{ID: 1, Address: "a:1"}
	m, err := findMember(all, n)
	require.NoError(t, err)
	require.Equal(t, uint64(5), m.Node)
	n.Joined(1)
	m, err = findMember(all, n)
	require.NoError(t, err)
	require.Equal(t, removed, m.State, "a known ID takes precedence over the address")
	n.Joined(3)
	_, err = findMember(all, n)
	require.Error(t, err)
	_, err = findMember(all, &env.Node{ID: 9, Address: "c:1"})
	require.ErrorContains(t, err, "node 9")
}

// TestQuiet checks that a slow replica move holds back other faults for a bounded time.
func TestQuiet(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		for _, c := range []struct {
			took time.Duration
			want bool
		}{
			{took: 0, want: false},
			{took: disruptPeriod - 1, want: false},
			{took: disruptPeriod + 1, want: true},
			{took: disruptPeriod + quietPeriod - 1, want: true},
			{took: disruptPeriod + quietPeriod, want: false},
			{took: moveTimeout, want: false},
		} {
			require.Equal(t, c.want, quietAfter(c.took), "%v", c.took)
		}
		r := &Runner{}
		r.waitWhileQuiet(t.Context()) // returns immediately
		r.quiet.Store(true)
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(2*pollInterval, cancel)
		r.waitWhileQuiet(ctx)
		require.Error(t, ctx.Err(), "waitWhileQuiet returned while quiet was set")
		_, err := r.await(t.Context(), 0, "nothing", func() error { return errors.New("not yet") })
		require.ErrorContains(t, err, "not yet")
		require.False(t, r.quiet.Load(), "Runner.await must let other faults resume")
		calls := 0
		_, err = r.await(t.Context(), moveTimeout, "something", func() error {
			if calls++; calls < 3 {
				return errors.New("not yet")
			}
			return nil
		})
		require.NoError(t, err)
		require.Equal(t, 3, calls)
	})
}
