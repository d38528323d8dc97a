package arena

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	testStaging    = 4 * minStagingRegion
	testReuseDelay = 10 * time.Second
)

func newStagingArena(t *testing.T) (*Arena, *clock.Manual) {
	manual := clock.NewManual(time.Unix(1_700_000_000, 0))
	a, err := New(Config{
		Shards:       1,
		LimitBytes:   2 * testStaging,
		StagingBytes: testStaging,
		ReuseDelay:   testReuseDelay,
		Clock:        manual,
	})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, a.Close()) })
	return a, manual
}

// takeSlots returns as many slots of 1 MiB as the namespace can get.
func takeSlots(n *Namespace) (slots []*Slot) {
	for s := n.NewSlot(1 << 20); s != nil; s = n.NewSlot(1 << 20) {
		slots = append(slots, s)
	}
	return slots
}

func freeSlots(slots []*Slot) {
	for _, s := range slots {
		s.Free()
	}
}

func TestSlotsAreSetAsideFromObjects(t *testing.T) {
	a, _ := newStagingArena(t)
	n := a.OpenNamespace(1)
	local := n.OpenLocal()
	objectRegions := map[uint32]bool{}
	for i := range byte(100) {
		if at, ok := local.Admit(Item{Key: []byte{i}, Value: make([]byte, layout.ChunkSize), Flags: layout.FlagLocal}); ok {
			objectRegions[at.Place.Region] = true
		}
	}
	slots := takeSlots(n)
	defer freeSlots(slots)
	require.Len(t, slots, testStaging>>20, "a full arena still has slots")
	places := map[layout.Place]bool{}
	for i, s := range slots {
		at := s.Place()
		require.False(t, objectRegions[at.Region], "a slot could imitate an object")
		places[at] = true
		s.Bytes()[0] = byte(i)
		require.Equal(t, byte(i), n.Regions()[regionID(at.Region)].Bytes()[at.Offset])
	}
	require.Len(t, places, len(slots))
	require.LessOrEqual(t, a.Stats().RegisteredBytes, uint64(2*testStaging))
	require.NoError(t, a.Check())
}

func TestSlotsCountTowardQuota(t *testing.T) {
	const quota = 16 << 20
	a, _ := newStagingArena(t)
	n := a.OpenNamespace(1)
	n.SetQuota(quota)
	slots := takeSlots(n)
	defer freeSlots(slots)
	require.Len(t, slots, quota/stagingQuotaShare>>20)
	for i := range byte(20) {
		n.OpenLocal().Admit(Item{Key: []byte{i}, Value: make([]byte, layout.ChunkSize), Flags: layout.FlagLocal})
	}
	require.LessOrEqual(t, n.Stats().RegisteredBytes, uint64(quota))
}

func TestStagingRegionsOutliveTheirReaders(t *testing.T) {
	a, manual := newStagingArena(t)
	n := a.OpenNamespace(1)
	local := n.OpenLocal()
	slot := n.NewSlot(1)
	local.Drop()
	manual.Advance(time.Hour)
	a.Tick()
	require.Len(t, n.Regions(), 1, "I/O may still be writing to the slot")
	slot.Free()
	manual.Advance(testReuseDelay - 1)
	a.Tick()
	require.Len(t, n.Regions(), 1, "a client may still be reading the slot")
	manual.Advance(1)
	a.Tick()
	require.Empty(t, n.Regions())
	require.Zero(t, a.Stats().RegisteredBytes)
}

func TestNamespacesShareStaging(t *testing.T) {
	a, manual := newStagingArena(t)
	first, second := a.OpenNamespace(1), a.OpenNamespace(2)
	first.OpenLocal()
	second.OpenLocal()
	run := func(busy ...*Namespace) (last int) {
		for range 60 {
			for _, n := range busy {
				slots := takeSlots(n)
				last = len(slots)
				freeSlots(slots)
			}
			manual.Advance(time.Second)
			a.Tick()
		}
		return last
	}
	require.Equal(t, testStaging>>20, run(first))
	require.Equal(t, testStaging>>20/2, run(first, second))
	require.Equal(t, testStaging>>20, run(second))
}

func TestPrepareSlots(t *testing.T) {
	a, _ := newStagingArena(t)
	n := a.OpenNamespace(1)
	n.PrepareSlots(1)
	require.EqualValues(t, minStagingRegion, a.staged.Load())
	n.PrepareSlots(10 * testStaging)
	require.EqualValues(t, testStaging/2, a.staged.Load(), "other namespaces keep a share")
	require.Len(t, takeSlots(n), testStaging>>20, "preparing takes no slot")
}

func TestStagingStaysMappedWhileItIsPrepared(t *testing.T) {
	a, manual := newStagingArena(t)
	n := a.OpenNamespace(1)
	n.PrepareSlots(1)
	regions := n.acquireStaging(1)
	later := manual.Now().Add(testReuseDelay)
	n.releaseStaging(later)
	require.EqualValues(t, minStagingRegion, a.staged.Load())

	regions[0].readers--
	n.releaseStaging(later)
	require.Zero(t, a.staged.Load())
}
