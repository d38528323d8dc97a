package cache

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/test/testutil"
	"github.com/kvd-io/kvd/storage/arena"
)

func TestTokensShareSlots(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const size, slots = 256 << 10, 8
		a, err := arena.New(arena.Config{Shards: 1, LimitBytes: 16 << 20, StagingBytes: slots * size})
		require.NoError(t, err)
		defer func() { require.NoError(t, a.Close()) }()
		shares := &slotShares{limit: slots * size / 2, held: map[string]int{}}
		// stage counts the chunks that a client gets in slots if it never releases them.
		stage := func(token string) (n int) {
			r := &reply{memory: a.OpenNamespace(1), oneSided: true, held: &heldSlots{shares: shares, token: token}}
			for range slots {
				c := &chunk{size: size, length: size}
				r.deliver(c, hashChunk(newHeapBuffer(size), 0, size))
				if c.result.GetDelivery() == kvdv1.FetchResponse_DELIVERY_SLOT {
					n++
				}
			}
			return n
		}
		require.Equal(t, slots/2, stage("greedy"))
		require.Zero(t, stage("greedy"), "another stream gets no more")
		require.Equal(t, slots/2, stage("other"))
		time.Sleep(holdTime + 1)
		require.Equal(t, slots/2, stage("greedy"))
		time.Sleep(holdTime + 1)
		synctest.Wait() // for the timers that release the slots
		require.Empty(t, shares.held)
	})
}
