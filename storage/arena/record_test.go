package arena

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/storage/layout"
)

func TestRecords(t *testing.T) {
	a, err := New(Config{Shards: 1, Slots: 3, BootID: 55})
	require.NoError(t, err)
	defer func() { require.NoError(t, a.Close()) }()
	for i := range 3 {
		rec, err := a.NewRecord(uint64(i+10), uint64(i+20), 5)
		require.NoError(t, err)
		require.EqualValues(t, i, rec.Slot())
		require.Equal(t, 2-i, a.RecordsLeft())
		want := layout.Record{Term: 5, LayoutGen: 1, Shard: uint64(i + 10), Replica: uint64(i + 20), BootID: 55}
		require.Equal(t, want, rec.Load())
		line, ok := layout.DecodeRecord(a.ControlMemory().Bytes()[i*layout.RecordSize:])
		require.True(t, ok)
		require.Equal(t, want, line)

		rec.SetTerm(9)
		rec.SetTerm(8)
		rec.SetServedTerm(9)
		rec.SetConfigID(4)
		rec.SetConfigID(3)
		rec.SetApplied(100)
		rec.SetApplied(99)
		want.Term = 9
		want.ServedTerm = 9
		want.ConfigID = 3
		want.Applied = 100
		require.Equal(t, want, rec.Load())
		rec.SetServedTerm(0)
		require.Zero(t, rec.Load().ServedTerm)

		rec.SetServedTerm(9)
		rec.Retire()
		rec.SetTerm(10)
		rec.SetServedTerm(10)
		require.EqualValues(t, uint64(layout.RetiredTerm), rec.Load().Term)
		require.Zero(t, rec.Load().ServedTerm)
	}
	for range 3 {
		_, err = a.NewRecord(1, 1, 1)
		require.ErrorIs(t, err, ErrNoSlot, "a retired slot is not used again")
		require.Zero(t, a.RecordsLeft())
	}
}

// A recreated replica continues counting from its shard's previous layout generation, so that
// clients discard old addresses and accept new ones.
func TestLayoutGenSurvivesReplicaRecreation(t *testing.T) {
	a, err := New(Config{Shards: 2, BootID: 55})
	require.NoError(t, err)
	defer func() { require.NoError(t, a.Close()) }()
	gen := uint64(0)
	for range 3 {
		rec, err := a.NewRecord(1, 1, 1)
		require.NoError(t, err)
		require.Greater(t, rec.Load().LayoutGen, gen)
		rec.bumpLayoutGen()
		gen = rec.bumpLayoutGen()
		rec.Retire()
	}
	other, err := a.NewRecord(2, 1, 1)
	require.NoError(t, err)
	require.EqualValues(t, 1, other.Load().LayoutGen)
}

// Control records are stored in memory that can be shared with other processes.
func TestControlMemory(t *testing.T) {
	a, err := New(Config{Shards: 1, BootID: 55})
	require.NoError(t, err)
	defer func() { require.NoError(t, a.Close()) }()
	rec, err := a.NewRecord(1, 2, 3)
	require.NoError(t, err)
	require.Equal(t, rec.words, a.ControlMemory().Bytes()[:layout.RecordSize])
	require.EqualValues(t, 4096*layout.RecordSize, a.ControlMemory().Size())
	require.GreaterOrEqual(t, a.ControlMemory().FD(), 0, "control memory must be shareable")
}

func TestConfigIsChecked(t *testing.T) {
	for name, cfg := range map[string]Config{
		"no shards":            {},
		"slots":                {Shards: 1, Slots: -1},
		"unaligned region":     {Shards: 1, MinRegionBytes: 5000},
		"region too large":     {Shards: 1, MaxRegionBytes: layout.MaxRegionSize * 2},
		"too many regions":     {Shards: 1, LimitBytes: 1 << 40, MaxRegionBytes: 2 << 20},
		"min over max":         {Shards: 1, MinRegionBytes: 1 << 20, MaxRegionBytes: 1 << 19},
		"limit below one page": {Shards: 1, LimitBytes: 100},
		"reuse delay":          {Shards: 1, ReuseDelay: -1},
	} {
		_, err := New(cfg)
		require.Error(t, err, name)
	}
}
