package writeback

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/kv"
)

// TestRoom runs writers that commit only when all of them have finished, like the ranks of a checkpoint
// with a barrier. They must never exceed the hard limit or wait for each other, and must succeed unless
// they come close to it.
func TestRoom(t *testing.T) {
	const chunk = 1 << 20
	type writer struct {
		size, sent, reserved int64
		begun, ended         bool
	}
	for seed := range uint64(300) {
		rng := rand.New(rand.NewPCG(seed, 0))
		r := room{dirtyLimit: (1 + rng.Int64N(200)) * chunk}
		r.hardLimit = (1 + rng.Int64N(4)) * r.dirtyLimit
		r.dirty = rng.Int64N(r.hardLimit)
		writers := make([]writer, 1+rng.IntN(20))
		var total int64
		for i := range writers {
			writers[i].size = (1 + rng.Int64N(40)) * chunk
			total += writers[i].size
		}
		for running := len(writers); running > 0; {
			if rng.IntN(10) == 0 {
				r.dirty = max(r.dirty-5*chunk, 0)
			}
			r.blocked = r.dirty > 0 && rng.IntN(2) == 0
			w := &writers[rng.IntN(len(writers))]
			if w.ended {
				continue
			}
			if w.begun && w.sent+chunk <= w.reserved {
				w.sent += chunk
				if w.sent == w.size {
					w.ended = true
					running--
				}
				continue
			}
			c := kv.Claim{Grows: true, Begun: w.begun}
			if w.begun {
				c.Size = w.sent + chunk
				c.Bytes = c.Size - w.reserved
			}
			answer, bytes := r.decide(c)
			switch answer {
			case granted:
				require.GreaterOrEqual(t, bytes, c.Bytes, "seed %d", seed)
				w.begun = true
				w.reserved += bytes
				r.open += bytes
				require.LessOrEqual(t, r.dirty+r.open, r.hardLimit, "seed %d", seed)
			case mustWait:
				require.Positive(t, r.dirty, "seed %d: a writer waits for other writers", seed)
			case refused:
				require.Greater(t, total, r.hardLimit/5*4, "seed %d: the writers would have fit", seed)
				r.open -= w.reserved
				w.ended = true
				running--
			}
		}
	}
}

func TestOpenBlobsCountTowardTheDirtyLimit(t *testing.T) {
	r := room{dirtyLimit: 100, hardLimit: 400, dirty: 60, open: 40}
	decide := func(c kv.Claim) decision {
		answer, _ := r.decide(c)
		return answer
	}
	require.Equal(t, mustWait, decide(kv.Claim{Bytes: 1}))
	require.Equal(t, granted, decide(kv.Claim{Bytes: 1, Begun: true}))
	r.blocked = true
	require.Equal(t, mustWait, decide(kv.Claim{Bytes: 1, Begun: true}))
	r.open--
	require.Equal(t, granted, decide(kv.Claim{Bytes: 1}))
}

func TestWaitingWriteIsToldTheCause(t *testing.T) {
	const mib = 1 << 20
	for name, test := range map[string]struct {
		dirtyLimit, quota uint64
		dirty, open       int64
		want              string
	}{
		"open files fill a quota above the dirty limit": {
			dirtyLimit: mib,
			quota:      8 * mib,
			dirty:      0,
			open:       8 * mib,
			want:       "storage quota is 8.0 MiB; finish or abort.*--storage-quota",
		},
		"open files fill a quota below the dirty limit": {
			dirtyLimit: 64 * mib,
			quota:      8 * mib,
			dirty:      0,
			open:       8 * mib,
			want:       "storage quota is 8.0 MiB; finish or abort.*--storage-quota",
		},
		"open files reach the hard limit": {
			dirtyLimit: mib,
			quota:      0,
			dirty:      0,
			open:       1024 * mib,
			want:       "hard limit.* is 1.0 GiB; finish or abort.*--dirty-limit",
		},
		"mostly open files fill the quota": {
			dirtyLimit: 4 * mib,
			quota:      8 * mib,
			dirty:      mib,
			open:       7 * mib,
			want:       "storage quota is 8.0 MiB; kvctl -n runs flush.*--storage-quota",
		},
		"mostly queued files fill the quota": {
			dirtyLimit: 64 * mib,
			quota:      8 * mib,
			dirty:      7 * mib,
			open:       mib,
			want:       "storage quota is 8.0 MiB; kvctl -n runs flush.*--storage-quota",
		},
		"queued files reach the dirty limit": {
			dirtyLimit: mib,
			quota:      8 * mib,
			dirty:      mib,
			open:       0,
			want:       "dirty limit is 1.0 MiB; kvctl -n runs flush.*--dirty-limit",
		},
	} {
		t.Run(name, func(t *testing.T) {
			ns := &kvdv1.NamespaceInfo{Name: "runs", DirtyLimitBytes: test.dirtyLimit, StorageQuotaBytes: test.quota}
			limits := meta.WriteLimitsOf(ns, nil)
			r := room{dirtyLimit: limits.Dirty, hardLimit: limits.Hard, dirty: test.dirty, open: test.open}
			c := kv.Claim{Bytes: 1}
			answer, _ := r.decide(c)
			require.Equal(t, mustWait, answer)
			require.Regexp(t, test.want, errNoRoom(ns, r, c, nil).Error())
		})
	}
}

func TestBacklogLeavesRoomForOtherDirectories(t *testing.T) {
	for _, test := range []struct {
		room
		want decision
	}{
		{room{dirty: 100, others: 1}, granted},
		{room{dirty: 149, ownDirty: 49, others: 1}, granted},
		{room{dirty: 150, ownDirty: 50, others: 1}, mustWait},
		{room{dirty: 101, ownDirty: 1, others: 1, blocked: true}, mustWait},
		{room{dirty: 400, others: 1}, mustWait},
		{room{dirty: 1, open: 198, blocked: true}, granted},
		{room{dirty: 1, open: 199, blocked: true}, mustWait},
	} {
		test.dirtyLimit = 100
		test.hardLimit = 400
		answer, _ := test.decide(kv.Claim{Directory: "job/", Bytes: 1})
		require.Equal(t, test.want, answer, "%+v", test.room)
	}
}
