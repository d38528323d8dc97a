package object

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client/internal/chunk"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/storage/layout"
)

// generationItems is half of the number of items that a listingCache holds at most.
const generationItems = 50_000

// A question is something that the origin is asked about a key or a prefix that no revision covers.
type question struct {
	kind questionKind
	name string
	// invalidations is the head's count. An answer from before it rose may have a deleted key whose
	// tombstone has been removed since.
	invalidations uint64
}

type questionKind uint8

const (
	aboutKey       questionKind = iota
	aboutDirectory              // a listing with a slash as the delimiter
	aboutTree                   // a listing without a delimiter
)

// An answer is the first page of a listing, or the zero or one items that a key has. It is immutable.
type answer struct {
	items    []Item
	skipped  Skipped
	complete bool
	asked    time.Time
	sequence uint64 // of originFinder.localWrites at that time
}

// has reports whether the answer about a key is the given version.
func (a *answer) has(version string) bool {
	return len(a.items) > 0 && string(a.items[0].originVersion) == version
}

// find returns the answer about one of a listing's keys or subdirectories, or nil if the page ends
// before that.
func (a *answer) find(name string) *answer {
	i, found := slices.BinarySearchFunc(a.items, []byte(name), func(it Item, name []byte) int {
		return bytes.Compare(it.Key, name)
	})
	switch {
	case found:
		return &answer{items: a.items[i : i+1], complete: true, asked: a.asked, sequence: a.sequence}
	case i < len(a.items) || a.complete:
		return &answer{complete: true, asked: a.asked, sequence: a.sequence}
	}
	return nil
}

// lacks reports whether a listing, which may be nil, shows that a key or subdirectory does not exist.
func (a *answer) lacks(name string) bool {
	if a == nil {
		return false
	}
	found := a.find(name)
	return found != nil && len(found.items) == 0
}

// A listingCache holds the origin's latest answers. Write-back keys and revisions are not part of them, so
// using one hides only what others have changed directly in the origin. It is safe for concurrent use.
type listingCache struct {
	maxAge time.Duration // of an answer that is used although the origin could be asked
	strict bool          // older answers are not used even during an outage
	stalls stallDetector

	mu sync.Mutex
	// Using an answer copies it to the current generation. When that is full, the previous one is dropped.
	current, previous map[question]*answer
	items             int // in current
}

// CacheListings returns a Namespace that reuses the origin's listings for maxAge, and during an outage
// for any time. A namespace that follows its origin waits instead, since it promises a bound on
// staleness and has no writes to keep going.
func (ns *Namespace) CacheListings(maxAge time.Duration) *Namespace {
	if ns.origin == nil {
		return ns
	}
	origin := *ns.origin
	origin.seen = &listingCache{maxAge: maxAge, current: map[question]*answer{}}
	origin.seen.strict = origin.follower != nil
	return ns.withOrigin(&origin)
}

func (c *listingCache) isFresh(a *answer) bool { return a != nil && time.Since(a.asked) < c.maxAge }

func (c *listingCache) add(q question, a *answer) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.addLocked(q, a)
	isSubdirectory := func(it Item) bool { return it.IsPrefix }
	if q.kind == aboutDirectory && !slices.ContainsFunc(a.items, isSubdirectory) {
		q.kind = aboutTree
		c.addLocked(q, a)
	}
}

func (c *listingCache) addLocked(q question, a *answer) {
	if old := c.current[q]; old != nil {
		if old.asked.After(a.asked) {
			return // a slow request was overtaken
		}
		c.items -= 1 + len(old.items)
	}
	if c.items >= generationItems {
		c.previous = c.current
		c.current = map[question]*answer{}
		c.items = 0
	}
	c.current[q] = a
	c.items += 1 + len(a.items)
}

func (c *listingCache) getLocked(q question) *answer {
	a := c.current[q]
	if a == nil && c.previous[q] != nil {
		a = c.previous[q]
		c.addLocked(q, a)
	}
	return a
}

// recall returns the latest answer to q, or nil if there is none that may be used.
func (f *originFinder) recall(q question) *answer {
	a := f.seen.latest(q)
	if a == nil || f.writtenSince(q.name, a.sequence) {
		return nil
	}
	if f.seen.strict && !f.seen.isFresh(a) {
		return nil
	}
	return a
}

// latest returns the latest answer to q, or one that follows from a later listing of a directory above it.
func (c *listingCache) latest(q question) *answer {
	c.mu.Lock()
	defer c.mu.Unlock()
	own := c.getLocked(q)
	implied := c.implyLocked(q)
	if implied == nil || (own != nil && !implied.asked.After(own.asked)) {
		return own
	}
	// The next listing of the directory may have this name and imply nothing, if only because keys that
	// the cluster knows have been uploaded to it.
	if q.kind != aboutKey {
		c.addLocked(q, implied)
	}
	return implied
}

// implyLocked returns what the nearest listed directory above q says about it, or nil.
func (c *listingCache) implyLocked(q question) *answer {
	for child := q.name; child != ""; {
		parent := parentOf(child)
		if listing := c.getLocked(question{aboutDirectory, parent, q.invalidations}); listing != nil {
			a := listing.find(child)
			if a != nil && len(a.items) > 0 && a.items[0].IsPrefix {
				return nil // it does not tell what is in the subdirectory
			}
			return a
		}
		child = parent
	}
	return nil
}

// parentOf returns the prefix of the directory that contains a key or a subdirectory.
func parentOf(name string) string {
	return name[:strings.LastIndexByte(strings.TrimSuffix(name, "/"), '/')+1]
}

// describeUnlisted calls describe, but uses the listing cache for a single key.
func (f *originFinder) describeUnlisted(
	ctx context.Context, describe describeFunc, keys []chunk.Unlisted, invalidations uint64, willRead bool,
) {
	if f.seen == nil || len(keys) != 1 {
		describe(f, ctx, keys, invalidations, willRead)
		return
	}
	u := &keys[0]
	q := question{aboutKey, string(u.Key), invalidations}
	last := f.recallKey(q)
	// The version of an object is left to its owner if possible, so that all clients agree on it.
	if f.seen.isFresh(last) && len(last.items) == 0 {
		u.Err = conn.ErrNotFound
		return
	}
	request := *u
	request.Key = bytes.Clone(u.Key)
	ask := func(ctx context.Context) (layout.Description, error) {
		asked := time.Now()
		sequence := f.localWrites.Sequence()
		results := []chunk.Unlisted{request}
		describe(f, ctx, results, invalidations, willRead)
		r := results[0]
		switch {
		case r.Err == nil && last != nil && !last.has(r.Version):
			// Only corrections are cached, so that reading a dataset does not push out the listings.
			it := Item{Size: r.Size, ModTime: r.ModTime, originVersion: []byte(r.Version)}
			f.seen.add(q, &answer{items: []Item{it}, complete: true, asked: asked, sequence: sequence})
		case errors.Is(r.Err, conn.ErrNotFound):
			f.seen.add(q, &answer{complete: true, asked: asked, sequence: sequence})
		}
		return r.Description, r.Err
	}
	if last == nil {
		u.Description, u.Err = ask(ctx)
		return
	}
	u.Description, u.Err = askBriefly(ctx, f, ask)
	if !errors.Is(u.Err, conn.ErrOriginUnavailable) {
		return
	}
	f.cluster.WarnStale(q.name, last.asked, u.Err)
	if len(last.items) == 0 {
		u.Err = conn.ErrNotFound
		return
	}
	it := last.items[0]
	u.Description = layout.Description{Size: it.Size, ModTime: it.ModTime, Version: string(it.originVersion)}
	u.Err = nil
}

// recallKey returns the cached answer about a key, or nil. A marker is listed in its own directory.
func (f *originFinder) recallKey(q question) *answer {
	if !strings.HasSuffix(q.name, "/") {
		return f.recall(q)
	}
	q.kind = aboutDirectory
	if listing := f.recall(q); listing != nil {
		return listing.find(q.name)
	}
	return nil
}

// listUnlisted is like browse, but takes the first page of a directory from the listing cache.
func (f *originFinder) listUnlisted(ctx context.Context, q Query, invalidations uint64, yield func([]Item) bool) error {
	asked := question{aboutTree, string(q.Prefix), invalidations}
	if len(q.Delimiter) > 0 {
		asked.kind = aboutDirectory
	}
	isDirectory := asked.name == "" || strings.HasSuffix(asked.name, "/")
	otherDelimiter := len(q.Delimiter) > 0 && string(q.Delimiter) != "/"
	if f.seen == nil || !isDirectory || otherDelimiter {
		return f.browse(ctx, q, yield)
	}
	last := f.recall(asked)
	if len(q.StartAfter) > 0 && (last == nil || last.find(string(q.StartAfter)+"\x00") == nil) {
		return f.browse(ctx, q, yield)
	}
	first, err := f.firstPage(ctx, q, asked, last)
	if err != nil {
		return err
	}
	if len(q.StartAfter) == 0 {
		q.Skipped.add(first.skipped)
	}
	var page []Item
	for _, it := range first.items {
		if bytes.Compare(it.Key, q.StartAfter) <= 0 {
			continue
		}
		q.StartAfter = it.Key
		it.Key = bytes.Clone(it.Key)
		page = append(page, it)
	}
	if !yield(q.filter(page)) || first.complete {
		return nil
	}
	return f.browse(ctx, q, yield)
}

// firstPage returns the start of a listing. last is the cached one, or nil.
func (f *originFinder) firstPage(ctx context.Context, q Query, asked question, last *answer) (*answer, error) {
	if f.seen.isFresh(last) {
		return last, nil
	}
	ask := func(ctx context.Context) (*answer, error) { return f.renewFirstPage(ctx, asked) }
	if last == nil {
		return f.fetchFirstPage(ctx, asked)
	}
	first, err := askBriefly(ctx, f, ask)
	if !errors.Is(err, conn.ErrOriginUnavailable) {
		return first, err
	}
	f.cluster.WarnStale(asked.name, last.asked, err)
	return last, nil
}

// renewFirstPage is like fetchFirstPage for a listing whose cached answer has expired. If the listing of the
// parent directory lacked the name, it renews that one instead. A program that looks for one missing name
// tends to look for more beside it, as it does before each file that it creates.
func (f *originFinder) renewFirstPage(ctx context.Context, asked question) (*answer, error) {
	parent := question{aboutDirectory, parentOf(asked.name), asked.invalidations}
	if asked.name == "" || f.seen.maxAge == 0 || !f.seen.latest(parent).lacks(asked.name) {
		return f.fetchFirstPage(ctx, asked)
	}
	listing, err := f.fetchFirstPage(ctx, parent)
	if err != nil {
		return nil, err
	}
	if listing.lacks(asked.name) {
		return listing.find(asked.name), nil
	}
	return f.fetchFirstPage(ctx, asked)
}

// fetchFirstPage asks the origin for the start of a listing, and caches it.
func (f *originFinder) fetchFirstPage(ctx context.Context, asked question) (*answer, error) {
	// A whole page costs the origin no more than one key.
	q := Query{Prefix: []byte(asked.name), Limit: listPageSize}
	if asked.kind == aboutDirectory {
		q.Delimiter = []byte("/")
	}
	first := &answer{asked: time.Now(), sequence: f.localWrites.Sequence()}
	q.Skipped = &first.skipped
	err := f.browseWithMarkers(ctx, q, func(page []Item) bool {
		first.items = append(first.items, page...)
		return len(first.items) < listPageSize
	})
	if err != nil {
		return nil, err
	}
	first.complete = len(first.items) < listPageSize
	f.seen.add(asked, first)
	f.seen.stalls.answered()
	return first, nil
}
