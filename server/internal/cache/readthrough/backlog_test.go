package readthrough

import (
	"bytes"
	"context"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/diskcache"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const slowWriteTime = 50 * time.Millisecond

// A slowOwner has 32 MiB of memory, and a far larger drive that is slow and has a short queue.
type slowOwner struct {
	*Service
	t  *testing.T
	ns *kvdv1.NamespaceInfo
	st *store
}

func newSlowOwner(t *testing.T) *slowOwner {
	a, err := arena.New(arena.Config{Shards: 1, LimitBytes: 32 << 20})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, a.Close()) })
	fs := errorfs.Wrap(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind == errorfs.OpFileWriteAt {
			time.Sleep(slowWriteTime)
		}
		return nil
	}))
	disk := diskcache.Open(diskcache.Config{
		Dirs:       []string{"drive"},
		FS:         roomyFS{fs},
		Capacity:   func(int64) int64 { return 1 << 30 },
		QueueBytes: 1 << 20,
	})
	t.Cleanup(disk.Close)
	o := &slowOwner{t: t, ns: &kvdv1.NamespaceInfo{Id: 1}}
	o.st = &store{caching: lifecycle.NewGate(), namespace: 1, disk: disk, memory: a.OpenNamespace(1).OpenLocal()}
	o.Service = &Service{cfg: Config{Disk: disk, Go: func(f func(context.Context)) { go f(t.Context()) }}}
	o.st.overflow = &o.overflow
	o.mu.stores = map[uint32]*store{1: o.st}
	return o
}

func numberedChunk(i int) (layout.EvictableChunk, []byte) {
	data := bytes.Repeat([]byte{byte(i)}, 256<<10)
	return layout.EvictableChunk{Key: "key", Index: int64(i), Size: len(data), Receipt: layout.Receipt{Owner: 1}}, data
}

func (o *slowOwner) put(count int) {
	for i := range count {
		c, data := numberedChunk(i)
		kept, err := o.PutChunk(o.t.Context(), o.ns, c, data)
		require.NoError(o.t, err)
		require.True(o.t, kept)
	}
}

func (o *slowOwner) onDrive(c layout.EvictableChunk) bool {
	return o.st.disk.Contains(o.st.evictableDiskKey(o.st.scope.EvictableKey(c), c.Size))
}

func TestPutDoesNotWaitForADriveWhileMemoryIsFree(t *testing.T) {
	const chunks = 40 // a third of the memory
	testutil.Bubble(t, func(t *testing.T) {
		o := newSlowOwner(t)
		_, roomBefore := o.Space(o.ns)
		start := time.Now()
		o.put(chunks)
		require.Zero(t, time.Since(start))
		_, room := o.Space(o.ns)
		require.InEpsilon(t, chunks*256<<10, roomBefore-room, 0.1, "the backlog takes up room")

		// Among these are a chunk in the queue, the one that waits for the queue, and some in the backlog.
		const dropped = chunks / 2
		time.Sleep(putPause + time.Millisecond)
		for i := range dropped {
			c, _ := numberedChunk(i)
			o.DropChunk(o.ns, c)
		}
		require.NoError(t, o.Flush(t.Context()))
		for i := range chunks {
			c, _ := numberedChunk(i)
			require.Equal(t, i >= dropped, o.onDrive(c), "chunk %d", i)
		}
	})
}

func TestBacklogWaitsForAPauseButNotForever(t *testing.T) {
	const slowCommit = 200 * time.Millisecond // which a writer waits for between its puts
	testutil.Bubble(t, func(t *testing.T) {
		o := newSlowOwner(t)
		first := layout.EvictableChunk{Key: "key", Size: 4096, Receipt: layout.Receipt{Owner: 1}}
		start := time.Now()
		for c := first; !o.onDrive(first); c.Index++ {
			require.LessOrEqual(t, time.Since(start), maxWriteDelay+putPause)
			_, err := o.PutChunk(t.Context(), o.ns, c, make([]byte, c.Size))
			require.NoError(t, err)
			time.Sleep(slowCommit)
		}
		require.GreaterOrEqual(t, time.Since(start), maxWriteDelay)
		require.NoError(t, o.Flush(t.Context()))
	})
}

func TestBacklogIsNotEvictedFromMemory(t *testing.T) {
	const chunks = 200 // more than the memory holds
	testutil.Bubble(t, func(t *testing.T) {
		o := newSlowOwner(t)
		o.put(chunks)
		require.NoError(t, o.Flush(t.Context()))
		for i := range chunks {
			c, _ := numberedChunk(i)
			require.True(t, o.onDrive(c), "chunk %d", i)
		}
	})
}

func TestBacklogIsLimitedToWhatANodeCanWriteWhenItStops(t *testing.T) {
	var b backlog
	added := true
	for i := int64(0); added; i++ {
		added, _ = b.add(layout.MakeCacheKey(layout.ValueID{}, i), layout.ChunkSize)
	}
	require.InDelta(t, maxBacklogBytes, b.size(), layout.ChunkSize)
}
