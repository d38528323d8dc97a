package evictable

import (
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

// A get starts over if its value is replaced and released before it has all the chunks. A get that takes longer than
// the time between two puts would therefore never end. The nodes do not see READs, but the key's leader hears of the
// missing chunk just before the get starts over. It then keeps the key's current value for Config.ChunkGrace, even if
// that value is replaced too. Keys without slow readers thus take no extra room.
//
// This is advisory. If the leader changes or the owner reconciles meanwhile, the get merely starts over once more.

// maxRereads limits the values that a leader keeps for the gets of one namespace.
const maxRereads = 256

// keepForReread keeps the value with which a get is about to start over, if there is room for it.
func (s *leaderService) keepForReread(ns *kvdv1.NamespaceInfo, m layout.Manifest) {
	nodes, _ := s.cfg.Members.Nodes()
	leaders := min(len(nodes), int(s.cfg.Spec.GetShards()))
	capacityLimit := s.reports.namespaces.get(ns).reporter.capacityLimit.Load()
	maxBytes := rereadBytes(limitOf(ns, capacityLimit), capacityLimit, leaders)
	s.rereads.get(ns).add(m, time.Now().Add(s.cfg.ChunkGrace), maxBytes)
}

// rereadBytes returns how much each leader may keep. The evictor does not count kept values, so together they must
// fit in the space that even a full namespace leaves free, or else the nodes would refuse puts. That is the capacity
// beyond the namespace's limit, and about half of the sixteenth that ownerTable.room sets aside.
func rereadBytes(limit, capacityLimit int64, leaders int) int64 {
	spare := capacityLimit - limit + limit/32
	return min(spare/int64(max(leaders, 1)), limit/2)
}

// A rereadSet holds the values of one namespace with which gets have started over. It is safe for concurrent use.
type rereadSet struct {
	mu      sync.Mutex
	rereads []reread // oldest first
	bytes   int64
}

type reread struct {
	id       layout.ValueID
	size     int64
	deadline time.Time
}

// add adds a value until a deadline. To stay within maxBytes it removes the oldest values, whose gets are the most
// likely to have ended. It ignores a value that would not fit even alone.
func (s *rereadSet) add(m layout.Manifest, deadline time.Time, maxBytes int64) {
	if m.Size > maxBytes {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if i := s.indexLocked(m.ID); i >= 0 {
		s.removeLocked(i)
	}
	s.rereads = append(s.rereads, reread{id: m.ID, size: m.Size, deadline: deadline})
	s.bytes += m.Size
	for s.bytes > maxBytes || len(s.rereads) > maxRereads {
		s.removeLocked(0)
	}
}

// contains reports whether a get may still be reading a value.
func (s *rereadSet) contains(id layout.ValueID) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.rereads) > 0 && time.Now().After(s.rereads[0].deadline) {
		s.removeLocked(0)
	}
	return s.indexLocked(id) >= 0
}

func (s *rereadSet) indexLocked(id layout.ValueID) int {
	return slices.IndexFunc(s.rereads, func(r reread) bool { return r.id == id })
}

func (s *rereadSet) removeLocked(i int) {
	s.bytes -= s.rereads[i].size
	s.rereads = slices.Delete(s.rereads, i, i+1)
}
