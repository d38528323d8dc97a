package fsm

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func (r *fixture) cacheOp(action kvdv1.CacheOp_Action, prefix string, generation uint64, keys ...string) CacheResult {
	op := &kvdv1.CacheOp{
		NamespaceId: 1, Action: action, Prefix: []byte(prefix), Generation: generation,
		Complete: action == kvdv1.CacheOp_ACTION_FILL,
	}
	for _, key := range keys {
		op.Entries = append(op.Entries, &kvdv1.CacheOp_Entry{Key: []byte(key), Manifest: []byte("manifest")})
	}
	return r.applyOne(&kvdv1.Command{Op: &kvdv1.Command_Cache{Cache: op}}).(CacheResult)
}

func TestCacheFillIsFenced(t *testing.T) {
	const fill, invalidate = kvdv1.CacheOp_ACTION_FILL, kvdv1.CacheOp_ACTION_INVALIDATE
	r := newFixture(t, defaultWriterLimits, 4<<20)
	old := r.shard.AppliedIndex()
	r.cacheOp(invalidate, "a/", 0)
	for _, prefix := range []string{"", "a/", "a/x"} {
		require.Equal(t, CacheResult{Stale: true}, r.cacheOp(fill, prefix, old, "a/x"))
	}
	require.Zero(t, r.cacheOp(fill, "b/", old, "b/x"))
	require.Equal(t, CacheResult{Skipped: 1}, r.cacheOp(fill, "b/", old, "b/x"), "a newer manifest is kept")

	for i := range 2 * maxInvalidations {
		r.cacheOp(invalidate, fmt.Sprintf("%02d", i), 0)
	}
	require.True(t, r.cacheOp(fill, "a/", old, "a/x").Stale, "a discarded invalidation still applies")
	require.Zero(t, r.cacheOp(fill, "a/", r.shard.AppliedIndex(), "a/x"))
}

func TestLargeFillKeepsNewerManifest(t *testing.T) {
	keys := strings.Split("abcdefghijklmnopqrstuvwxyz", "")
	for _, newer := range []string{"a", "m", "z"} {
		r := newFixture(t, defaultWriterLimits, 4<<20)
		old := r.shard.AppliedIndex()
		r.cacheOp(kvdv1.CacheOp_ACTION_FILL, "", old, newer)
		require.Equal(t, CacheResult{Skipped: 1}, r.cacheOp(kvdv1.CacheOp_ACTION_FILL, "", old, keys...), newer)
	}
}

// TestListings checks which prefixes the shard reports as listed against a model that tracks each
// key separately.
func TestListings(t *testing.T) {
	r, rng := newFixture(t, defaultWriterLimits, 4<<20), rand.New(rand.NewPCG(1, 2))
	keys, listed := []string{"", "a", "b", "aa", "ab", "ba", "bb", "aba", "abb", "bba", "bbb"}, map[string]bool{}
	for range 200 {
		prefix, action := keys[rng.IntN(len(keys))], kvdv1.CacheOp_ACTION_FILL
		if rng.IntN(2) == 0 {
			action = kvdv1.CacheOp_ACTION_EVICT
		}
		r.cacheOp(action, prefix, r.shard.AppliedIndex())
		for _, key := range keys {
			if strings.HasPrefix(key, prefix) {
				listed[key] = action == kvdv1.CacheOp_ACTION_FILL
			}
		}
		for _, prefix := range keys {
			l, err := r.shard.Listings(1, []byte(prefix))
			require.NoError(t, err)
			complete := true
			for _, key := range keys {
				if strings.HasPrefix(key, prefix) {
					require.Equal(t, listed[key], l.Covers([]byte(key)))
					complete = complete && listed[key]
				}
			}
			require.Equal(t, complete, l.Complete([]byte(prefix)))
		}
	}
}
