package node

import (
	"context"
	"fmt"
	"sync/atomic"

	"github.com/dustin/go-humanize"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/base/memory"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
)

// minShare is what a node needs to work at all. It exceeds the budget if there are too many.
const minShare = 128 << 20

// A memoryShare is a node's part of the memory budget, which covers this host's running nodes in local.Root.
//
// As with a diskShare, the nodes do not communicate, but count each other's locks. A node is planned for the most that
// it can get, and its arena and heap then shrink and grow with its share.
type memoryShare struct {
	dir    *localcache.Dir // the node's own, which it has locked
	budget uint64
	plan   memory.Budget
	bytes  atomic.Uint64
}

// newMemoryShare returns the share of the node in dir, which caches up to diskBytes on disk.
func newMemoryShare(dir *localcache.Dir, diskBytes uint64) (*memoryShare, error) {
	budget, err := memoryBudget()
	if err != nil {
		return nil, err
	}
	plan, err := memory.Plan(memory.Settings{Total: budget, DiskCache: diskBytes, Machine: machine.Detect()}, memory.Min)
	if err != nil {
		return nil, err
	}
	// The engine preallocates several files in proportion to its memtables, which would use up a small disk budget.
	const minMemTable = 2 << 20
	plan.MemTable = min(plan.MemTable, max(diskBytes/64, minMemTable))
	s := &memoryShare{dir: dir, budget: budget, plan: plan}
	s.balance()
	return s, nil
}

// memoryBudget returns the budget in bytes. A node shares its cgroup with the job that has started it.
func memoryBudget() (uint64, error) {
	chosen, err := sizeFrom(localcache.MemoryVariable)
	if err != nil {
		return 0, err
	}
	return chooseMemory(chosen, machine.Detect())
}

func chooseMemory(chosen uint64, m machine.Size) (uint64, error) {
	limit := m.Memory
	switch {
	case chosen == 0:
		return max(min(limit/4, memory.ToFillLink(m), m.MaxDefaultMemory()), memory.Min), nil
	case chosen < memory.Min:
		return 0, fmt.Errorf("%w: %s must be at least %s",
			kvd.ErrInvalid, localcache.MemoryVariable, humanize.IBytes(memory.Min))
	case limit != 0 && chosen > limit:
		return 0, fmt.Errorf("%w: %s exceeds this job's memory, %s; lower or unset it",
			kvd.ErrInvalid, localcache.MemoryVariable, humanize.IBytes(limit))
	}
	return chosen, nil
}

// balance updates the share, and returns it in bytes.
func (s *memoryShare) balance() uint64 {
	running := uint64(1)
	for _, path := range otherNodes(s.dir) {
		if localcache.OnThisHost(path) && localcache.IsLocked(path) {
			running++
		}
	}
	share := max(s.budget/running, minShare)
	s.bytes.Store(share)
	return share
}

// scale returns the size that a part of the plan has in the current share.
func (s *memoryShare) scale(planned uint64) uint64 {
	return uint64(float64(planned) * float64(s.bytes.Load()) / float64(s.plan.Total))
}

func (s *memoryShare) arenaLimit() uint64 { return s.scale(s.plan.Arena) }

// enforce limits this process's heap, and keeps the share up to date in the background until ctx is done. It calls
// shedLoad if live objects fill the heap.
func (s *memoryShare) enforce(ctx context.Context, shedLoad func()) {
	heapLimit := s.plan.LimitHeap()
	memory.WatchHeap(ctx, heapLimit, shedLoad)
	memory.ShareHeap(ctx, heapLimit, s.scale)
	go func() {
		for syncutil.Sleep(ctx, balanceInterval) {
			s.balance()
		}
	}()
}
