package readthrough

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/storage/layout"
)

// A put does not wait for a drive while the node has memory to spare. Its chunk is at first only in memory, and a
// background task later copies it to a drive's queue. That task waits for a pause in the puts, because the Raft log
// often shares the drive. Each sync of the log would otherwise flush the chunks whose records it commits.
//
// Evicting such a chunk would lose its value. Therefore, once memory is short, no other chunk of the namespace
// enters memory until the backlog is empty. Puts then go straight to the drives, and wait for them. A chunk can still
// be lost if another namespace takes its region of memory first.

const (
	// A chunk is written once no other has joined the backlog for putPause, or once it has waited for maxWriteDelay.
	// A crash loses the values whose chunks are still in the backlog. The pause is well above the time of a slow
	// commit, or one such commit would start the writes, which would then slow the next commits too.
	putPause      = 500 * time.Millisecond
	maxWriteDelay = 2 * time.Second
	// maxBacklogBytes is what a slow drive writes well within the time that a node has to stop.
	maxBacklogBytes = 1 << 30
	// maxBacklogChunks limits the heap that a namespace's backlog takes to about 10 MiB.
	maxBacklogChunks = 1 << 16
	// Memory is short unless 1/spareMemoryShare of it is free. That part is left for records and hash tables.
	spareMemoryShare = 8
)

// A backlog lists the evictable chunks of a namespace that are in memory, and have yet to be queued for a drive.
// It is safe for concurrent use.
type backlog struct {
	mu    sync.Mutex
	order []backlogEntry // oldest first; may include chunks that have been removed
	sizes map[layout.CacheKey]int
	bytes int64
	// drained is closed when the task that writes the chunks ends. It is nil unless there is one.
	drained chan struct{}
}

type backlogEntry struct {
	key   layout.CacheKey
	added time.Time
}

// add adds a chunk unless the backlog is full. If start is true, the caller must start the task.
func (b *backlog) add(key layout.CacheKey, size int) (added, start bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.order) >= maxBacklogChunks || b.bytes+int64(size) > maxBacklogBytes {
		return false, false
	}
	start = b.drained == nil
	if start {
		b.drained = make(chan struct{})
		b.sizes = map[layout.CacheKey]int{}
	}
	b.order = append(b.order, backlogEntry{key: key, added: time.Now()})
	b.sizes[key] = size
	b.bytes += int64(size)
	return true, start
}

// next waits until it is time to write the oldest chunk that it has not returned before, or until ctx is done. If
// there is no such chunk, the task must end.
func (b *backlog) next(ctx context.Context) (key layout.CacheKey, size int, ok bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for len(b.order) > 0 {
		oldest, newest := b.order[0], b.order[len(b.order)-1]
		delay := min(putPause-time.Since(newest.added), maxWriteDelay-time.Since(oldest.added))
		if delay > 0 && ctx.Err() == nil {
			b.mu.Unlock()
			syncutil.Sleep(ctx, delay)
			b.mu.Lock()
			continue
		}
		b.order = b.order[1:]
		if size, ok = b.sizes[oldest.key]; ok {
			return oldest.key, size, true
		}
	}
	close(b.drained)
	b.drained = nil
	b.order = nil
	b.sizes = nil
	return key, 0, false
}

// remove reports whether the chunk was still in the backlog.
func (b *backlog) remove(key layout.CacheKey) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	size, ok := b.sizes[key]
	delete(b.sizes, key)
	b.bytes -= int64(size)
	return ok
}

func (b *backlog) size() int64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.bytes
}

// wait returns once the backlog has been empty, or with the error of ctx.
func (b *backlog) wait(ctx context.Context) error {
	b.mu.Lock()
	drained := b.drained
	b.mu.Unlock()
	if drained == nil {
		return nil
	}
	select {
	case <-drained:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// hasSpareMemory reports whether a new chunk is sure to evict no other from memory.
func (st *store) hasSpareMemory() bool {
	if st.space().inMemory {
		return true // The node takes no more chunks than fit.
	}
	capacity, room := st.memory.Space()
	return room > capacity/spareMemoryShare+layout.ChunkSize && st.memory.HasSpareMemory()
}

// mayAddToMemory reports whether a chunk can enter memory without putting the backlog at risk.
func (st *store) mayAddToMemory() bool { return st.backlog.size() == 0 || st.hasSpareMemory() }

// writeLater adds a chunk that is in memory to the backlog, and reports whether it could.
func (s *Service) writeLater(st *store, key layout.CacheKey, size int) bool {
	// The drives' room is an estimate, and may shrink, so the backlog counts on only half of it.
	fitsOnDrives := st.backlog.size()+int64(size) <= st.disk.Space(st.namespace).Room/2
	if !fitsOnDrives || !st.hasSpareMemory() {
		return false
	}
	added, start := st.backlog.add(key, size)
	if start {
		s.cfg.Go(st.writeBacklog)
	}
	return added
}

// writeBacklog passes the backlog to the drives. A chunk that no drive takes stays in memory for as long as it
// can, like one whose drive has failed.
func (st *store) writeBacklog(ctx context.Context) {
	buf := protoalias.Buffers.Get(layout.ChunkSize)
	defer protoalias.Buffers.Put(buf)
	for key, size, ok := st.backlog.next(ctx); ok; key, size, ok = st.backlog.next(ctx) {
		diskKey := st.evictableDiskKey(key, size)
		data := (*buf)[:size]
		if ctx.Err() != nil {
			st.backlog.remove(key)
			continue
		}
		found, _ := st.memory.ReadAt(key[:], size, data, 0) // a damaged chunk is not found
		if found {
			_ = st.disk.Enqueue(ctx, diskKey, data)
		}
		if dropped := !st.backlog.remove(key); dropped {
			st.disk.Delete(diskKey)
		} else if !found {
			st.log.Info("an evictable chunk left memory before it reached a drive", "namespace", st.info.GetName())
		}
	}
}

// Flush waits until the drives have written the chunks that the node has taken. It returns an error only if ctx
// is done first.
func (s *Service) Flush(ctx context.Context) error {
	s.mu.Lock()
	stores := slices.Collect(maps.Values(s.mu.stores))
	s.mu.Unlock()
	for _, st := range stores {
		if err := st.backlog.wait(ctx); err != nil {
			return err
		}
	}
	return s.cfg.Disk.Flush(ctx)
}
