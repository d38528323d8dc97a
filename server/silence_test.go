package server

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// How long a node was not heard is known while its connection lasts, and after that.
func TestSilence(t *testing.T) {
	now := time.Unix(1000, 0)
	pass := func(d time.Duration) { now = now.Add(d) }
	b := newBoots(func() time.Time { return now })
	silent := func(want time.Duration) {
		t.Helper()
		d, ever := b.silent(1)
		require.True(t, ever)
		require.Equal(t, want, d)
	}
	_, ever := b.silent(1)
	require.False(t, ever, "nobody has spoken yet")
	first := b.enter(1, 10, false)
	pass(time.Second)
	silent(time.Second)
	second := b.enter(1, 10, false) // the stream was broken, and this end does not know it yet
	silent(0)
	pass(2 * time.Second)
	second.heard(now)
	pass(3 * time.Second)
	silent(3 * time.Second)
	b.leave(1, second)
	silent(3 * time.Second)
	b.leave(1, first)
	pass(time.Second)
	silent(4 * time.Second)
	require.False(t, b.hears(1))
	_, ever = b.silent(2)
	require.False(t, ever)
}

// A node that runs is heard all the time. One that hangs keeps its connection, and is shown
// as live and silent; one that is stopped as silent alone.
func TestMembersShowSilence(t *testing.T) {
	c := startTwinCluster(t)
	began := time.Now()
	eventually(t, "some time has passed, and all are heard", func() bool {
		for _, m := range c.members(1).GetMembers() {
			if !m.GetLive() || m.LastSeenAgoMs == nil || m.GetLastSeenAgoMs() > 400 {
				return false
			}
		}
		return time.Since(began) > time.Second
	})
	c.stopNode(0)
	eventually(t, "the node that stopped is silent", func() bool { m := c.member(1); return !m.GetLive() && m.GetLastSeenAgoMs() > 500 })

	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	var ends []func() error
	for to := 1; to <= 2; to++ { // one of them leads group 0
		ends = append(ends, c.raw(ctx, 0, to, 77)) // it opens a stream and says nothing more
		c.hears(to, 0)
	}
	eventually(t, "the one that hangs is live and silent", func() bool { m := c.member(1); return m.GetLive() && m.GetLastSeenAgoMs() > 500 })
	cancel()
	for _, ended := range ends {
		require.Error(t, ended())
	}
}
