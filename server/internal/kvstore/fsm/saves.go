package fsm

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

const (
	// maxSaves limits the directories of one namespace that a saveTable remembers.
	maxSaves = 100
	// saveLifetime is how long it remembers a directory that gets no more changes.
	saveLifetime = 7 * 24 * time.Hour
)

// A Save says when the writers that have declared one directory last saved. Times are in Unix milliseconds.
type Save struct {
	Directory string
	// SavedAt is the time of their newest write other than a log.
	SavedAt int64
	// BehindSince is when the origin last had all of their changes, or zero if it has them now. If this
	// replica has not seen that moment, it is the time of the oldest change that the origin lacks.
	BehindSince int64
}

// A saveTable has the Saves of the entries that a replica has applied since it was loaded. Only reports use it,
// so it is not stored, and replicas may differ. It is safe for concurrent use.
type saveTable struct {
	mu         sync.Mutex
	namespaces map[uint32]map[string]Save // by directory
}

func (t *saveTable) reset() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.namespaces = nil
}

// noteWrite records a change that is about to be queued.
func (s *Shard) noteWrite(namespace uint32, c *kvdv1.Change) {
	wasClean := s.Queue(namespace).oldestIn(string(c.Directory)) == 0
	isSave := !c.Log && !c.Delete
	t := &s.saves
	t.mu.Lock()
	defer t.mu.Unlock()
	save, known := t.namespaces[namespace][string(c.Directory)]
	if !known && !isSave {
		return
	}
	if !known {
		t.makeRoomLocked(namespace, c.UnixMs)
		save.Directory = string(c.Directory)
	}
	if isSave {
		save.SavedAt = c.UnixMs
	}
	if wasClean {
		save.BehindSince = c.UnixMs
	}
	t.namespaces[namespace][save.Directory] = save
}

// makeRoomLocked prepares for another directory in a namespace.
func (t *saveTable) makeRoomLocked(namespace uint32, now int64) {
	if saves := t.namespaces[namespace]; saves != nil {
		if len(saves) == maxSaves {
			delete(saves, slices.MaxFunc(slices.Collect(maps.Values(saves)), newestSaveFirst).Directory)
		}
		return
	}
	// Namespaces come and go with their jobs, so each new one clears out the old.
	for id, saves := range t.namespaces {
		maps.DeleteFunc(saves, func(_ string, save Save) bool { return now-save.SavedAt > saveLifetime.Milliseconds() })
		if len(saves) == 0 {
			delete(t.namespaces, id)
		}
	}
	if t.namespaces == nil {
		t.namespaces = map[uint32]map[string]Save{}
	}
	t.namespaces[namespace] = map[string]Save{}
}

func newestSaveFirst(a, b Save) int {
	return cmp.Or(cmp.Compare(b.SavedAt, a.SavedAt), cmp.Compare(a.Directory, b.Directory))
}

// oldestIn returns the log index of the oldest change whose writer has declared the directory, or zero.
func (q Queue) oldestIn(directory string) uint64 {
	qi := &q.shard.queueIndex
	qi.mu.Lock()
	defer qi.mu.Unlock()
	all := qi.namespaces[q.namespace]
	if i, found := all.search(directory); found {
		return all[i].next(0)
	}
	return 0
}

// Saves returns the directories that were saved to most recently, newest first.
func (q Queue) Saves() ([]Save, error) {
	t := &q.shard.saves
	t.mu.Lock()
	saves := slices.SortedFunc(maps.Values(t.namespaces[q.namespace]), newestSaveFirst)
	t.mu.Unlock()
	for i := range saves {
		save := &saves[i]
		oldest := q.oldestIn(save.Directory)
		if oldest == 0 {
			save.BehindSince = 0
		} else if save.BehindSince == 0 {
			c, err := q.Change(oldest)
			if err != nil {
				return nil, err
			}
			save.BehindSince = cmp.Or(c.GetUnixMs(), save.SavedAt) // the engine may not have the change yet
		}
	}
	return saves, nil
}
