package client

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client/internal/clienttest"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

func TestPrefetch(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{Shards: 8}, netOptions{}, nil)
		rng := rand.New(rand.NewPCG(testutil.Seed(t), 0))
		var keys [][]byte
		values := map[string]string{}
		for i := range 200 {
			key := fmt.Sprint(i, ";")
			if keys = append(keys, []byte(key)); i%17 != 0 {
				values[key] = strings.Repeat(key, rng.IntN(1<<rng.IntN(9)))
				f.Put(key, values[key])
			}
		}
		// Depending on the budget, all, some or none of the values are too large for their batch's
		// memory.
		for _, budget := range []int{1, 2 << 10, 8 << 10, 1 << 20} {
			for _, n := range []int{0, 1, firstPrefetchItems, len(keys)} {
				got := [][]byte{}
				for item, r := range f.c.Prefetch(t.Context(), slices.Values(Items(keys[:n]...)), budget) {
					key := item.Key
					got = append(got, key)
					if want, ok := values[string(key)]; ok {
						require.NoError(t, r.Err)
						require.Equal(t, want, string(r.Value.Data))
					} else {
						require.ErrorIs(t, r.Err, ErrNotFound)
					}
				}
				require.Equal(t, keys[:n], got)
			}
		}
	})
}

func TestPrefetchEndlessKeys(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const size, window = 100, 40
		f := start(t, clienttest.Options{}, netOptions{}, nil)
		f.Put(theKey, strings.Repeat("x", size))
		keys := func(yield func(Item) bool) {
			for yield(Item{Key: []byte(theKey)}) {
			}
		}
		consumed := 0
		for range f.c.Prefetch(t.Context(), keys, window*size) {
			synctest.Wait()
			ahead := int(f.c.Stats().TotalGets()) - consumed
			require.Greater(t, ahead, window/4)
			require.LessOrEqual(t, ahead, window)
			if consumed++; consumed == 200 {
				break
			}
		}

		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		var errs []error
		for _, r := range f.c.Prefetch(ctx, keys, window*size) {
			errs = append(errs, r.Err)
			cancel()
		}
		require.Len(t, errs, 2)
		require.ErrorIs(t, errs[1], context.Canceled)
	})
}
