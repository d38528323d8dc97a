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

// A keyMetadata is an answer about one key.
type keyMetadata struct {
	stamp
	layout.Description
}

// A directory names a listing whose prefix is empty or ends in a slash.
type directory struct {
	prefix    string
	recursive bool // otherwise a slash is the delimiter
}

// A firstPage is an answer that holds the start of a directory's listing. It is immutable.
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

// A metadataCache holds the latest answers that a client has got. Each call decides whether they are recent
// enough for it. It is safe for concurrent use.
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

// key returns the latest answer about a key, which may follow from a listing.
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

// page returns the latest answer about a directory, or nil. It may follow from a listing above it.
func (c metadataCache) page(dir directory) *firstPage {
	own, _ := c.pages.Get(dir)
	above := c.pageWithout(dir.prefix)
	if above == nil || (own != nil && own.sent >= above.sent) {
		return own
	}
	return &firstPage{stamp: above.stamp, complete: true}
}

// pageWithout returns the nearest listing above a directory if that shows it not to exist, or nil.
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
