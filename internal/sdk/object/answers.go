package object

import (
	"bytes"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/base/gencache"
	"github.com/kvd-io/kvd/storage/layout"
)

// A client remembers about this many keys, and this many items of listings. The limits are separate,
// so that reading a dataset does not push out the listings that a save needs during an outage.
const (
	maxRememberedKeys  = 1 << 19
	maxRememberedItems = 100_000
)

// A keyAnswer is an answer about one key.
type keyAnswer struct {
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
	skipped  Skipped
	complete bool
	assumed  bool // it has been used during an outage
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

// An answerCache holds the latest answers that a client has got, whatever their age. It is safe for
// concurrent use.
type answerCache struct {
	keys  *gencache.Cache[string, keyAnswer]
	pages *gencache.Cache[directory, *firstPage]
}

func newAnswerCache() answerCache {
	return answerCache{
		keys:  gencache.New[string, keyAnswer](maxRememberedKeys, nil),
		pages: gencache.New[directory](maxRememberedItems, func(p *firstPage) int { return 1 + len(p.items) }),
	}
}

func (c answerCache) addKey(name string, a keyAnswer) {
	c.keys.PutUnless(name, a, func(old keyAnswer) bool { return old.sent > a.sent })
}

func (c answerCache) addPage(dir directory, p *firstPage) {
	isLater := func(old *firstPage) bool { return old.sent > p.sent }
	c.pages.PutUnless(dir, p, isLater)
	isSubdirectory := func(it Item) bool { return it.IsPrefix }
	if !dir.recursive && !slices.ContainsFunc(p.items, isSubdirectory) {
		c.pages.PutUnless(directory{prefix: dir.prefix, recursive: true}, p, isLater)
	}
}

// key returns the latest answer about a key, which may follow from a listing.
func (c answerCache) key(name string) (keyAnswer, bool) {
	own, hasOwn := c.keys.Get(name)
	page := c.page(directory{prefix: dirset.Dir(name)})
	item, isListed := page.find(name)
	switch {
	case !isListed, hasOwn && own.sent >= page.sent:
		return own, hasOwn
	case item == nil:
		return keyAnswer{stamp: page.stamp}, true
	}
	return item.answer(), true
}

// assumedVersion returns the version that a key has in a listing which was used during an outage, unless
// there is a later answer. confirmed is the time of the last one about the key's record.
func (c answerCache) assumedVersion(name string, confirmed instant) (version uint64, ok bool) {
	latest, _ := c.key(name)
	child := name // the entry of the directory that leads to the key
	for _, prefix := range slices.Backward(dirset.Ancestors(name)) {
		for _, recursive := range []bool{false, true} {
			page, _ := c.pages.Get(directory{prefix, recursive})
			if page == nil || !page.assumed || max(latest.sent, confirmed) > page.sent {
				continue
			}
			if item, _ := page.find(name); item != nil {
				return item.Version, true
			}
			if page.lacks(name) && (recursive || page.lacks(child)) {
				return 0, true
			}
		}
		child = prefix
	}
	return 0, false
}

// page returns the latest answer about a directory, or nil. It may follow from a listing above it.
func (c answerCache) page(dir directory) *firstPage {
	own, _ := c.pages.Get(dir)
	above := c.pageWithout(dir.prefix)
	if above == nil || (own != nil && own.sent >= above.sent) {
		return own
	}
	// The next listing above may have this name and imply nothing, if only because keys that the
	// cluster knows have been uploaded to it.
	empty := &firstPage{stamp: above.stamp, complete: true}
	c.addPage(dir, empty)
	return empty
}

// pageWithout returns the nearest listing above a directory if that shows it not to exist, or nil.
func (c answerCache) pageWithout(prefix string) *firstPage {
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
