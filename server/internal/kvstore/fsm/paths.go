package fsm

import (
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/storage/layout"
)

// Path conflicts
//
// A file system cannot have both of the files a and a/b. If a shard accepted the second, its upload would
// fail and block all later ones. The leader therefore compares a put with the queue and then with the file
// system, in the order in which a file passes through them. It admits no conflicting put until this one has
// returned. That can be before the put is applied, as after a timeout, so the state machine compares it with
// the queue again. Clean records do not count, because another program may have removed their files.

// A queueReader is a shard's committed state, or the batch that is being applied to it.
type queueReader interface {
	stateReader
	auxScanner
}

// HasPathConflict reports whether the queue will leave a file in place of one of a name's directories, or
// a directory in place of the name.
func (q Queue) HasPathConflict(name string) (bool, error) {
	return q.hasPathConflict(q.shard.Store, name)
}

func (q Queue) hasPathConflict(r queueReader, name string) (conflict bool, err error) {
	endsWithPut := func(key []byte) (bool, error) {
		last, err := q.lastChange(r, key)
		return last != nil && !last.Delete, err
	}
	for _, dir := range dirset.Ancestors(name)[1:] {
		conflict, err = endsWithPut(q.keyOf(strings.TrimSuffix(dir, "/")))
		if conflict || err != nil {
			return conflict, err
		}
	}
	dir := name + "/"
	if !q.HasChangesUnder(dir) {
		return false, nil // a scan for each put would keep the engine from buffering writes
	}
	err = r.ScanAux(auxKeyChanges, q.keyOf(dir), nil, func(key, _ []byte) (more bool, err error) {
		conflict, err = endsWithPut(key)
		return !conflict, err
	})
	return conflict, err
}

// Deletes reports whether the last queued change of a name is known to be a delete.
func (q Queue) Deletes(name string) bool {
	last, _ := q.lastChange(q.shard.Store, q.keyOf(name))
	return last.GetDelete()
}

// lastChange returns the last queued change of a key, or nil.
func (q Queue) lastChange(r stateReader, key []byte) (*kvdv1.Change, error) {
	ends, err := loadKeyChanges(r, key)
	if err != nil || ends.Last == 0 {
		return nil, err
	}
	return loadChange(r, auxChange, q.namespace, ends.Last)
}

func (q Queue) keyOf(name string) []byte { return layout.WriteBackKey(q.namespace, []byte(name)) }
