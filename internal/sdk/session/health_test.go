package session

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestHungNodeIsAvoidedUntilItAnswers(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, nil)
		n := f.c.Members.Session(3).Node()
		f.Locked(func() { f.Nodes[2].Hung = true })
		began := time.Now()
		ctx, _, stop := n.Watch(t.Context())
		<-ctx.Done()
		require.ErrorIs(t, stop(), ErrSlow)
		require.Less(t, time.Since(began), 700*time.Millisecond)

		for range 30 {
			time.Sleep(nodehealth.Penalty / 10)
			require.Equal(t, nodehealth.Failed, n.Health())
		}
		lastResort, _, stop := n.Watch(t.Context())
		time.Sleep(time.Second)
		require.NoError(t, lastResort.Err())
		require.NoError(t, stop())

		f.Locked(func() { f.Nodes[2].Hung = false })
		time.Sleep(pingTimeout + 2*probeInterval)
		require.Equal(t, nodehealth.Healthy, n.Health())
	})
}

func TestHeartbeatsReplaceProbes(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, nil)
		n := f.c.Members.Session(3).Node()
		ctx, heartbeat, stop := n.Watch(t.Context())
		for range 10 {
			heartbeat()
			time.Sleep(heartbeatInterval)
		}
		require.Zero(t, n.probes.comparedAt.Load())

		f.Locked(func() { f.Nodes[2].Hung = true })
		began := time.Now()
		<-ctx.Done()
		require.ErrorIs(t, stop(), ErrSlow)
		require.Less(t, time.Since(began), 700*time.Millisecond, "a missing heartbeat is like a late response")
	})
}
