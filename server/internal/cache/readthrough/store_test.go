package readthrough

import (
	"bytes"
	"testing"
	"testing/synctest"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/diskcache"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestSlotOutlivesAbandonedDiskRead(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const staging = 2 * layout.ChunkSize
		a, err := arena.New(arena.Config{Shards: 1, LimitBytes: 16 << 20, StagingBytes: staging})
		require.NoError(t, err)
		defer func() { require.NoError(t, a.Close()) }()
		thawed := make(chan struct{})
		fs := errorfs.Wrap(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
			if op.Kind == errorfs.OpFileReadAt {
				<-thawed
			}
			return nil
		}))
		disk := diskcache.Open(diskcache.Config{Dirs: []string{"drive"}, FS: roomyFS{fs}, Capacity: func(int64) int64 {
			return 1 << 30
		}})
		defer disk.Close()
		memory := a.OpenNamespace(1)
		st := &store{caching: lifecycle.NewGate(), namespace: 1, disk: disk, memory: memory.OpenLocal()}

		// Fill the arena, because a chunk that it admits does not go through a slot.
		data := bytes.Repeat([]byte{1}, layout.ChunkSize)
		var c *chunk
		for i, admitted := int64(0), true; admitted; i++ {
			c = &chunk{key: layout.MakeCacheKey(layout.ValueID{}, i), size: len(data), length: len(data)}
			_, admitted = st.admit(c, data)
		}
		c.key = layout.MakeCacheKey(layout.ValueID{1}, 0)
		require.NoError(t, disk.Store(t.Context(), st.diskKey(c), data, diskcache.EvictAny))

		st.readLocal(t.Context(), []*chunk{c}, &reply{memory: memory, oneSided: true, held: &heldSlots{}})
		early := memory.NewSlot(staging)
		close(thawed)
		synctest.Wait()
		require.False(t, c.answered())
		require.Nil(t, early, "the drive may still write to the slot")
		late := memory.NewSlot(staging)
		require.NotNil(t, late, "the slot is freed when the read returns")
		late.Free()
	})
}

// roomyFS reports a large, empty volume.
type roomyFS struct{ vfs.FS }

func (roomyFS) GetDiskUsage(string) (vfs.DiskUsage, error) {
	return vfs.DiskUsage{TotalBytes: 1 << 40, AvailBytes: 1 << 40}, nil
}
