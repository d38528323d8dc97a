package raft

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// After roundsPerPass, the holder of a turn hands the remaining work to a worker.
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

// A pass makes one Send call per node.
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
