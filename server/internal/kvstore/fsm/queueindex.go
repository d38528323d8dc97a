package fsm

import (
	"cmp"
	"context"
	"iter"
	"slices"
	"strings"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/storage/layout"
)

// A queueIndex has the position, name and size of each change in a shard's upload queues, by the
// directory that its writer has declared. One queue serves many jobs, each of which queues a file
// and a log for each rank. If appends, flushes or the uploader read the queue's records, their work
// would grow with the square of the ranks, and with the backlogs of other jobs.
//
// The queue index is derived from the auxChange records, and rebuilt by Load. All replicas therefore
// have the same one at the same log index, and the state machine may depend on it. Other readers
// see the effect of an entry before the engine has committed it. It is safe for concurrent use.
type queueIndex struct {
	mu         sync.Mutex
	namespaces map[uint32]directoryList
	// under counts the changes below each directory of their names, whatever their writers have declared.
	under map[namespaceDir]int
	// deletedAt is an applied index at which the engine has committed all deletions so far.
	deletedAt uint64
}

type namespaceDir struct {
	namespace uint32
	dir       string
}

// A directoryList has the directories of one namespace that have changes, sorted by name.
type directoryList []*queueDirectory

type queueDirectory struct {
	name          string
	ordered, logs entryList
	bytes         int64
}

// An entryList is sorted by log index.
type entryList []queueEntry

type queueEntry struct {
	index uint64
	size  int64
	name  string
}

func (l entryList) search(index uint64) (position int, found bool) {
	return slices.BinarySearchFunc(l, index, func(e queueEntry, index uint64) int { return cmp.Compare(e.index, index) })
}

// after returns the entries above an index.
func (l entryList) after(index uint64) entryList {
	i, found := l.search(index)
	if found {
		i++
	}
	return l[i:]
}

func (d *queueDirectory) lists() [2]entryList { return [2]entryList{d.ordered, d.logs} }

func (d *queueDirectory) listOf(c *kvdv1.Change) *entryList {
	if c.Log {
		return &d.logs
	}
	return &d.ordered
}

// next returns the index of the first change above an index, or zero.
func (d *queueDirectory) next(after uint64) (index uint64) {
	for _, list := range d.lists() {
		if later := list.after(after); len(later) > 0 && (index == 0 || later[0].index < index) {
			index = later[0].index
		}
	}
	return index
}

func (l directoryList) search(name string) (position int, found bool) {
	return slices.BinarySearchFunc(l, name, func(d *queueDirectory, name string) int {
		return cmp.Compare(d.name, name)
	})
}

// save adds or updates a change. Its directory never changes, nor whether it is a log.
func (qi *queueIndex) save(namespace uint32, c *kvdv1.Change) {
	qi.mu.Lock()
	defer qi.mu.Unlock()
	if qi.namespaces == nil {
		qi.namespaces = map[uint32]directoryList{}
		qi.under = map[namespaceDir]int{}
	}
	at, found := qi.namespaces[namespace].search(string(c.Directory))
	if !found {
		qi.namespaces[namespace] = slices.Insert(qi.namespaces[namespace], at, &queueDirectory{name: string(c.Directory)})
	}
	d := qi.namespaces[namespace][at]
	list := d.listOf(c)
	i, found := list.search(c.Index)
	if !found {
		*list = slices.Insert(*list, i, queueEntry{index: c.Index, name: string(layout.WriteBackName(c.Key))})
		qi.countLocked(namespace, (*list)[i].name, +1)
	}
	d.bytes += c.Size - (*list)[i].size
	(*list)[i].size = c.Size
}

// delete removes a change. applied is the shard's applied index before the current batch.
func (qi *queueIndex) delete(namespace uint32, c *kvdv1.Change, applied uint64) {
	qi.mu.Lock()
	defer qi.mu.Unlock()
	at, found := qi.namespaces[namespace].search(string(c.Directory))
	if !found {
		return
	}
	qi.deletedAt = applied + 1
	d := qi.namespaces[namespace][at]
	list := d.listOf(c)
	if i, found := list.search(c.Index); found {
		d.bytes -= (*list)[i].size
		qi.countLocked(namespace, (*list)[i].name, -1)
		*list = deleteAt(*list, i)
	}
	if len(d.ordered)+len(d.logs) == 0 {
		qi.namespaces[namespace] = slices.Delete(qi.namespaces[namespace], at, at+1)
	}
}

func (qi *queueIndex) countLocked(namespace uint32, name string, delta int) {
	for _, dir := range dirset.Ancestors(name) {
		key := namespaceDir{namespace, dir}
		qi.under[key] += delta
		if qi.under[key] == 0 {
			delete(qi.under, key)
		}
	}
}

// set replaces the queue index's contents with those of another, which must not be used again.
func (qi *queueIndex) set(other *queueIndex) {
	qi.mu.Lock()
	defer qi.mu.Unlock()
	qi.namespaces = other.namespaces
	qi.under = other.under
}

// overlapping yields the directories that overlap a prefix, in order of their names. It holds the
// queue index's lock meanwhile.
func (q Queue) overlapping(prefix string) iter.Seq[*queueDirectory] {
	return func(yield func(*queueDirectory) bool) {
		qi := &q.shard.queueIndex
		qi.mu.Lock()
		defer qi.mu.Unlock()
		all := qi.namespaces[q.namespace]
		for end := range len(prefix) {
			if end > 0 && prefix[end-1] != '/' {
				continue
			}
			if above, found := all.search(prefix[:end]); found && !yield(all[above]) {
				return
			}
		}
		first, _ := all.search(prefix)
		for _, d := range all[first:] {
			if !strings.HasPrefix(d.name, prefix) || !yield(d) {
				return
			}
		}
	}
}

// hasOrderedBetween reports whether a directory, or one that overlaps it, has a change that is not a
// log strictly between two indexes.
func (q Queue) hasOrderedBetween(directory string, low, high uint64) bool {
	for d := range q.overlapping(directory) {
		if later := d.ordered.after(low); len(later) > 0 && later[0].index < high {
			return true
		}
	}
	return false
}

// A Directory summarizes the queued changes of the writers that have declared one directory.
type Directory struct {
	Name           string
	Changes, Bytes int64
	// Oldest is the log index of the oldest change. The other two are those of the oldest log and the
	// oldest other change, or zero.
	Oldest, OldestLog, OldestOrdered uint64
}

// Directories summarizes the changes up to a log index, for each directory that has some and
// overlaps a prefix. The oldest comes first. It reads no record, and may already reflect an entry
// that is still being applied.
func (q Queue) Directories(prefix string, through uint64) (directories []Directory) {
	for d := range q.overlapping(prefix) {
		if oldest := d.next(0); oldest <= through {
			directories = append(directories, d.summarize(through))
		}
	}
	slices.SortFunc(directories, func(a, b Directory) int { return cmp.Compare(a.Oldest, b.Oldest) })
	return directories
}

func (d *queueDirectory) summarize(through uint64) Directory {
	summary := Directory{Name: d.name, Bytes: d.bytes, Oldest: d.next(0)}
	include := func(list entryList) (oldest uint64) {
		later := list.after(through)
		for _, e := range later {
			summary.Bytes -= e.size
		}
		if len(later) == len(list) {
			return 0
		}
		summary.Changes += int64(len(list) - len(later))
		return list[0].index
	}
	summary.OldestLog = include(d.logs)
	summary.OldestOrdered = include(d.ordered)
	return summary
}

// AwaitRemovals waits until the records reflect the entries that have made Directories, LastUnder
// or Next omit a change. Only then can a reader tell whether the change was uploaded or discarded.
func (q Queue) AwaitRemovals(ctx context.Context) error {
	qi := &q.shard.queueIndex
	qi.mu.Lock()
	deletedAt := qi.deletedAt
	qi.mu.Unlock()
	return q.shard.WaitApplied(ctx, deletedAt)
}

// NumDirectories returns the number of directories that have queued changes.
func (q Queue) NumDirectories() int {
	qi := &q.shard.queueIndex
	qi.mu.Lock()
	defer qi.mu.Unlock()
	return len(qi.namespaces[q.namespace])
}

// HasChangesUnder reports, in constant time, whether a change is queued under a directory, which is empty
// or ends in a slash.
func (q Queue) HasChangesUnder(dir string) bool {
	qi := &q.shard.queueIndex
	qi.mu.Lock()
	defer qi.mu.Unlock()
	return qi.under[namespaceDir{q.namespace, dir}] > 0
}

// FirstUnder returns the log index of the oldest queued change whose name has a prefix, or zero.
func (q Queue) FirstUnder(prefix string) (first uint64) {
	isUnder := func(e queueEntry) bool { return layout.NameHasPrefix(e.name, prefix) }
	for d := range q.overlapping(prefix) {
		for _, list := range d.lists() {
			if i := slices.IndexFunc(list, isUnder); i >= 0 && (first == 0 || list[i].index < first) {
				first = list[i].index
			}
		}
	}
	return first
}

// LastUnder returns the log index of the last queued change whose name has a prefix, or zero.
func (q Queue) LastUnder(prefix string) (last uint64) {
	for d := range q.overlapping(prefix) {
		for _, list := range d.lists() {
			for _, e := range slices.Backward(list.after(last)) {
				if layout.NameHasPrefix(e.name, prefix) {
					last = e.index
					break
				}
			}
		}
	}
	return last
}

// Next returns the oldest change that lies beyond its directory's cursor, among the directories that
// overlap a prefix. A cursor is a log index. The index is zero if there is no such change.
func (q Queue) Next(prefix string, cursors map[string]uint64) (directory string, index uint64) {
	for d := range q.overlapping(prefix) {
		if next := d.next(cursors[d.name]); next != 0 && (index == 0 || next < index) {
			directory = d.name
			index = next
		}
	}
	return directory, index
}

// DirectoriesBeyond returns the directories that have a change beyond their cursors.
func (q Queue) DirectoriesBeyond(cursors map[string]uint64) (names []string) {
	for d := range q.overlapping("") {
		if d.next(cursors[d.name]) != 0 {
			names = append(names, d.name)
		}
	}
	return names
}
