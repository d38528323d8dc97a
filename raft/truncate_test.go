package raft

import (
	"encoding/json"
	"fmt"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

// Each entry in this test has a size of markBytes. The log has 1000 entries and retains 100, so it
// is normally truncated at index 900.
func TestTruncationIndex(t *testing.T) {
	const last, small, large = 1000, 150 * markBytes, 450 * markBytes
	at := func(match uint64) FollowerProgress { return FollowerProgress{Node: 2, Match: match, Active: true} }
	silent := func(match uint64) FollowerProgress { return FollowerProgress{Node: 2, Match: match} }
	type need struct {
		index    uint64
		released bool // the snapshot was delivered
	}
	for _, c := range []struct {
		name      string
		durable   uint64 // durable applied index; defaults to the last index
		first     uint64 // first log index; defaults to 1
		state     uint64
		bytes     uint64 // LogRetainBytes divided by the entry size, or 0 for no limit
		followers []FollowerProgress
		need      *need
		low       bool
		want      uint64
		exceeded  bool
	}{
		{name: "entry limit", state: small, want: 900},
		{name: "byte limit", state: small, bytes: 30, want: 970},
		{name: "limited by durable index", durable: 300, state: small, want: 300},
		{name: "lagging follower", state: small, followers: []FollowerProgress{at(860), at(1000)}, want: 860},
		{name: "slowest follower", state: large, followers: []FollowerProgress{at(860), at(600), at(1000)}, want: 600},
		{name: "inactive follower", state: large, followers: []FollowerProgress{silent(860)}, want: 900},
		{
			name:      "follower before start of log",
			first:     10,
			state:     2000 * markBytes,
			followers: []FollowerProgress{at(5)},
			want:      900,
		},
		{name: "follower at start of log", first: 10, state: 2000 * markBytes, followers: []FollowerProgress{at(9)}, want: 9},
		{name: "snapshot as large as log", state: large, followers: []FollowerProgress{at(550)}, want: 550},
		{name: "snapshot smaller than log", state: large, followers: []FollowerProgress{at(549)}, want: 900},
		{name: "snapshot smaller for one follower", state: large, followers: []FollowerProgress{at(400), at(700)}, want: 700},
		{name: "empty state", followers: []FollowerProgress{at(899)}, want: 900},
		{name: "follower within retention", followers: []FollowerProgress{at(950)}, want: 900},
		{name: "low disk space", state: large, low: true, followers: []FollowerProgress{at(860)}, want: 900},
		{name: "snapshot in flight", state: large, followers: []FollowerProgress{at(0)}, need: &need{index: 700}, want: 700},
		{
			name:      "resumable snapshot for inactive follower",
			state:     large,
			followers: []FollowerProgress{silent(0)},
			need:      &need{index: 700},
			want:      700,
		},
		{
			name:      "new snapshot smaller than held log",
			state:     small,
			followers: []FollowerProgress{at(0)},
			need:      &need{index: 700},
			want:      700,
		},
		{
			name:      "new snapshot smaller than log after installation",
			state:     small,
			followers: []FollowerProgress{at(720)},
			need:      &need{index: 700, released: true},
			want:      720,
		},
		{
			name:      "held log above its limit",
			state:     small,
			bytes:     5,
			followers: []FollowerProgress{at(0)},
			need:      &need{index: 700},
			want:      995,
			exceeded:  true,
		},
		{
			name:      "held log with low disk space",
			state:     large,
			low:       true,
			followers: []FollowerProgress{at(0)},
			need:      &need{index: 700},
			want:      900,
			exceeded:  true,
		},
		{
			name:      "snapshot delivered",
			state:     large,
			followers: []FollowerProgress{at(0)},
			need:      &need{index: 700, released: true},
			want:      700,
		},
		{
			name:      "snapshot delivered to inactive follower",
			state:     large,
			followers: []FollowerProgress{silent(0)},
			need:      &need{index: 700, released: true},
			want:      900,
		},
		{
			name:      "installed",
			state:     large,
			followers: []FollowerProgress{at(720)},
			need:      &need{index: 700, released: true},
			want:      720,
		},
		{
			name:      "snapshot for removed node",
			state:     large,
			followers: []FollowerProgress{{Node: 3, Match: 1000, Active: true}},
			need:      &need{index: 700},
			want:      900,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			cfg := Config{LogRetainEntries: 100, LogRetainBytes: max(c.bytes, 1) * markBytes, DiskLow: func() bool {
				return c.low
			}}
			if c.bytes == 0 {
				cfg.LogRetainBytes = 1 << 40
			}
			g := &Group{h: &Host{cfg: cfg}}
			for i := range uint64(last) {
				g.logSize.mu.marks = append(g.logSize.mu.marks, logMark{last: 1 + i, bytes: markBytes})
			}
			if c.followers != nil {
				g.progress.Store(&c.followers)
			}
			if c.need != nil {
				g.KeepLog(2, c.need.index)
				if c.need.released {
					g.ReleaseLog(2, true)
				}
			}
			durable, first := c.durable, max(c.first, 1)
			if durable == 0 {
				durable = last
			}
			require.Equal(t, c.want, g.truncationIndex(durable, first, last, c.state))
			g.KeepLog(2, last)
			require.Equal(t, c.exceeded, g.holds.exceeded(2), "during the next snapshot")
		})
	}
	short := &Group{h: &Host{cfg: Config{LogRetainEntries: 100, LogRetainBytes: 1 << 40}}}
	require.Zero(t, short.truncationIndex(50, 1, 50, 0))
}

func TestTrimLog(t *testing.T) {
	g := &Group{h: &Host{cfg: Config{LogRetainEntries: 1000, LogRetainBytes: 1 << 40}}}
	g.TrimLog(80)
	require.EqualValues(t, 80, g.truncationIndex(100, 1, 100, 0))
	require.EqualValues(t, 70, g.truncationIndex(70, 1, 100, 0), "limited by the durable index")
	g.progress.Store(&[]FollowerProgress{{Node: 2, Match: 60, Active: true}, {Node: 3, Match: 10}})
	require.EqualValues(t, 60, g.truncationIndex(100, 1, 100, 0), "limited by the active follower")
}

// The retention requested by KeepLog ends when the transfer fails, the follower has caught up,
// or the follower is removed.
func TestKeepLogEnds(t *testing.T) {
	g := &Group{h: &Host{cfg: Config{LogRetainEntries: 10, LogRetainBytes: 1 << 40}}}
	cut := func(followers ...FollowerProgress) uint64 {
		g.progress.Store(&followers)
		return g.truncationIndex(100, 1, 100, 1<<40)
	}
	behind := FollowerProgress{Node: 2, Active: false}
	g.KeepLog(2, 50)
	require.EqualValues(t, 50, cut(behind))
	g.KeepLog(2, 60)
	require.EqualValues(t, 60, cut(behind), "the latest hold replaces the earlier one")
	g.ReleaseLog(2, false)
	require.EqualValues(t, 90, cut(behind))
	g.ReleaseLog(2, true) // no effect without an earlier KeepLog
	require.Empty(t, g.holds.mu.at)

	g.KeepLog(2, 60)
	g.ReleaseLog(2, true)
	behind.Active = true
	require.EqualValues(t, 60, cut(behind))
	behind.Match = 60
	require.EqualValues(t, 60, cut(behind))
	require.NotEmpty(t, g.holds.mu.at, "the follower has yet to catch up")
	behind.Match = 90
	require.EqualValues(t, 90, cut(behind))
	require.Empty(t, g.holds.mu.at)

	g.KeepLog(2, 60)
	g.ReleaseLog(2, true)
	require.EqualValues(t, 90, cut())
	require.Empty(t, g.holds.mu.at, "a removed follower's hold should be dropped")
}

// After a disk stall, a follower catches up from the log or from a snapshot, whichever is smaller.
func TestSlowFollowerKeepsTheLog(t *testing.T) {
	for name, size := range map[string]uint64{"large state": 1 << 30, "small state": 1} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				c := startLive(t, 3, 1, func(cfg *Config) { cfg.LogRetainEntries = 20 }, nil)
				lead := c.leader(0)
				slow := NodeID(1 + uint64(lead.h.cfg.NodeID)%3)
				testutil.Eventually(t, "leader to learn follower progress", func() bool {
					fs := lead.Status().Followers
					return len(fs) == 2 && fs[0].Match > 0 && fs[1].Match > 0
				})
				for _, sms := range c.loop.sms {
					sms[0].size.Store(size)
				}
				gate := make(chan struct{})
				open := sync.OnceFunc(func() { close(gate) })
				t.Cleanup(open)
				c.logs[slow].gate.Store(&gate)
				stalled := c.group(slow, 0).Status().LastIndex
				for i := range 300 {
					proposeToLeader(t, c, 0, fmt.Sprint(i))
				}
				looked := lead.h.count.truncations.Load()
				for i := 0; lead.Status().FirstIndex <= stalled+50 && (size == 1 || i < 100); i++ {
					c.loop.sms[lead.h.cfg.NodeID][0].flush()
					lead.truncate()
					proposeToLeader(t, c, 0, "more")
				}
				c.logs[slow].gate.Store(nil)
				open()
				testutil.Eventually(t, "follower to catch up", func() bool {
					return c.group(slow, 0).Status().Applied >= lead.Status().Commit
				})
				if size == 1 {
					require.NotZero(t, c.loop.hosts[slow].Stats().SnapshotsInstalled)
					return
				}
				require.Zero(t, c.loop.hosts[slow].Stats().SnapshotsInstalled)
				testutil.Eventually(t, "log truncation", func() bool {
					c.loop.sms[lead.h.cfg.NodeID][0].flush()
					proposeToLeader(t, c, 0, "more")
					return lead.h.count.truncations.Load() > looked && lead.Status().FirstIndex > stalled+50
				})
			})
		})
	}
}

func TestLogSize(t *testing.T) {
	var s logSize
	add := func(first, n uint64) {
		var es []*raftpb.Entry
		for i := range n {
			es = append(es, &raftpb.Entry{Index: new(first + i), Data: make([]byte, markBytes)})
		}
		s.add(es)
	}
	for i := range uint64(10) {
		add(1+i, 1)
	}
	require.EqualValues(t, 7, s.keep(3*markBytes))
	require.Zero(t, s.keep(100*markBytes))
	add(5, 1) // overwrites entries 5 to 10
	require.EqualValues(t, 2, s.keep(3*markBytes))
	s.truncate(3)
	require.Zero(t, s.keep(3*markBytes))
	s.reset()
	require.Zero(t, s.keep(1))
}

// Duplicate and outdated truncations are ignored.
func TestDuplicateTruncation(t *testing.T) {
	m := newManual(t, 1, 1, nil)
	m.elect(1, 0)
	n := m.nodes[1]
	for i := range 5 {
		n.propose(0, string(rune('a'+i)))
		m.settle()
	}
	for range 2 {
		n.host.writer.queue(&logWork{g: n.group(0), truncate: 4, truncateTerm: 2})
	}
	n.host.writer.queue(&logWork{g: n.group(0), truncate: 3, truncateTerm: 2})
	m.settle()
	require.NoError(t, n.fatalErr)
	require.EqualValues(t, 5, n.group(0).Status().FirstIndex)
	term, err := n.group(0).storage.Term(4)
	require.NoError(t, err)
	require.EqualValues(t, 2, term)
}

// hookedLog runs a callback after each commit, before the log writer continues.
type hookedLog struct {
	LogStore
	after func()
}

type hookedBatch struct {
	LogBatch
	l *hookedLog
}

func (l *hookedLog) NewBatch() LogBatch { return hookedBatch{l.LogStore.NewBatch(), l} }

func (b hookedBatch) Commit(sync bool) error {
	err := b.LogBatch.Commit(sync)
	if b.l.after != nil {
		b.l.after()
	}
	return err
}

// Truncation must tolerate a log that was reset for a snapshot before the host updated its bounds.
func TestTruncateDuringLogReset(t *testing.T) {
	var logs []*hookedLog
	m := newManual(t, 2, 1, func(c *Config) {
		l := &hookedLog{LogStore: c.Log}
		logs = append(logs, l)
		c.Log, c.LogRetainEntries = l, 2
	})
	n := m.nodes[2]
	g := n.group(0)
	work := func() {
		for n.work() || n.write() || n.apply() || n.sendDeferred() {
		}
	}
	app := &raftpb.Message{
		Type:    raftpb.MsgApp.Enum(),
		From:    new(uint64(1)),
		To:      new(uint64(2)),
		Term:    new(uint64(5)),
		Index:   new(uint64(1)),
		LogTerm: new(uint64(1)),
		Commit:  new(uint64(1)),
	}
	for i := uint64(2); i <= 20; i++ {
		app.Entries = append(app.Entries, &raftpb.Entry{Index: new(i), Term: new(uint64(5))})
	}
	n.host.Step([]GroupMessage{{Message: app}})
	work()
	require.EqualValues(t, 20, g.Status().LastIndex)

	conf := &raftpb.ConfState{Voters: []uint64{1, 2}}
	data, err := json.Marshal(machineState{Index: 100, Term: 5, ConfigID: 1, Conf: conf})
	require.NoError(t, err)
	logs[1].after = func() {
		if g.applied.Load() == 100 {
			g.truncate() // simulate a concurrent call from truncateLoop
		}
	}
	n.host.Step([]GroupMessage{{Message: &raftpb.Message{
		Type: raftpb.MsgSnap.Enum(),
		From: new(uint64(1)),
		To:   new(uint64(2)),
		Term: new(uint64(5)),
		Snapshot: &raftpb.Snapshot{
			Data: data, Metadata: &raftpb.SnapshotMetadata{Index: new(uint64(100)), Term: new(uint64(5)), ConfState: conf},
		},
	}}})
	work()
	require.NoError(t, n.fatalErr, "truncation must not stop the host")
	require.EqualValues(t, 100, g.Status().LastIndex)
}
