package localcache

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"github.com/kvd-io/kvd/internal/base/invalidation"
)

// invalidationsName is the file in a cache's directory that holds its clients' [invalidation.Table].
const invalidationsName = "invalidations"

// invalidate makes this user's clients on this host ask the origin again about a key, which is
// relative to location, and about its directories. A writer calls it after each request that may have
// changed the key. It neither starts a cache nor waits for one.
//
// It ignores the endpoint, because several can lead to one bucket.
func invalidate(location, key string) error {
	root, err := Root()
	if err != nil {
		return nil // nor can a client use a cache
	}
	var errs []error
	for _, path := range Entries(root, CachePrefix) {
		if !OnThisHost(path) {
			continue
		}
		if err := invalidateIn(path, location+key); err != nil {
			errs = append(errs, fmt.Errorf("invalidate %q in %s: %w", key, filepath.Join(path, invalidationsName), err))
		}
	}
	return errors.Join(errs...)
}

func invalidateIn(cachePath, url string) error {
	dir, err := OpenDir(cachePath)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer func() { _ = dir.Close() }()
	return invalidation.Invalidate(dir.Entry(invalidationsName), url)
}
