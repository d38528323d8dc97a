package object

import (
	"context"
	"strings"

	"github.com/kvd-io/kvd/internal/base/gencache"
	"github.com/kvd-io/kvd/internal/sdk/chunk"
)

// maxRevalidated is the number of files for which a client remembers that the cache has looked them up.
const maxRevalidated = 100_000

// A revalidator makes the local cache look up the files that a direct namespace reads from a directory.
//
// Such a file can be replaced without a new version. The cache notices that only in its own lookups, and a
// direct namespace would otherwise cause none. The nil revalidator, which buckets have, does nothing.
type revalidator struct {
	done *gencache.Cache[string, bool] // by key
}

func newRevalidator(url string) *revalidator {
	if !strings.HasPrefix(url, "file://") {
		return nil
	}
	return &revalidator{done: gencache.New[string, bool](maxRevalidated, nil)}
}

// forget makes the next read of a key revalidate it again.
func (r *revalidator) forget(key []byte) {
	if r != nil {
		r.done.Delete(string(key))
	}
}

// revalidate has the cache look up those keys of the ranges that it has not looked up for this client.
// The keys are relative to prefix. If a lookup fails, revalidate returns its error.
func (r *revalidator) revalidate(ctx context.Context, cache *chunk.Reader, prefix string, ranges []chunk.Range) error {
	if r == nil {
		return nil
	}
	var lookups []chunk.Lookup
	pending := map[string]bool{}
	for _, rg := range ranges {
		key := string(rg.Key)
		if done, _ := r.done.Get(key); !done && !pending[key] {
			pending[key] = true
			lookups = append(lookups, chunk.Lookup{Key: []byte(prefix + key)})
		}
	}
	if len(lookups) == 0 {
		return nil
	}
	cache.Describe(ctx, lookups, false)
	for _, lookup := range lookups {
		if lookup.Err != nil {
			return lookup.Err
		}
	}
	for key := range pending {
		r.done.Put(key, true)
	}
	return nil
}
