package arena

import (
	"bytes"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// ReadAt copies large values without the lock, and must not return the bytes of a value that has
// taken over the block.
func TestReadAtDuringEviction(t *testing.T) {
	const (
		size = 256 << 10
		keys = 8
	)
	s := newFixture(t, Config{LimitBytes: 3 * size}).n.OpenLocal()
	var values [keys][]byte
	for i := range values {
		values[i] = bytes.Repeat([]byte{byte(i)}, size)
	}
	var done atomic.Bool
	var writer sync.WaitGroup
	writer.Go(func() {
		for i := 0; !done.Load(); i = (i + 1) % keys {
			s.Put(Item{Key: []byte{byte(i)}, Value: values[i], Version: 1, Flags: layout.FlagLocal})
		}
	})
	defer writer.Wait()
	defer done.Store(true)
	dst := make([]byte, size)
	for i, hits := 0, 0; hits < 2000; i = (i + 1) % keys {
		found, err := s.ReadAt([]byte{byte(i)}, size, dst, 0)
		require.NoError(t, err)
		if found {
			require.True(t, bytes.Equal(values[i], dst), "key %d returned another value's bytes", i)
			hits++
		}
	}
}

func TestReadAtDetectsDamage(t *testing.T) {
	for _, size := range []int{100, layout.BlockSize, 3*layout.BlockSize + 1} {
		for _, length := range []int{1, size} {
			n := newFixture(t, Config{}).n
			s := n.OpenLocal()
			key := []byte("k")
			s.Put(Item{Key: key, Value: make([]byte, size), Version: 1, Flags: layout.FlagLocal})
			dst := make([]byte, length)
			found, err := s.ReadAt(key, size, dst, size-length)
			require.NoError(t, err)
			require.True(t, found)

			at, _, _ := s.LocateValue(key, size)
			n.Regions()[rdma.RegionID(at.Region)].Bytes()[int(at.Offset)+size-1]++
			_, err = s.ReadAt(key, size, dst, size-length)
			require.ErrorIs(t, err, ErrDamaged, "%d of %d bytes", length, size)
			_, found = s.Lookup(key)
			require.False(t, found)
		}
	}
}

// Each write waits at the end of its copy until all have got that far, which a lock across the copy
// would prevent.
func TestAdmitCopiesInParallel(t *testing.T) {
	const writers = 8
	r := newFixture(t, Config{})
	s := r.n.OpenLocal()
	var copied atomic.Int32
	proceed := make(chan struct{})
	r.a.hook = func(e event) {
		if e.Op == opState && e.State == layout.StatePending {
			copied.Add(1)
			<-proceed
		}
	}
	item := Item{Key: []byte("k"), Value: make([]byte, 2*lockedCopy), Flags: layout.FlagLocal}
	var locations [writers]Location
	var running sync.WaitGroup
	for i := range writers {
		running.Go(func() { locations[i], _ = s.Admit(item) })
	}
	finish := sync.OnceFunc(func() {
		close(proceed)
		running.Wait()
	})
	defer finish()
	testutil.Eventually(t, "all writers have copied", func() bool { return copied.Load() == writers })
	finish()

	kept, ok := s.Lookup(item.Key)
	require.True(t, ok)
	for _, got := range locations {
		require.Equal(t, kept, got, "a later write must not invalidate the address that an earlier one returned")
	}
	require.NoError(t, r.a.Check())
}

func TestConcurrentUseOfOneShard(t *testing.T) {
	const (
		writers = 4
		keys    = 4 * lockedRehash // the table grows without the namespace lock
	)
	r := newFixture(t, Config{LimitBytes: 64 << 20})
	s := r.n.OpenLocal()
	value := make([]byte, 2*lockedCopy)
	item := func(i int) Item {
		it := Item{Key: fmt.Append(nil, i), Value: value[:1], Flags: layout.FlagLocal}
		if i%16 == 0 {
			it.Value = value
		}
		return it
	}
	var running sync.WaitGroup
	for w := range writers {
		running.Go(func() {
			temporary := item(keys * (w + 1))
			for i := range keys {
				s.Admit(item(i))
				if i%16 == w {
					s.AdmitCopy(temporary)
					s.Delete(temporary.Key, layout.StateDeleted)
				}
			}
		})
	}
	running.Wait()
	require.NoError(t, r.a.Check())
	for i := range keys {
		_, found := s.Lookup(item(i).Key)
		require.True(t, found, "key %d", i)
	}

	for range writers {
		running.Go(func() {
			for resident := true; resident; {
				_, resident = s.Put(item(0))
			}
		})
	}
	s.Drop()
	require.NoError(t, r.a.Check(), "Drop must leave no block to a write in progress")
	running.Wait()
}
