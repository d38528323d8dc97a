package writeback

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestSenders(t *testing.T) {
	const parts = 10 * minWindow
	errBroken := errors.New("broken")
	for name, test := range map[string]struct {
		took    map[uint64]time.Duration // by node; a second if it is absent
		broken  []uint64
		senders []uint64 // those that may succeed
		within  time.Duration
	}{
		"holders share the parts": {senders: []uint64{2, 3}, within: 5 * time.Second},
		"a slow origin moves no part": {
			took:    map[uint64]time.Duration{2: time.Minute, 3: time.Minute},
			senders: []uint64{2, 3},
			within:  5 * time.Minute,
		},
		"a holder hangs": {
			took:    map[uint64]time.Duration{3: time.Hour},
			senders: []uint64{2},
			within:  12 * time.Second,
		},
		"a holder cannot write":    {broken: []uint64{3}, senders: []uint64{2}, within: 20 * time.Second},
		"neither holder can write": {broken: []uint64{2, 3}, senders: []uint64{1, 4}, within: 20 * time.Second},
		"no node can write":        {broken: []uint64{1, 2, 3, 4}, within: time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				var health peerhealth.Table
				s := newSenders(1, 1, func() []uint64 { return []uint64{1, 2, 3, 4} }, withParts(minWindow), &health)
				var mu sync.Mutex
				var senders []uint64
				send := func(ctx context.Context, node uint64) error {
					if !syncutil.Sleep(ctx, max(test.took[node], time.Second)) {
						return ctx.Err()
					}
					if slices.Contains(test.broken, node) {
						return errBroken
					}
					mu.Lock()
					defer mu.Unlock()
					senders = append(senders, node)
					return nil
				}
				began := time.Now()
				var wg sync.WaitGroup
				for range parts {
					wg.Go(func() {
						err := s.do(t.Context(), partJob{size: 1, holders: []uint64{2, 3}}, send)
						assert.Equal(t, test.senders == nil, errors.Is(err, errBroken), "%v", err)
					})
				}
				wg.Wait()
				slices.Sort(senders)
				require.Subset(t, test.senders, slices.Compact(senders))
				require.LessOrEqual(t, time.Since(began), test.within) // in virtual time
				require.Equal(t, nodehealth.Healthy, health.Of(3).State(), "the node may still serve reads")
			})
		})
	}
}

func withParts(parts uint32) func(uint64) *kvdv1.NodeCapacity {
	return func(uint64) *kvdv1.NodeCapacity { return &kvdv1.NodeCapacity{UploadParts: parts} }
}

func TestWindowFollowsTheNodeAndTheOrigin(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const capacity = 384
		s := newSenders(1, 1, func() []uint64 { return []uint64{1} }, withParts(capacity), &peerhealth.Table{})
		// upload returns the most parts in flight, with an origin that serves so many each second.
		upload := func(perSecond int) (most int) {
			serving := make(chan struct{}, perSecond)
			send := func(context.Context, uint64) error {
				s.mu.Lock()
				most = max(most, s.busy[1])
				s.mu.Unlock()
				serving <- struct{}{}
				time.Sleep(time.Second)
				<-serving
				return nil
			}
			var wg sync.WaitGroup
			for range 3 * capacity {
				wg.Go(func() { assert.NoError(t, s.do(t.Context(), partJob{size: 1}, send)) })
			}
			wg.Wait()
			return most
		}
		require.Equal(t, capacity, upload(1000))
		const throttled = 4
		upload(throttled)
		longestWait := time.Duration(upload(throttled)) * time.Second / throttled
		require.Less(t, longestWait, partTimeout)
		require.Equal(t, capacity, upload(1000))
	})
}

func TestOlderChangesAreSentFirst(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		s := newSenders(1, 1, func() []uint64 { return []uint64{1} }, withParts(minWindow), &peerhealth.Table{})
		for range minWindow {
			_, err := s.acquire(t.Context(), partJob{})
			require.NoError(t, err)
		}
		sent := make(chan uint64, 3)
		for _, change := range []uint64{9, 5, 7} {
			go func() {
				assert.NoError(t, s.do(t.Context(), partJob{change: change, size: 1}, func(context.Context, uint64) error {
					sent <- change
					return nil
				}))
			}()
			synctest.Wait()
		}
		s.release(1, partJob{})
		require.Equal(t, []uint64{5, 7, 9}, []uint64{<-sent, <-sent, <-sent})
	})
}

func TestDirectoriesShareAWindow(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		s := newSenders(1, 1, func() []uint64 { return []uint64{1} }, withParts(minWindow), &peerhealth.Table{})
		backlog := partJob{change: 1, directory: "a/"}
		for range minWindow {
			_, err := s.acquire(t.Context(), backlog)
			require.NoError(t, err)
		}
		started := make(chan string)
		for _, job := range []partJob{backlog, {change: 2, directory: "b/"}} {
			go func() {
				_, err := s.acquire(t.Context(), job)
				assert.NoError(t, err)
				started <- job.directory
			}()
		}
		synctest.Wait()
		for _, want := range []string{"b/", "a/"} {
			s.release(1, backlog)
			require.Equal(t, want, <-started)
		}
	})
}

func TestHoldersOf(t *testing.T) {
	inWorld(t, func(w *world) {
		const chunk = layout.ChunkSize
		m := layout.Manifest{ID: layout.ValueID{}.WithPieces(), Size: 20 * chunk, ChunkSize: chunk}
		begin := &kvdv1.BlobOp{
			Action:        kvdv1.BlobOp_ACTION_BEGIN,
			Id:            m.ID[:],
			NamespaceId:   1,
			Key:           written("k"),
			ReservedBytes: m.Size,
		}
		w.apply(&kvdv1.Command{Op: &kvdv1.Command_Blob{Blob: begin}})
		w.addPiece(written("k"), m.ID, 0, 10*chunk, 1, 2)
		w.addPiece(written("k"), m.ID, 10, 10*chunk, 3, 4)
		for offset, want := range map[int64][]uint64{0: {1, 2}, 3: {1, 2}, 6: {1, 2, 3, 4}, 9: {3, 4}} {
			holders, err := holdersOf(w.shard, layout.Compose(layout.ValueID{}, m.Slice(offset*chunk, 8*chunk)))
			require.NoError(w.t, err)
			require.Equal(w.t, want, holders, "from chunk %d", offset)
		}
	})
}
