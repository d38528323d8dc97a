package raft

import (
	"context"
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

// A goroutine that has processed a group for roundsPerPass rounds hands the remaining work to a
// background worker.
func TestTurnHandoff(t *testing.T) {
	m := newManual(t, 1, 1, nil)
	n := m.nodes[1]
	g := n.group(0)
	const want = 20
	did := 0
	var again func(*Group)
	again = func(g *Group) {
		if did++; did < want {
			g.inbox.addOp(again) // simulate a steady stream of new work
			g.kick()
		}
	}
	g.inbox.addOp(again)
	g.kick()
	require.Equal(t, roundsPerPass+1, did)
	for n.host.workStep(false) {
	}
	require.Equal(t, want, did)
	require.NotZero(t, n.host.Stats().WorkerHandoffs)
	require.True(t, g.turn.acquire(), "the turn should be free")
}

func TestTurn(t *testing.T) {
	var turn turn
	require.True(t, turn.acquire())
	require.False(t, turn.acquire())
	require.False(t, turn.acquire())
	require.False(t, turn.release(), "release should fail while work is pending")
	require.True(t, turn.release())
	require.True(t, turn.acquire())
	require.True(t, turn.release())
}

// When several groups are processed together, their messages share one Send call per node.
func TestOneSendPerNode(t *testing.T) {
	m := newManual(t, 3, 5, nil)
	for _, g := range m.groups {
		m.elect(1, g)
	}
	n := m.nodes[1]
	before := n.host.Stats()
	n.host.tick()
	after := n.host.Stats()
	require.EqualValues(t, 10, after.MessagesOut-before.MessagesOut)
	require.EqualValues(t, 2, after.SendCalls-before.SendCalls)
}

type onLog struct {
	slog.Handler
	f func()
}

func (o onLog) Enabled(context.Context, slog.Level) bool { return true }
func (o onLog) Handle(_ context.Context, r slog.Record) error {
	if r.Message == "raft: message dropped" {
		o.f()
	}
	return nil
}
func (o onLog) WithAttrs([]slog.Attr) slog.Handler { return o }
func (o onLog) WithGroup(string) slog.Handler      { return o }

// Two messages for a group arrive in one batch, and another goroutine finishes processing the group
// between them. Both must be processed.
func TestStepDrainsInbox(t *testing.T) {
	var between func()
	m := newManual(t, 3, 1, func(c *Config) { c.Logger = slog.New(onLog{f: func() { between() }}) })
	between = func() {}
	m.elect(1, 0)
	n := m.nodes[2]
	g := n.group(0)
	beat := func(to uint64) GroupMessage {
		return GroupMessage{Group: 0, Message: &raftpb.Message{
			Type: raftpb.MsgHeartbeat.Enum(),
			From: new(uint64(1)),
			To:   new(to),
			Term: new(g.Status().Term),
		}}
	}
	require.True(t, g.turn.acquire()) // simulate another goroutine processing the group
	between = func() {
		p := n.host.newPass()
		p.takeOver(g)
		p.run()
	}
	n.host.Step([]GroupMessage{beat(2), beat(77), beat(2)})
	require.Empty(t, g.inbox.take().messages, "a message was left in the inbox")
}
