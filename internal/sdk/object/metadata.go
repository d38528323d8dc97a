package object

import (
	"bytes"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/base/gencache"
	"github.com/kvd-io/kvd/storage/layout"
)

// A client remembers about this many keys, and this many items of listings. The limits are separate,
// so that reading a dataset does not push out the listings that a save needs for each file.
const (
	maxRememberedKeys  = 1 << 19
	maxRememberedItems = 100_000
)

// A keyMetadata is the cached metadata of one key. It may say that the key does not exist.
type keyMetadata struct {
	stamp
	layout.Description
}

// A directory names a listing whose prefix is empty or ends in a slash.
type directory struct {
	prefix    string
	recursive bool // otherwise a slash is the delimiter
}

// A firstPage is the cached start of a directory's listing. It is immutable.
type firstPage struct {
	stamp
	items    []Item
	skipped  kvd.Skipped
	complete bool
}

// find returns the item of one of the listing's keys or subdirectories, or nil if there is none. ok is
// false if the page, which may be nil, ends before that name.
func (p *firstPage) find(name string) (item *Item, ok bool) {
	if p == nil {
		return nil, false
	}
	i, found := slices.BinarySearchFunc(p.items, []byte(name), func(it Item, name []byte) int {
		return bytes.Compare(it.Key, name)
	})
	if found {
		return &p.items[i], true
	}
	return nil, i < len(p.items) || p.complete
}

// lacks reports whether the page shows that a key or subdirectory does not exist.
func (p *firstPage) lacks(name string) bool {
	item, ok := p.find(name)
	return ok && item == nil
}

// A metadataCache holds the latest metadata that a client has received. Entries do not expire by
// themselves: each caller checks whether an entry is recent enough for its purpose (freshness.go).
// The cache is safe for concurrent use.
type metadataCache struct {
	keys  *gencache.Cache[string, keyMetadata]
	pages *gencache.Cache[directory, *firstPage]
}

func newMetadataCache() metadataCache {
	return metadataCache{
		keys:  gencache.New[string, keyMetadata](maxRememberedKeys, nil),
		pages: gencache.New[directory](maxRememberedItems, func(p *firstPage) int { return 1 + len(p.items) }),
	}
}

func (c metadataCache) addKey(name string, m keyMetadata) {
	c.keys.PutUnless(name, m, func(old keyMetadata) bool { return old.sent > m.sent })
}

func (c metadataCache) addPage(dir directory, p *firstPage) {
	isLater := func(old *firstPage) bool { return old.sent > p.sent }
	c.pages.PutUnless(dir, p, isLater)
	isSubdirectory := func(it Item) bool { return it.IsPrefix }
	if !dir.recursive && !slices.ContainsFunc(p.items, isSubdirectory) {
		c.pages.PutUnless(directory{prefix: dir.prefix, recursive: true}, p, isLater)
	}
}

// key returns the latest metadata of a key. It comes from the key's own entry or from the listing
// of its directory, whichever is newer.
func (c metadataCache) key(name string) (keyMetadata, bool) {
	own, hasOwn := c.keys.Get(name)
	page := c.page(directory{prefix: dirset.Dir(name)})
	item, isListed := page.find(name)
	switch {
	case !isListed, hasOwn && own.sent >= page.sent:
		return own, hasOwn
	case item == nil:
		return keyMetadata{stamp: page.stamp}, true
	}
	return item.metadata(), true
}

// page returns the latest listing of a directory, or nil. If a newer listing of an ancestor shows
// that the directory does not exist, the result is an empty page with the time of that listing.
func (c metadataCache) page(dir directory) *firstPage {
	own, _ := c.pages.Get(dir)
	above := c.pageWithout(dir.prefix)
	if above == nil || (own != nil && own.sent >= above.sent) {
		return own
	}
	return &firstPage{stamp: above.stamp, complete: true}
}

// pageWithout finds the nearest ancestor of a directory that has a cached listing. It returns that
// listing if it shows that the directory does not exist, and nil otherwise.
func (c metadataCache) pageWithout(prefix string) *firstPage {
	for child := prefix; child != ""; child = parentOf(child) {
		page, ok := c.pages.Get(directory{prefix: parentOf(child)})
		if page.lacks(child) {
			return page
		}
		if ok {
			break
		}
	}
	return nil
}

// parentOf returns the prefix of the directory that contains another.
func parentOf(prefix string) string { return dirset.Dir(strings.TrimSuffix(prefix, "/")) }
