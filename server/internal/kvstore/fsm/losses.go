package fsm

import (
	"bytes"
	"cmp"
	"slices"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

// The record of losses
//
// A loss is a key whose acknowledged changes a rollback has discarded. It is unresolved until the
// origin gets a change that replaces the key as a whole, or someone acknowledges it. A resolved loss
// stays on record, because the clients that it has fenced may still be running.
//
// The record is bounded. A list that outgrows maxLossBytes has some losses replaced by a summary,
// which counts as a loss of every key under their common directory. The record may thus report too
// much, but never too little. The losses of one writer in one rollback are summarized first, which
// affects nothing outside that writer's directory.
//
// A summary is resolved only by an acknowledgment.
//
// A rollback discards its changes and records their keys in one log entry, so that a crash can
// neither hide a loss nor invent one. The cluster's state includes this record, so a rollback waits
// while the state is unreachable.

// maxLossBytes limits the encoded size of the unresolved losses, and that of the resolved ones. It
// is enough for the names of a thousand files.
const maxLossBytes = 128 << 10

// Losses is a namespace's record of losses. It is immutable, and its zero value is empty. Keys and
// prefixes are relative to the namespace.
type Losses struct{ *kvdv1.Losses }

// UnresolvedUnder returns the unresolved losses that may have a key with the given prefix.
func (l Losses) UnresolvedUnder(prefix []byte) []*kvdv1.Loss {
	return selectLosses(l.GetUnresolved(), func(loss *kvdv1.Loss) bool { return mayBeUnder(loss, prefix) })
}

// UnresolvedAround returns the unresolved losses of the writers whose directories contain a key.
func (l Losses) UnresolvedAround(key []byte) []*kvdv1.Loss {
	isAround := func(loss *kvdv1.Loss) bool { return layout.NameHasPrefix(key, loss.Directory) }
	return selectLosses(l.GetUnresolved(), isAround)
}

// Since returns the losses, resolved or not, that are later than the given rollback and may have a
// key with the given prefix.
func (l Losses) Since(rollback uint64, prefix []byte) []*kvdv1.Loss {
	matches := func(loss *kvdv1.Loss) bool { return loss.Rollback > rollback && mayBeUnder(loss, prefix) }
	return append(selectLosses(l.GetUnresolved(), matches), selectLosses(l.GetResolved(), matches)...)
}

func selectLosses(losses []*kvdv1.Loss, matches func(*kvdv1.Loss) bool) (selected []*kvdv1.Loss) {
	for _, loss := range losses {
		if matches(loss) {
			selected = append(selected, loss)
		}
	}
	return selected
}

func isSummary(loss *kvdv1.Loss) bool { return loss.OtherKeys > 0 }

// isUnder reports whether all keys of a loss have a prefix.
func isUnder(loss *kvdv1.Loss, prefix []byte) bool {
	return layout.NameHasPrefix(prefixOf(loss), prefix)
}

// mayBeUnder reports whether any key of a loss may have a prefix.
func mayBeUnder(loss *kvdv1.Loss, prefix []byte) bool {
	return isUnder(loss, prefix) || (isSummary(loss) && bytes.HasPrefix(prefix, loss.Parent))
}

// prefixOf returns a prefix of all keys of a loss.
func prefixOf(loss *kvdv1.Loss) []byte {
	if isSummary(loss) {
		return loss.Parent
	}
	return loss.Key
}

// Summarize returns one loss that stands for the given ones, of which there must be at least one.
func Summarize(losses []*kvdv1.Loss) *kvdv1.Loss {
	first := losses[0]
	summary := &kvdv1.Loss{Key: first.Key, Directory: first.Directory, Parent: first.Key}
	summary.OtherKeys = int64(len(losses) - 1)
	for _, loss := range losses {
		summary.OtherKeys += loss.OtherKeys
		summary.Rollback = max(summary.Rollback, loss.Rollback)
		summary.Directory = closestDirectory(summary.Directory, loss.Directory)
		summary.Parent = closestDirectory(summary.Parent, prefixOf(loss))
	}
	return summary
}

// closestDirectory returns the longest common prefix of a and b that is empty or ends in a slash.
func closestDirectory(a, b []byte) []byte {
	n := 0
	for n < min(len(a), len(b)) && a[n] == b[n] {
		n++
	}
	return a[:bytes.LastIndexByte(a[:n], '/')+1]
}

// withLists returns a record like l that has the given losses. It takes ownership of the slices.
func (l Losses) withLists(unresolved, resolved []*kvdv1.Loss) Losses {
	return Losses{&kvdv1.Losses{
		LastRollback:     l.GetLastRollback(),
		RestoredSnapshot: l.GetRestoredSnapshot(),
		Unresolved:       boundLosses(unresolved),
		Resolved:         boundLosses(resolved),
	}}
}

// withRollback returns the record after another rollback, whose number it sets in the given losses.
func (l Losses) withRollback(unresolved, resolved []*kvdv1.Loss) Losses {
	number := l.GetLastRollback() + 1
	for _, loss := range slices.Concat(unresolved, resolved) {
		loss.Rollback = number
	}
	next := l.withLists(slices.Concat(l.GetUnresolved(), unresolved), slices.Concat(l.GetResolved(), resolved))
	next.LastRollback = number
	return next
}

// withResolved returns the record in which the matching losses are resolved.
func (l Losses) withResolved(matches func(*kvdv1.Loss) bool) Losses {
	unresolved := slices.DeleteFunc(slices.Clone(l.GetUnresolved()), matches)
	resolved := slices.Concat(l.GetResolved(), selectLosses(l.GetUnresolved(), matches))
	return l.withLists(unresolved, resolved)
}

// union returns the losses of both records. One that either has resolved is resolved.
func (l Losses) union(other Losses) Losses {
	type identity struct {
		key       string
		rollback  uint64
		otherKeys int64
	}
	seen := map[identity]bool{}
	isNew := func(loss *kvdv1.Loss) bool {
		id := identity{string(loss.Key), loss.Rollback, loss.OtherKeys}
		known := seen[id]
		seen[id] = true
		return !known
	}
	resolved := selectLosses(slices.Concat(l.GetResolved(), other.GetResolved()), isNew)
	unresolved := selectLosses(slices.Concat(l.GetUnresolved(), other.GetUnresolved()), isNew)
	both := l.withLists(unresolved, resolved)
	both.LastRollback = max(l.GetLastRollback(), other.GetLastRollback())
	return both
}

// boundLosses sorts losses by rollback, and summarizes some if they exceed maxLossBytes.
func boundLosses(losses []*kvdv1.Loss) []*kvdv1.Loss {
	compare := func(a, b *kvdv1.Loss) int {
		return cmp.Or(cmp.Compare(a.Rollback, b.Rollback), bytes.Compare(a.Directory, b.Directory))
	}
	slices.SortStableFunc(losses, compare)
	excess := sizeOfLosses(losses...) - maxLossBytes
	if excess <= 0 {
		return losses
	}
	// A group has the losses of one writer in one rollback. The largest are summarized first, so that
	// one job's many files do not cost the other jobs their names.
	var groups [][]*kvdv1.Loss
	for i, loss := range losses {
		if i == 0 || compare(losses[i-1], loss) != 0 {
			groups = append(groups, nil)
		}
		groups[len(groups)-1] = append(groups[len(groups)-1], loss)
	}
	slices.SortStableFunc(groups, func(a, b []*kvdv1.Loss) int { return cmp.Compare(len(b), len(a)) })
	for i, group := range groups {
		if excess > 0 && len(group) > 1 {
			groups[i] = []*kvdv1.Loss{Summarize(group)}
			excess -= sizeOfLosses(group...) - sizeOfLosses(groups[i]...)
		}
	}
	losses = slices.Concat(groups...)
	slices.SortStableFunc(losses, compare)
	// If there are too many groups, the oldest are joined, which fences only the oldest clients.
	for excess > 0 && len(losses) > 1 {
		summary := Summarize(losses[:2])
		excess -= sizeOfLosses(losses[:2]...) - sizeOfLosses(summary)
		losses = losses[1:]
		losses[0] = summary
	}
	return losses
}

func sizeOfLosses(losses ...*kvdv1.Loss) (size int) {
	for _, loss := range losses {
		size += proto.Size(loss)
	}
	return size
}
