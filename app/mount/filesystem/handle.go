package filesystem

import (
	"errors"
	"maps"
	"slices"
	"sync"
	"syscall"

	"github.com/kvd-io/kvd/app/mount/fuseconn"
)

// Committing and discarding an open file's changes
//
// Programs change a file with many writes, but the cluster replaces a key's value as a whole. To
// commit a file is to store its new contents in one step, after which they are durable and visible
// to other hosts. The mount should commit when the program has finished the file. It must not
// commit earlier, or after the program was killed, because a truncated checkpoint would replace a
// good one.
//
// FUSE does not say when a program has finished. The kernel sends FLUSH for every close of every
// descriptor: for a duplicate, in a forked child that exits, and in a process that is being killed.
// It sends RELEASE after the last descriptor is gone, but close does not wait for that request and
// cannot return its error. The mount therefore inspects the closing process in /proc.
//
// A file goes through these steps:
//
//  1. Creating, truncating or writing the file starts a writeBuffer, which all handles of the inode
//     share. Sequential writes stream to the cluster, where they stay invisible. Other writes go to
//     a spool file on the local disk. Each handle records the processes that opened it or wrote
//     through it.
//  2. A FLUSH from any other process is ignored, because that process only inherited the
//     descriptor.
//  3. If the closing process has another writable descriptor of the file, the commit is postponed
//     until it closes that one. Otherwise the file is committed, and close returns the result.
//  4. If the closing process is being killed, the changes are discarded. There are two exceptions.
//     Appended bytes are committed. And if the process did not open the handle and another of the
//     handle's users still has the file open, that user may complete the file: the changes are then
//     discarded only if nothing is written before the last close.
//  5. The RELEASE of the last writable handle commits whatever remains, such as writes through a
//     memory mapping after close. An error can then only be logged.
//
// A file is also committed by fsync, by renaming it or a directory above it, and by releasing an
// exclusive lock on it in a cluster. If /proc does not show the closing process, each close of a
// handle that has changed the file commits, because losing an acknowledged write is worse than
// publishing a file early.
//
// For example, a trainer overwrites model.pt, and halfway through starts a helper process that
// inherits the descriptor and exits. The helper's FLUSH is ignored in step 2. The trainer is then
// killed for lack of memory, and the kernel closes its descriptor. Step 4 finds the fatal signal
// and aborts the stream. All hosts continue to read the previous model.pt.
//
// The invariants are:
//
//   - Other hosts see all of a commit or none of it, because streamed bytes become visible only
//     when the client.Writer is closed.
//   - Once changes have been discarded, for whatever reason, every later read, write and commit of
//     the open file fails. A program that overlooks one failed write thus cannot commit a file with
//     a gap.
//   - An inode whose changes were discarded loses its name, because the page cache still holds
//     those changes. The next open gets a new inode with the committed contents.
//   - A commit that keeps bytes of the opened version requires that version to be current, because
//     it would otherwise silently undo another host's write. A commit that replaces the whole file
//     has no condition, unless the file was created with O_EXCL or O_APPEND.
//
// Spooling every file until close would be simpler than streaming, but would need a local disk as
// large as a checkpoint. Allowing only sequential writes would break formats such as safetensors,
// HDF5 and zip, whose writers go back to patch a header. Committing to a temporary key and renaming
// it would expose that key to other clients and to the origin.

var errKilled = errors.New("the writing process was killed")

// A handle is the result of one call to open. Several descriptors and processes can share it
// through dup and fork, so it tracks which processes have written, to decide which close commits
// the file. The overview at the top of this file has the rules. It is safe for concurrent use.
type handle struct {
	file      *file
	writable  bool
	appending bool
	log       bool // the handle appends to the file, and the appends are committed periodically

	mu       sync.Mutex
	modified bool             // the file was changed through this handle
	opener   fuseconn.Process // the process that called open; set only if the handle is writable
	// users maps each thread that opened the handle or changed the file through it to its process.
	users map[fuseconn.Thread]fuseconn.Process
	// writerKilled is set if a process that wrote through the handle was killed while another
	// process that shares the handle still had the file open. The file may be incomplete, so its
	// changes are discarded at the last close. A further write clears the flag, because it suggests
	// that the surviving process is finishing the file.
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

// flush is called each time that a thread closes a descriptor of the handle. It commits the file,
// discards its changes or does nothing, depending on which process is closing and why.
func (h *handle) flush(by fuseconn.Thread) error {
	if !h.writable {
		return nil
	}
	// Look up in /proc which process is closing and whether it was killed. This must happen before
	// locking h.mu, because a killed thread may exit without waiting for the reply to its close,
	// and its entry in /proc could be gone by the time that the mutex is free.
	closer := by.Process()
	killed := by.Killed()
	h.mu.Lock()
	defer h.mu.Unlock()
	// Closing a descriptor commits the file only if the closing process opened the handle or wrote
	// through it. A child that merely inherited the descriptor may close it while the parent is
	// still writing, and committing then would publish an incomplete file.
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

// closedLocked handles a close by a process that was not killed. If that was the process's last
// writable descriptor of the file, closedLocked commits the file, or discards the changes if a
// killed writer has left them incomplete. Otherwise it leaves the decision to a later close.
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

// killedLocked handles a close by a process that is being killed. It discards the file's changes,
// unless they are appends or another process that uses the handle may still complete them.
func (h *handle) killedLocked(killed fuseconn.Process) error {
	switch {
	case h.appending:
		// Commit what a killed process has appended. Appending leaves the old contents intact, and
		// the last lines of a log are most useful after a crash.
		return h.file.commit()
	case killed != h.opener && slices.ContainsFunc(h.usersLocked(), h.isOpenIn):
		h.writerKilled = true
		return nil
	}
	return h.file.discard(errKilled)
}

// isOpenIn reports whether /proc shows that p has a descriptor for writing to the handle's file.
func (h *handle) isOpenIn(p fuseconn.Process) bool {
	n := h.file.inodes.copyOf(h.file.node)
	return p.HasWritable(n.name, n.number)
}

// release is called after the handle's last descriptor is closed and its last memory mapping is
// removed. If this was the file's last writable handle, release commits the remaining changes.
func (h *handle) release() error {
	if !h.writable {
		return nil
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.writerKilled {
		// The error is ignored, because no program waits for the release of a handle.
		_ = h.file.discard(errKilled)
	}
	return h.file.removeWriter(h.log)
}

// A registry maps numeric IDs, such as the kernel's file handles, to values. It never assigns the
// ID zero. It is safe for concurrent use.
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

// addMissing adds the value that create returns under id, an ID that an earlier serving process has
// assigned. It returns false without calling create if id already has a value.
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
