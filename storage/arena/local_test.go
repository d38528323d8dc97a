package arena

import (
	"bytes"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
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
