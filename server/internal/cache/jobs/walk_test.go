package jobs

import (
	"context"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/index"
)

// sortedKeys is an origin that counts its listings.
type sortedKeys struct {
	keys     []string
	listings atomic.Int64
}

func (s *sortedKeys) Scan(_ context.Context, prefix string, shallow bool) iter.Seq2[origin.Object, error] {
	if shallow {
		return s.list(prefix, "/")
	}
	return s.list(prefix, "")
}

func (s *sortedKeys) list(prefix, delimiter string) iter.Seq2[origin.Object, error] {
	s.listings.Add(1)
	return func(yield func(origin.Object, error) bool) {
		first, _ := slices.BinarySearch(s.keys, prefix)
		var previous origin.Object
		for _, key := range s.keys[first:] {
			if !strings.HasPrefix(key, prefix) {
				return
			}
			o := origin.Object{Key: key}
			if dir, ok := index.CommonPrefix(key, prefix, delimiter); ok {
				o = origin.Object{Key: dir, IsDir: true}
			}
			if o.Key != previous.Key && !yield(o, nil) {
				return
			}
			previous = o
		}
	}
}

func TestWalk(t *testing.T) {
	dirs := func(name string, count, size int) (keys []string) {
		for i := range count * size {
			keys = append(keys, fmt.Sprintf("%s%05d/%05d", name, i/size, i%size))
		}
		return keys
	}
	for name, c := range map[string]struct {
		keys                     []string
		minListings, maxListings int64
	}{
		"large directories": {keys: dirs("a", 20, 1500), minListings: 22, maxListings: 22},
		"tiny directories":  {keys: dirs("a", 10_000, 1), minListings: 1, maxListings: 1},
		"many small directories": {
			keys:        dirs("a", 2*spareDirs, 100),
			minListings: 2 + 2*spareDirs,
			maxListings: 2 + 2*spareDirs,
		},
		"tiny ones after a large one": {
			keys:        slices.Concat(dirs("a", 1, 1500), dirs("b", 20_000, 1)),
			minListings: 3,
			maxListings: 2 * spareDirs,
		},
	} {
		t.Run(name, func(t *testing.T) {
			store := &sortedKeys{keys: c.keys}
			visits := map[string]int{}
			visit := func(objects []origin.Object) error {
				for _, o := range objects {
					visits[o.Key]++
				}
				return nil
			}
			require.NoError(t, walk(t.Context(), store, "", visit, func() { clear(visits) }))
			require.Equal(t, c.keys, slices.Sorted(maps.Keys(visits)))
			require.Equal(t, 1, slices.Max(slices.Collect(maps.Values(visits))))
			require.GreaterOrEqual(t, store.listings.Load(), c.minListings)
			require.LessOrEqual(t, store.listings.Load(), c.maxListings)
		})
	}
}
