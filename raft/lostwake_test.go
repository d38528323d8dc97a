package raft

import (
	"context"
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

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

// Two messages for a group arrive in one batch, and another goroutine releases the group's turn
// between them. Both must be processed.
func TestStepDrainsInbox(t *testing.T) {
	var between func()
	m := newManual(t, 3, 1, func(c *Config) { c.Logger = slog.New(onLog{f: func() { between() }}) })
	between = func() {}
	m.elect(1, 0)
	n := m.nodes[2]
	g := n.group(0)
	beat := func(to uint64) GroupMessage {
		return GroupMessage{Group: 0, Message: &raftpb.Message{Type: raftpb.MsgHeartbeat.Enum(), From: new(uint64(1)), To: new(to), Term: new(g.Status().Term)}}
	}
	require.True(t, g.turn.acquire()) // simulate another goroutine holding the turn
	between = func() {
		p := n.host.newPass()
		p.takeOver(g)
		p.run()
	}
	n.host.Step([]GroupMessage{beat(2), beat(77), beat(2)})
	require.Empty(t, g.inbox.take().messages, "a message was left in the inbox")
}
