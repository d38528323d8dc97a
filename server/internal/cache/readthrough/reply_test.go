package readthrough

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestTokensShareSlots(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const size, slots = 256 << 10, 8
		a, err := arena.New(arena.Config{Shards: 1, LimitBytes: 16 << 20, StagingBytes: slots * size})
		require.NoError(t, err)
		defer func() { require.NoError(t, a.Close()) }()
		shares := &slotQuotas{limit: slots * size / 2, held: map[string]int{}}
		// stage counts the chunks that a client gets in slots if it never releases them.
		stage := func(token string) (n int) {
			r := &reply{memory: a.OpenNamespace(1), oneSided: true, held: &heldSlots{quotas: shares, token: token}}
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

// withReply runs f with the reply to a token that may keep one slot of a chunk's size.
func withReply(t *testing.T, f func(*testing.T, *reply)) {
	testutil.Bubble(t, func(t *testing.T) {
		a, err := arena.New(arena.Config{Shards: 1, LimitBytes: 16 << 20, StagingBytes: 2 * layout.ChunkSize})
		require.NoError(t, err)
		defer func() { require.NoError(t, a.Close()) }()
		held := &heldSlots{quotas: &slotQuotas{limit: layout.ChunkSize, held: map[string]int{}}, token: "token"}
		defer held.release()
		f(t, &reply{memory: a.OpenNamespace(1), oneSided: true, held: held})
	})
}

// stageHalf answers a request for half of a chunk that is in a new slot, and returns the slot.
func stageHalf(r *reply, size int) *buffer {
	slot := r.newSlot(size)
	r.deliver(&chunk{size: size, length: size / 2}, hashChunk(slot, 0, size))
	return slot
}

func TestTokenPaysForWholeSlot(t *testing.T) {
	withReply(t, func(t *testing.T, r *reply) {
		stageHalf(r, layout.ChunkSize)
		require.False(t, r.mayStage())
	})
}

func TestLateSlotIsHeldInFull(t *testing.T) {
	withReply(t, func(t *testing.T, r *reply) {
		stageHalf(r, layout.BlockSize)
		time.Sleep(holdTime - time.Millisecond)
		late := stageHalf(r, layout.BlockSize)
		time.Sleep(holdTime - time.Millisecond)
		require.EqualValues(t, 1, late.refs.Load())
		time.Sleep(2 * time.Millisecond)
		synctest.Wait()
		require.Zero(t, late.refs.Load())
	})
}

func TestRenewedSlotIsHeld(t *testing.T) {
	withReply(t, func(t *testing.T, r *reply) {
		slot := stageHalf(r, layout.BlockSize)
		for range 5 {
			time.Sleep(holdTime / 2)
			r.held.renew()
		}
		require.EqualValues(t, 1, slot.refs.Load())
		time.Sleep(holdTime + 1)
		require.Zero(t, slot.refs.Load())
	})
}
