package raft

import (
	"errors"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// settleUnapplied delivers messages and writes logs, but applies nothing.
func (m *manualCluster) settleUnapplied() {
	for busy := true; busy; {
		busy = false
		for len(m.net) > 0 {
			m.deliver(0)
			busy = true
		}
		for _, id := range m.ids() {
			for o := m.nodes[id]; o.work() || o.write(); {
				busy = true
			}
		}
	}
}

// A read completes even if the only follower is removed before confirming it.
func TestReadWhileTheLastPeerLeaves(t *testing.T) {
	m := newManual(t, 2, 1, nil)
	m.elect(1, 0)
	n := m.nodes[1]
	w := n.proposeConf(0, change(t, "r2"))
	m.settleUnapplied()
	require.Empty(t, w.done)
	r := n.read(0) // sends the heartbeat that confirms leadership for this read
	for n.apply() {
	}
	for range 100 {
		m.settle()
		m.tick(1)
	}
	require.NoError(t, (<-w.done).err)
	require.Equal(t, []uint64{1}, n.group(0).Status().Conf.GetVoters())
	later := n.read(0)
	m.settle()
	require.Len(t, later.done, 1)
	require.Len(t, r.done, 1, "the read did not complete")
}

// A read completes while a single-replica group moves to another node.
func TestReadWhileTheOnlyReplicaMoves(t *testing.T) {
	m := newManual(t, 1, 1, nil)
	m.addNode(2)
	m.elect(1, 0)
	m.nodes[1].proposeConf(0, change(t, "l2"))
	m.settle()
	m.ticks(3)
	m.nodes[1].proposeConf(0, &raftpb.ConfChangeV2{
		Transition: raftpb.ConfChangeTransitionJointExplicit.Enum(), Changes: change(t, "v2 r1").Changes,
	})
	m.settle()
	m.ticks(1)
	m.nodes[1].transfer(0, 2)
	m.settle()
	n := m.nodes[2]
	require.True(t, n.group(0).Status().Leading)
	w := n.proposeConf(0, &raftpb.ConfChangeV2{})
	m.settleUnapplied()
	require.Empty(t, w.done)
	r := n.read(0)
	for n.apply() {
	}
	m.ticks(100)
	require.NoError(t, (<-w.done).err)
	require.Equal(t, []uint64{2}, n.group(0).Status().Conf.GetVoters())
	require.True(t, n.group(0).Status().Leading)
	require.Len(t, r.done, 1, "the read did not complete")
}

// A leadership transfer never causes ErrOutcomeUnknown: in-flight proposals finish first, and new
// ones are rejected.
func TestTransferFinishesProposals(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startLive(t, 3, 1, nil, func(l *memLog) { l.syncDelay = 3 * time.Millisecond })
		var applied, unknown atomic.Int64
		var stop atomic.Bool
		var callers sync.WaitGroup
		for range 8 {
			callers.Go(func() {
				for !stop.Load() {
					lead := c.leader(0)
					_, _, err := lead.Propose(t.Context(), []byte("x"))
					switch {
					case err == nil:
						applied.Add(1)
					case errors.Is(err, ErrOutcomeUnknown):
						unknown.Add(1)
					default:
						<-time.After(time.Millisecond) // back off so that virtual time advances
					}
				}
			})
		}
		defer callers.Wait()
		defer stop.Store(true)
		for range 10 {
			lead := c.leader(0)
			term, done := lead.Status().Term, applied.Load()
			testutil.Eventually(t, "proposals to be applied", func() bool { return applied.Load() >= done+20 })
			require.NoError(t, lead.TransferLeader(t.Context(), 1+lead.h.cfg.NodeID%3))
			require.Equal(t, term+1, lead.Status().Term)
			require.Zero(t, unknown.Load())
		}
	})
}

// A leader that has lost its quorum steps down within its term, so responses to it are still valid.
func TestLateReadConfirmationIsValid(t *testing.T) {
	m := newManual(t, 3, 1, nil)
	m.elect(1, 0)
	leader := m.nodes[1]
	leader.read(0)
	for leader.group(0).Status().Leading {
		m.tick(1)
	}
	m.settle()
	require.Zero(t, leader.host.count.droppedInvalid.Load())
}

func TestSlowProposalsAreLogged(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var log strings.Builder
		m := newManual(t, 3, 1, func(c *Config) { c.Logger = slog.New(slog.NewTextHandler(&log, nil)) })
		m.elect(1, 0)
		m.nodes[1].propose(0, "fast")
		m.settle()
		host := m.nodes[1].host
		require.Empty(t, host.slow)

		for range maxUnloggedProposals + 1 {
			m.nodes[1].propose(0, "slow")
		}
		for m.nodes[1].work() {
		}
		time.Sleep(2 * time.Second)
		m.settleUnapplied()
		time.Sleep(time.Second)
		m.settle()

		// The proposals have completed without the logger.
		host.wg.Go(host.logSlowLoop)
		synctest.Wait()
		require.NoError(t, host.Close())
		const want = "applied=true duration=3s phases.queue=0s phases.replicate=2s phases.apply=1s"
		require.Equal(t, logutil.Burst, strings.Count(log.String(), want), log.String())
	})
}
