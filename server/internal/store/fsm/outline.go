package fsm

import (
	"cmp"
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// A queueOutline has the position and size of each change in a shard's upload queues. A job queues
// a file and a log for each rank, and each rank then appends or flushes. If those requests read the
// queue's records, the work would grow with the square of the ranks.
//
// The outline is derived from the auxChange records, and rebuilt by Load. All replicas therefore
// have the same one at the same log index, and the state machine may depend on it. It is safe for
// concurrent use.
type queueOutline struct {
	mu    sync.Mutex
	lists map[outlineKey][]outlineEntry // each is sorted by index, and none is empty
}

// An outlineKey selects a namespace's logs, or its ordered changes.
type outlineKey struct {
	namespace uint32
	log       bool
}

type outlineEntry struct {
	index uint64
	size  int64
}

func searchOutline(list []outlineEntry, index uint64) (position int, found bool) {
	return slices.BinarySearchFunc(list, index, func(e outlineEntry, index uint64) int {
		return cmp.Compare(e.index, index)
	})
}

// save adds or updates a change. Whether a change is a log never changes.
func (o *queueOutline) save(namespace uint32, c *kvdv1.Change) {
	o.mu.Lock()
	defer o.mu.Unlock()
	key := outlineKey{namespace, c.Log}
	list := o.lists[key]
	i, found := searchOutline(list, c.Index)
	if found {
		list[i].size = c.Size
		return
	}
	if o.lists == nil {
		o.lists = map[outlineKey][]outlineEntry{}
	}
	o.lists[key] = slices.Insert(list, i, outlineEntry{c.Index, c.Size})
}

func (o *queueOutline) delete(namespace uint32, c *kvdv1.Change) {
	o.mu.Lock()
	defer o.mu.Unlock()
	key := outlineKey{namespace, c.Log}
	list := o.lists[key]
	switch i, found := searchOutline(list, c.Index); {
	case !found:
	case len(list) == 1:
		delete(o.lists, key)
	case i < len(list)/2:
		// Most changes leave near the front of a queue that may be long, so move the earlier ones.
		copy(list[1:], list[:i])
		o.lists[key] = list[1:]
	default:
		o.lists[key] = slices.Delete(list, i, i+1)
	}
}

// set replaces the outline's contents with those of another, which must not be used again.
func (o *queueOutline) set(other *queueOutline) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.lists = other.lists
}

// hasOrderedBetween reports whether a change that is not a log lies strictly between two indexes.
func (o *queueOutline) hasOrderedBetween(namespace uint32, low, high uint64) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	ordered := o.lists[outlineKey{namespace, false}]
	i, _ := searchOutline(ordered, low+1)
	return i < len(ordered) && ordered[i].index < high
}

// sizeThrough implements Queue.SizeThrough.
func (o *queueOutline) sizeThrough(namespace uint32, index uint64) (changes, bytes int64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, log := range []bool{false, true} {
		for _, e := range o.lists[outlineKey{namespace, log}] {
			if e.index > index {
				break
			}
			changes++
			bytes += e.size
		}
	}
	return changes, bytes
}
