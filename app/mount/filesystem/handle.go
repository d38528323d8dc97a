package filesystem

import (
	"errors"
	"maps"
	"slices"
	"sync"
	"syscall"

	"github.com/kvd-io/kvd/app/mount/fuseconn"
)

var errKilled = errors.New("the writing process was killed")

// A handle is the result of one call to open. It is safe for concurrent use.
//
// The kernel flushes a handle whenever any process closes any descriptor for it: after dup, when a
// forked child exits, and when a writer is killed. Committing each time would publish partial files.
// The kernel also reports when the last descriptor is gone, but close does not wait for that and cannot
// return its errors. So a handle inspects the closing process to find the close that means "done".
type handle struct {
	file      *file
	writable  bool
	appending bool
	log       bool // see volume.isLog

	mu       sync.Mutex
	modified bool                                 // the file was changed through this handle
	opener   fuseconn.Process                     // set if the handle is writable
	users    map[fuseconn.Thread]fuseconn.Process // the threads that opened the handle or changed the file through it
	// abandoned is set if a writer was killed while another user lives on, and nothing was written since.
	writerKilled bool
}

// wantsWrite reports whether an open with the given flags can change the file.
func wantsWrite(flags uint32) bool {
	return flags&syscall.O_ACCMODE != syscall.O_RDONLY || flags&(syscall.O_TRUNC|syscall.O_CREAT) != 0
}

func newHandle(f *file, flags uint32, opener fuseconn.Thread) *handle {
	h := &handle{file: f, writable: wantsWrite(flags), appending: flags&syscall.O_APPEND != 0}
	h.log = f.isLog(flags)
	if h.writable {
		h.opener = opener.Process()
		h.users = map[fuseconn.Thread]fuseconn.Process{opener: h.opener}
		f.addWriter(h.log)
	}
	return h
}

// noteChange records that a thread is changing the file.
func (h *handle) noteChange(by fuseconn.Thread) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.modified = true
	h.writerKilled = false
	if _, ok := h.users[by]; !ok {
		h.users[by] = by.Process()
	}
}

// usersLocked returns the processes that opened the handle or changed the file through it.
func (h *handle) usersLocked() []fuseconn.Process {
	return slices.Compact(slices.Sorted(maps.Values(h.users)))
}

// flush is called when a thread closes a descriptor.
func (h *handle) flush(by fuseconn.Thread) error {
	if !h.writable {
		return nil
	}
	// A killed closer does not wait for the lock, and is then gone from /proc.
	closer := by.Process()
	killed := by.Killed()
	h.mu.Lock()
	defer h.mu.Unlock()
	// The closer is not responsible for a descriptor that it only inherited.
	responsible := h.modified && (closer == fuseconn.UnknownProcess || slices.Contains(h.usersLocked(), closer))
	switch {
	case !responsible && !h.file.isPendingCloser(closer):
		return nil
	case closer == fuseconn.UnknownProcess || !killed:
		return h.closedLocked(closer)
	case responsible:
		return h.killedLocked(closer)
	}
	return nil
}

// closedLocked finishes the file if a process has closed its last descriptor for writing.
func (h *handle) closedLocked(closer fuseconn.Process) error {
	last := closer == fuseconn.UnknownProcess || !h.isOpenIn(closer)
	switch {
	case last && h.writerKilled:
		return h.file.discard(errKilled)
	case last:
		return h.file.commit()
	case h.writerKilled:
		return nil
	}
	return h.file.postponeCommit(closer)
}

// killedLocked discards the changes of a killed process, unless another user may complete them.
func (h *handle) killedLocked(killed fuseconn.Process) error {
	switch {
	case h.appending:
		// Appending leaves the old contents intact, and a log is most useful after a crash.
		return h.file.commit()
	case killed != h.opener && slices.ContainsFunc(h.usersLocked(), h.isOpenIn):
		h.writerKilled = true
		return nil
	}
	return h.file.discard(errKilled)
}

// isOpenIn reports whether p is known to have a descriptor for writing to the file.
func (h *handle) isOpenIn(p fuseconn.Process) bool {
	n := h.file.inodes.copyOf(h.file.node)
	return p.HasWritable(n.name, n.number)
}

// release is called after the last descriptor is closed and the last mapping is removed.
func (h *handle) release() error {
	if !h.writable {
		return nil
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.writerKilled {
		_ = h.file.discard(errKilled) // there is nobody to tell
	}
	return h.file.removeWriter(h.log)
}

// A registry assigns the numbers by which the kernel refers to handles. It never assigns zero. It is
// safe for concurrent use.
type registry[T any] struct {
	mu     sync.Mutex
	values map[uint64]*T
	last   uint64
}

func (r *registry[T]) add(v *T) uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.values == nil {
		r.values = map[uint64]*T{}
	}
	r.last++
	r.values[r.last] = v
	return r.last
}

// addMissing adds the result of create under a number that an earlier serving process has assigned,
// unless the number is taken. It reports whether it did.
func (r *registry[T]) addMissing(id uint64, create func() *T) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.values[id] != nil {
		return false
	}
	if r.values == nil {
		r.values = map[uint64]*T{}
	}
	r.values[id] = create()
	return true
}

func (r *registry[T]) get(id uint64) *T {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.values[id]
}

func (r *registry[T]) all() []*T {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Collect(maps.Values(r.values))
}

func (r *registry[T]) remove(id uint64) *T {
	r.mu.Lock()
	defer r.mu.Unlock()
	v := r.values[id]
	delete(r.values, id)
	return v
}
