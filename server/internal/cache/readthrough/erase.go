package readthrough

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// A suspension keeps this node from caching the chunks of some namespaces, which it could otherwise get back
// from a node that has not erased them yet.
type suspension struct {
	namespaces []uint32
	until      time.Time
}

func (s *Service) isSuspendedLocked(namespace uint32) bool {
	for _, suspended := range s.mu.suspensions {
		if slices.Contains(suspended.namespaces, namespace) {
			return true
		}
	}
	return false
}

// Erase removes the chunks of some namespaces from this node's memory and drives, along with any files of dropped
// ones. The node caches no more of them until Resume is called with the same ID, or the timeout has passed.
func (s *Service) Erase(
	ctx context.Context, id uint64, namespaces []uint32, dropped func(uint32) bool, timeout time.Duration,
) error {
	s.mu.Lock()
	s.mu.suspensions[id] = suspension{namespaces: namespaces, until: time.Now().Add(timeout)}
	s.mu.Unlock()
	s.replaceStores(namespaces)
	s.overflow.clear()
	return s.cfg.Disk.Erase(ctx, func(id uint32) bool { return slices.Contains(namespaces, id) || dropped(id) })
}

// Resume ends the suspension that Erase has begun. It fails if the node may have cached chunks since then.
func (s *Service) Resume(id uint64) error {
	s.mu.Lock()
	suspended, ok := s.mu.suspensions[id]
	delete(s.mu.suspensions, id)
	s.mu.Unlock()
	if !ok {
		return rpcerr.Invalid("it has restarted or timed out during the eviction")
	}
	s.replaceStores(suspended.namespaces)
	return nil
}

func (s *Service) resumeExpired() {
	s.mu.Lock()
	suspensions := maps.Clone(s.mu.suspensions)
	s.mu.Unlock()
	for id, suspended := range suspensions {
		if time.Now().After(suspended.until) {
			_ = s.Resume(id) // It fails only if another call was first.
		}
	}
}

// replaceStores gives namespaces stores with empty memory. A load in progress belongs to the old store, so its
// result is neither cached nor shared with a later request.
func (s *Service) replaceStores(namespaces []uint32) {
	for _, id := range namespaces {
		old := s.openStore(id)
		if old == nil {
			continue
		}
		<-old.caching.Close() // A drive that hangs is taken out of use, which ends its writes.
		old.close()
		s.mu.Lock()
		if s.mu.stores[id] == old {
			s.addStoreLocked(old.info, old.origin)
		}
		s.mu.Unlock()
	}
}

// CachedBytes returns the size of each namespace's chunks in the disk tier.
func (s *Service) CachedBytes() map[uint32]int64 {
	sizes := map[uint32]int64{}
	for id, usage := range s.cfg.Disk.Namespaces() {
		sizes[id] = usage.Bytes
	}
	return sizes
}
