package origin

import (
	"context"
	"fmt"
	"path"
	"path/filepath"
	"slices"
	"strings"
)

// Schemes lists the schemes that the canonical URL of a store can have.
var Schemes = []string{"az", "file", "gs", "hf", "s3"}

// storeOf returns the narrowest store that contains a canonical URL, and the URL's path in it. The store
// is zero if there is none.
func storeOf(stores []Store, url string) (best Store, inside string) {
	for _, s := range stores {
		if strings.HasPrefix(url, s.URL) && len(s.URL) > len(best.URL) {
			best = s
		}
	}
	return best, strings.TrimSuffix(url[len(best.URL):], "/")
}

// Endpoint returns the Endpoint of the store that serves a canonical URL.
func Endpoint(stores []Store, url string) string {
	store, _ := storeOf(stores, url)
	return store.Endpoint
}

// Root returns the widest URL of an origin that contains a canonical URL: its bucket, or its store if that is
// narrower. The store is that of the context's requester, if there is one.
//
// A URL in a repository is its own root. An origin with snapshots is listed only as a whole, and a repository can
// be far larger than the directory that was asked for.
func Root(ctx context.Context, stores []Store, url string) string {
	if r := RequesterOf(ctx); r != nil {
		stores = []Store{r.store}
	}
	store, _ := storeOf(stores, url)
	scheme, location, _ := strings.Cut(url, "://")
	bucket, _, hasBucket := strings.Cut(location, "/")
	if store.URL == "" || scheme == "hf" || !hasBucket {
		return url
	}
	return max(store.URL, scheme+"://"+bucket+"/") // both are prefixes of url
}

// CheckInStores returns an error unless one of the stores contains a canonical URL.
func CheckInStores(stores []Store, url string) error {
	if s, _ := storeOf(stores, url); s.URL != "" {
		return nil
	}
	if scheme, _, _ := strings.Cut(url, "://"); !slices.Contains(Schemes, scheme) {
		return fmt.Errorf("%.64s:// is not supported; use one of %s://", scheme, strings.Join(Schemes, "://, "))
	}
	return fmt.Errorf("the cluster is not set up to reach this URL; check the spelling of the URL; "+
		"if it is right, an operator can allow it by starting every node with --store %.256s", url)
}

// FollowLinks returns a canonical URL with its symbolic links replaced by their targets, as far as the
// directories exist and a store contains both ends. It blocks if the file system does.
func FollowLinks(stores []Store, canonical string) string {
	dir, isDir := strings.CutPrefix(canonical, "file://")
	if !isDir {
		return canonical
	}
	target := DirURL(EvalExisting(filepath.Clean(dir)))
	for _, s := range stores {
		if !strings.HasPrefix(canonical, s.URL) {
			continue
		}
		// The store keeps its spelling, which is that of its namespaces.
		root := DirURL(EvalExisting(filepath.Clean(strings.TrimPrefix(s.URL, "file://"))))
		if inside, ok := strings.CutPrefix(target, root); ok {
			return s.URL + inside
		}
	}
	return canonical
}

// EvalExisting is like filepath.EvalSymlinks, but keeps the elements that it cannot evaluate.
func EvalExisting(dir string) string {
	if target, err := filepath.EvalSymlinks(dir); err == nil {
		return target
	}
	parent := filepath.Dir(dir)
	if parent == dir {
		return dir
	}
	return filepath.Join(EvalExisting(parent), filepath.Base(dir))
}

func DirURL(dir string) string { return "file://" + strings.TrimSuffix(path.Clean(dir), "/") + "/" }
