package raft

import (
	"context"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

// A node whose disk or state machine stalls stops accepting bulk data for all groups, and catches
// up afterwards.
func TestBacklogLimit(t *testing.T) {
	const size, limit = 2 * smallAppendBytes, 8 * smallAppendBytes
	value := strings.Repeat("x", size)
	for _, stalled := range []string{"write", "apply"} {
		t.Run(stalled, func(t *testing.T) {
			m := newManual(t, 3, 3, func(c *Config) { c.MaxBacklogBytes = limit })
			m.elect(1, 0)
			m.elect(1, 1)
			m.elect(3, 2)
			leader, fast, slow := m.nodes[1], m.nodes[2], m.nodes[3]
			for i := range 20 {
				w := leader.propose(GroupID(i%2), value)
				for len(m.net) > 0 || leader.write() || leader.apply() || fast.write() || fast.apply() ||
					(stalled != "write" && slow.write()) {
					if len(m.net) > 0 {
						m.deliver(0)
					}
				}
				require.True(t, w.completed)
			}
			require.InDelta(t, limit, slow.host.backlog.bytes.Load(), 2*size)

			canceled, cancel := context.WithCancel(t.Context())
			cancel()
			g := slow.group(2)
			require.ErrorIs(t, g.propose(canceled, g.newProposal([]byte(value))).err, ErrOverloaded)
			require.ErrorIs(t, g.propose(canceled, g.newProposal([]byte("small"))).err, ErrOutcomeUnknown)

			m.ticks(10)
			for _, id := range m.groups {
				require.Equal(t, leader.group(id).applied.Load(), slow.group(id).applied.Load())
			}
			require.Zero(t, slow.host.backlog.bytes.Load())
		})
	}
}

// When a lagging follower sends a burst of responses, the leader limits the total size of the
// entries it loads from the logs, across all responses and groups.
func TestCatchUpIsThrottled(t *testing.T) {
	const size = 2 * smallAppendBytes
	m := newManual(t, 3, 8, func(c *Config) { c.MaxBacklogBytes = loadedShare * size })
	for _, id := range m.groups {
		m.elect(1, id)
	}
	leader, follower := m.nodes[1], m.nodes[3]
	m.cut = func(p packet) bool { return p.to == 3 }
	for _, id := range m.groups {
		leader.propose(id, strings.Repeat("x", size))
		m.settle()
	}
	leader.host.ReportUnreachable(3)
	m.cut = nil
	respond := func(kind raftpb.MessageType) (sent int64) {
		var burst []GroupMessage
		for _, id := range m.groups {
			g := follower.group(id)
			burst = append(burst, GroupMessage{Group: id, Message: &raftpb.Message{
				Type: &kind, From: new(uint64(3)), To: new(uint64(1)),
				Term: new(g.role.Load().Term), Index: new(g.applied.Load()),
			}})
		}
		leader.host.Step(burst)
		for _, p := range m.net {
			sent += dataBytes(p.gm.Message.GetEntries())
		}
		return sent
	}
	require.Zero(t, respond(raftpb.MsgHeartbeatResp), "repeated probes carry no entries")
	require.EqualValues(t, size+headerBytes, respond(raftpb.MsgAppResp))

	m.ticks(20)
	for _, id := range m.groups {
		require.Equal(t, leader.group(id).applied.Load(), follower.group(id).applied.Load())
	}
	require.Zero(t, leader.host.backlog.loaded.Load())
}
