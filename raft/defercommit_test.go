package raft

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// delayLoop calls its callback exactly once per signal, after the delay.
func TestDelayLoop(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		h := &Host{cfg: Config{Clock: clock.System}, done: make(chan struct{})}
		wake, began := make(chan struct{}, 1), time.Now()
		var steps []time.Duration
		ended := make(chan struct{})
		go func() {
			defer close(ended)
			h.delayLoop(wake, 3*time.Millisecond, func() bool {
				steps = append(steps, time.Since(began))
				return true
			})
		}()
		for range 2 {
			wake <- struct{}{}
			<-time.After(10 * time.Millisecond)
			synctest.Wait()
		}
		wake <- struct{}{}
		close(h.done) // closing interrupts the delay
		<-ended
		require.Equal(t, []time.Duration{3 * time.Millisecond, 13 * time.Millisecond}, steps)
	})
}

// A new commit index is sent with the next append, or alone after the delay.
func TestCommitDelay(t *testing.T) {
	m := newManual(t, 3, 1, func(c *Config) { c.CommitDelay = 1 })
	leader := m.nodes[1]
	leader.group(0).Campaign()
	m.settle()
	require.True(t, leader.group(0).Status().Leading)

	empties := func() (n int) {
		for _, s := range m.net {
			if s.gm.Message.GetType() == raftpb.MsgApp && len(s.gm.Message.GetEntries()) == 0 {
				n++
			}
		}
		return n
	}
	// run does all work except sending deferred messages.
	run := func() {
		for busy := true; busy; {
			busy = false
			for len(m.net) > 0 {
				require.Zero(t, empties(), "commit notification was not deferred")
				m.deliver(0)
				busy = true
			}
			for _, id := range m.ids() {
				for n := m.nodes[id]; n.work() || n.write() || n.apply(); {
					busy = true
				}
			}
		}
	}
	applied := func(id NodeID) uint64 { return m.nodes[id].group(0).Status().Applied }

	before := applied(1)
	leader.propose(0, "a")
	run()
	require.Equal(t, before+1, applied(1))
	require.Equal(t, before, applied(2), "followers wait for the next append")
	leader.propose(0, "b")
	run()
	require.Equal(t, before+1, applied(2), "the second append should commit the first")

	require.True(t, leader.sendDeferred())
	require.Equal(t, 2, empties())
	m.settle()
	require.Equal(t, before+2, applied(2))
	require.Equal(t, before+2, applied(3))
	require.False(t, leader.sendDeferred())
}

// A write costs each follower one append and one response. The commit notifications of all groups
// follow together.
func TestCommitsAreBatched(t *testing.T) {
	m := newManual(t, 3, 2, func(c *Config) { c.CommitDelay = 1 })
	for g := range 2 {
		m.nodes[1].group(GroupID(g)).Campaign()
		m.settle()
	}
	sent := map[raftpb.MessageType]int{}
	// run does all work without firing ticks or timers.
	run := func() {
		for busy := true; busy; {
			busy = false
			for len(m.net) > 0 {
				sent[m.net[0].gm.Message.GetType()]++
				m.deliver(0)
				busy = true
			}
			for _, id := range m.ids() {
				for n := m.nodes[id]; n.work() || n.write() || n.apply(); {
					busy = true
				}
			}
		}
	}
	// lag returns the number of committed entries that node 2 has not applied.
	lag := func(g GroupID) uint64 {
		return m.nodes[1].group(g).Status().Applied - m.nodes[2].group(g).Status().Applied
	}
	const writes, followers = 10, 2
	for i := range writes {
		m.nodes[1].propose(GroupID(i%2), "a")
		run()
	}
	require.Equal(t, followers*writes, sent[raftpb.MsgApp])
	require.Equal(t, followers*writes, sent[raftpb.MsgAppResp])
	require.Equal(t, []uint64{1, 1}, []uint64{lag(0), lag(1)})

	sends := m.nodes[1].host.count.sendCalls.Load()
	m.nodes[1].sendDeferred()
	require.Equal(t, sends+followers, m.nodes[1].host.count.sendCalls.Load())
	run()
	require.Equal(t, []uint64{0, 0}, []uint64{lag(0), lag(1)})
}

// A commit notification does not wake the follower's log writer. The response is sent with the next
// batch or tick.
func TestCommitAckIsDeferred(t *testing.T) {
	m := newManual(t, 3, 1, func(c *Config) { c.CommitDelay = 1 })
	leader, follower := m.nodes[1], m.nodes[2]
	leader.group(0).Campaign()
	m.settle()
	woken := func() bool {
		select {
		case <-follower.host.writer.wake:
			return true
		default:
			return false
		}
	}
	// deliverAll delivers all messages and counts node 2's acknowledgments.
	deliverAll := func() (answers int) {
		for len(m.net) > 0 {
			if p := m.net[0]; p.from == 2 && p.gm.Message.GetType() == raftpb.MsgAppResp {
				answers++
			}
			m.deliver(0)
		}
		return answers
	}
	woken()
	leader.propose(0, "a")
	deliverAll()
	require.True(t, woken(), "an append with entries should wake the writer")
	for _, id := range m.ids() {
		m.nodes[id].write()
	}
	require.Equal(t, 1, deliverAll())
	require.True(t, leader.apply())

	require.True(t, leader.sendDeferred())
	require.Zero(t, deliverAll())
	require.False(t, woken(), "a commit notification should not wake the writer")
	follower.host.tick()
	require.True(t, woken())
	follower.write()
	require.Equal(t, 1, deliverAll(), "the response should be sent after the tick")
}
