package nemesis

import (
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/worker"
)

// fakeShards simulates four shards on three nodes whose logs begin at index first.
type shards struct {
	Control
	mu    sync.Mutex
	fills []worker.Fill
	acked func(fill int) int // number of writes acknowledged in the given fill
	first uint64
	cut   bool // each acknowledged fill truncates the log
}

func (s *shards) Status() (*worker.Status, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	st := &worker.Status{}
	for node := uint64(1); node <= 3; node++ {
		for shard := uint32(1); shard <= 4; shard++ {
			st.Replicas = append(st.Replicas, worker.Replica{Node: node, Shard: shard, Applied: 7, First: s.first})
		}
	}
	return st, nil
}

func (s *shards) Fill(f worker.Fill) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.fills = append(s.fills, f)
	want := int(f.Bytes) / f.Size
	n := min(want, s.acked(len(s.fills)))
	if s.cut && n > 0 {
		s.first += 7
	}
	if n < want {
		return n, errors.New("no leader")
	}
	return n, nil
}

// TestSnapshotWithoutQuorum checks that the fault restarts its node and does not try another.
func TestSnapshotGivesNodeBack(t *testing.T) {
	for name, acked := range map[string]func(int) int{
		"from the beginning": func(int) int { return 0 },
		"after a while":      func(fill int) int { return max(0, 3-fill) * 1000 },
	} {
		t.Run(name, func(t *testing.T) {
			e := started(t)
			before := pids(e)
			c := &shards{acked: acked, first: 1}
			f := one(t.Context(), t, &Runner{Env: e, Ctl: c}, Event{Kind: Snapshot, Seed: 1})
			require.False(t, f.Seen)
			require.False(t, f.Interrupted)
			require.Equal(t, []uint64{2}, f.Nodes)
			require.Contains(t, f.Detail, "nemesis: no quorum")
			after := pids(e)
			require.NotZero(t, after[1], "node 2 must be restarted")
			require.NotEqual(t, before[1], after[1])
			require.Equal(t, []int{before[0], before[2]}, []int{after[0], after[2]}, "other nodes must not be killed")
			require.Equal(t, time.Millisecond, c.fills[0].Patience, "the worker must use the same timeout")
		})
	}
}

func TestShortLossOfQuorumIsWaitedFor(t *testing.T) {
	c := &shards{acked: func(fill int) int { return map[bool]int{true: 1000}[fill > 3] }, first: 1, cut: true}
	r := &Runner{Ctl: c, patient: time.Hour}
	wrote, err := r.outrun(t.Context(), 1, 7, 2)
	require.NoError(t, err)
	require.Len(t, c.fills, 5, "want three failed fills and two successful ones")
	require.EqualValues(t, 2*bulkPiece, wrote)
}

func TestReplaceGivesNodeBack(t *testing.T) {
	e := orderly(t)
	c := newCouncil(e)
	f := one(c.endAfter(t, 5), t, &Runner{Env: e, Ctl: deafCouncil{c}}, Event{Kind: Replace})
	require.False(t, f.Seen)
	require.NotZero(t, e.Node(2).PID())
	require.True(t, e.Node(2).Leaving())
}

// uncountedNetwork applies cuts but fails to count dropped packets.
type blind struct{ *wires }

func (blind) Dropped() (uint64, error) { return 0, errors.New("nft") }

func TestUncountedCutIsTakenBack(t *testing.T) {
	w := &wires{}
	f := one(t.Context(), t, &Runner{Env: processes(t), net: blind{w}}, Event{Kind: Halves})
	require.False(t, f.Seen)
	require.NotZero(t, w.most)
	require.Empty(t, w.cuts)
}
