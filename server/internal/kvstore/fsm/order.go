package fsm

import (
	"bytes"
	"iter"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/internal/base/objecturl"
)

// Which changes wait for which
//
// A writer can declare a directory, and then changes only keys under it. The directory of a writer
// that declares none is the whole namespace. Two directories overlap if one contains the other.
// The narrowest directory is a layout.ExactPrefix, which contains a single key.
//
// A change waits for these earlier changes, its predecessors:
//
//   - those of its own key and of the key that it was copied from, and the server-side copies that
//     have yet to read the object that it replaces;
//   - those that its writer could have seen acknowledged (Change.After), if the directories of the
//     two writers overlap. Only a delete waits for logs in this way.
//
// Waiting is transitive. Jobs in runs/a and runs/b are thus independent, until a writer of all of
// runs makes a change: that waits for both, and the next changes of both wait for it.
//
// The same relation orders the uploads and bounds what a failure holds up or discards. The
// uploader relaxes it for a large file that turns out to be new (Change.Opened).

// A ChangeSet is a set of one namespace's queued changes, in which the predecessors of a change can
// be found without a scan. It keeps only their log indexes. The zero value is empty. It is not safe
// for concurrent use.
type ChangeSet struct {
	byKey        indexLists
	byStubSource indexLists // the server-side copies, by the key that they read
	ordered      indexLists // the changes that are not logs, by directory
	logs         indexLists // by directory
}

// Add adds c to the set.
func (s *ChangeSet) Add(c *kvdv1.Change) { s.update(c, (*indexLists).add) }

// Remove removes c from the set.
func (s *ChangeSet) Remove(c *kvdv1.Change) { s.update(c, (*indexLists).remove) }

// update uses only fields of c that merging does not change.
func (s *ChangeSet) update(c *kvdv1.Change, apply func(*indexLists, string, uint64)) {
	apply(&s.byKey, string(c.Key), c.Index)
	if len(c.Stub) > 0 {
		apply(&s.byStubSource, string(c.SourceKey), c.Index)
	}
	if c.Log {
		apply(&s.logs, string(c.Directory), c.Index)
	} else {
		apply(&s.ordered, string(c.Directory), c.Index)
	}
}

// Blocks reports whether the set has a predecessor of c. To find all changes that wait for the set,
// go through the queue in order, and add each change that the set blocks.
func (s *ChangeSet) Blocks(c *kvdv1.Change) bool {
	kinds := []iter.Seq[uint64]{s.KeyPredecessors(c), s.OrderedPredecessors(c), s.LogPredecessors(c)}
	for _, predecessors := range kinds {
		for range predecessors {
			return true
		}
	}
	return false
}

// KeyPredecessors returns the log indexes of the changes that c waits for because of their keys,
// whoever wrote them. Those of each key are in descending order.
func (s *ChangeSet) KeyPredecessors(c *kvdv1.Change) iter.Seq[uint64] {
	return descend(c.Index-1, s.byKey[string(c.Key)], s.byKey[string(c.SourceKey)], s.byStubSource[string(c.Key)])
}

// OrderedPredecessors returns the log indexes of the changes other than logs that c waits for
// because of their directories. Those of each directory are in descending order.
func (s *ChangeSet) OrderedPredecessors(c *kvdv1.Change) iter.Seq[uint64] {
	return descend(c.After, s.ordered.overlapping(string(c.Directory))...)
}

// LogPredecessors is like OrderedPredecessors for logs. Only a delete has any: the deleted file's
// data may have been moved into a log, or the origin's version of a log may still refer to the file.
// Neither applies to a directory marker.
func (s *ChangeSet) LogPredecessors(c *kvdv1.Change) iter.Seq[uint64] {
	var logs [][]uint64
	isMarker := bytes.HasSuffix(c.Key, []byte("/"))
	if c.Delete && !isMarker && !chaos.Broken(chaos.DeleteBeforeLog) {
		logs = s.logs.overlapping(string(c.Directory))
	}
	return descend(c.After, logs...)
}

// descend yields, for one sorted list after another, the indexes from through downwards.
func descend(through uint64, lists ...[]uint64) iter.Seq[uint64] {
	return func(yield func(uint64) bool) {
		for _, list := range lists {
			end, _ := slices.BinarySearch(list, through+1)
			for _, index := range slices.Backward(list[:end]) {
				if !yield(index) {
					return
				}
			}
		}
	}
}

// indexLists maps keys or directories to sorted lists of log indexes, none of which is empty.
type indexLists map[string][]uint64

func (m *indexLists) add(name string, index uint64) {
	if *m == nil {
		*m = indexLists{}
	}
	list := (*m)[name]
	if i, found := slices.BinarySearch(list, index); !found {
		(*m)[name] = slices.Insert(list, i, index)
	}
}

func (m *indexLists) remove(name string, index uint64) {
	list := (*m)[name]
	switch i, found := slices.BinarySearch(list, index); {
	case !found:
	case len(list) == 1:
		delete(*m, name)
	default:
		(*m)[name] = deleteAt(list, i)
	}
}

// overlapping returns the lists of the directories that overlap one, the oldest list first.
func (m *indexLists) overlapping(directory string) (lists [][]uint64) {
	for other, list := range *m {
		if other != directory && chaos.Broken(chaos.NestedUnordered) {
			continue
		}
		if objecturl.Overlap(directory, other) || chaos.Broken(chaos.SiblingsOrdered) {
			lists = append(lists, list)
		}
	}
	slices.SortFunc(lists, slices.Compare)
	return lists
}

// deleteAt removes one element of a list by moving those on its shorter side, because most changes
// leave near the front of a queue that may be long.
func deleteAt[E any](list []E, i int) []E {
	if i >= len(list)/2 {
		return slices.Delete(list, i, i+1)
	}
	copy(list[1:], list[:i])
	clear(list[:1])
	return list[1:]
}
