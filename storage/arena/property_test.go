package arena

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// itemModel holds the expected items. The arena may evict any of them, but resident ones must
// match.
type itemModel map[string]Item

// TestAgainstMap compares random operations with a map, in arenas small enough to evict constantly.
func TestAgainstMap(t *testing.T) {
	sizes := map[string]func(*rand.Rand) int{
		"one class":     func(*rand.Rand) int { return 100 },
		"small classes": func(r *rand.Rand) int { return r.IntN(900) },
		"all classes":   func(r *rand.Rand) int { return 1 << r.IntN(19) },
		"huge":          func(r *rand.Rand) int { return 1<<20 + r.IntN(3<<20) },
		"drifting":      func(r *rand.Rand) int { return r.IntN(400) },
	}
	limits := map[string]Config{
		"one page":  {Shards: 1, LimitBytes: 4 << 10, MinRegionBytes: 4 << 10},
		"few pages": {Shards: 2, LimitBytes: 40 << 10, MinRegionBytes: 8 << 10},
		"small":     {Shards: 4, LimitBytes: 1 << 20, MinRegionBytes: 64 << 10, MaxRegionBytes: 128 << 10},
		"larger":    {Shards: 3, LimitBytes: 24 << 20, MinRegionBytes: 1 << 20},
	}
	for name, size := range sizes {
		for limit, cfg := range limits {
			t.Run(name+"/"+limit, func(t *testing.T) {
				seed := uint64(len(name)*31 + len(limit))
				t.Logf("seed %d", seed)
				againstMap(t, cfg, rand.New(rand.NewPCG(seed, 0)), size, name == "drifting")
			})
		}
	}
}

// noise is the source of all values. Each starts at its own offset, so the model needs no copies.
var noise = sync.OnceValue(func() []byte {
	data := make([]byte, 5<<20)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data) // never fails
	return data
})

func againstMap(t *testing.T, cfg Config, rng *rand.Rand, size func(*rand.Rand) int, drift bool) {
	cfg.ReuseDelay = time.Second
	r := newFixture(t, cfg)
	model := itemModel{}
	keys := make([]string, 200)
	for i := range keys {
		keys[i] = fmt.Sprintf("key-%03d%s", i, strings.Repeat("x", rng.IntN(40)))
	}
	resident := 0
	steps := 1500
	if testutil.Brief() {
		steps = 500
	}
	for step := range steps {
		key := keys[rng.IntN(len(keys))]
		s := r.shard(key)
		switch p := rng.IntN(100); {
		case p < 70:
			n := size(rng)
			if drift {
				n += step / (steps / 5) * 3000
			}
			it := Item{
				Key:     []byte(key),
				Value:   noise()[step:][:n],
				Version: uint64(step + 1),
				Expiry:  int64(step),
				Flags:   uint8(step & 1),
			}
			loc, ok := s.put(it, p < 10)
			model[key] = it
			if ok {
				resident++
				require.Equal(t, layout.ObjectSize(len(key), n), loc.Length)
				again, found := s.Lookup([]byte(key))
				require.True(t, found)
				require.Equal(t, loc, again)
			}
		case p < 85:
			reason := layout.StateDeleted
			if p%2 == 0 {
				reason = layout.StateExpired
			}
			s.Delete([]byte(key), reason)
			delete(model, key)
			_, found := s.Lookup([]byte(key))
			require.False(t, found)
		case p < 86:
			r.n.SetQuota(cfg.LimitBytes >> rng.IntN(2))
		case p < 95:
			s.Touch([]byte(key))
		case p < 96:
			reload(r, s, model)
		default:
			r.clock.Advance(300 * time.Millisecond)
			r.a.Tick()
		}
		if step%100 == 0 {
			compare(r, keys, model)
		}
	}
	compare(r, keys, model)
	if cfg.LimitBytes > 1<<20 {
		require.Greater(t, resident, steps/5, "%+v", r.a.Stats())
	}
}

func reload(r *fixture, s *Shard, model itemModel) {
	l := s.StartLoad()
	for _, key := range slices.Sorted(maps.Keys(model)) {
		if r.shard(key) == s {
			l.Put(model[key])
		}
	}
	l.Commit()
}

func compare(r *fixture, keys []string, model itemModel) {
	r.t.Helper()
	require.NoError(r.t, r.a.Check())
	for _, key := range keys {
		want, there := model[key]
		if value, version, ok := r.get(key); ok {
			require.True(r.t, there, key)
			require.Equal(r.t, want.Version, version, key)
			require.True(r.t, string(want.Value) == value, key)
			continue
		}
		if !there {
			continue
		}
		// A non-resident key must not be reported absent.
		s := r.shard(key)
		g := &reader{r: r, rng: rand.New(rand.NewPCG(1, 1)), pause: func() {}}
		_, _, out := g.get(int(s.id-1), r.route(int(s.id-1)), key)
		require.Equal(r.t, unknown, out, "key %q", key)
	}
}
