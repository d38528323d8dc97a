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
// Shells, launchers and data loaders share descriptors with children, and kill them routinely, so
// the fate of a child says nothing about the file. The process that called open, the opener,
// decides. A file goes through these steps:
//
//  1. Creating, truncating or writing the file starts a writeBuffer, which all handles of the inode
//     share. Sequential writes stream to the cluster, where they stay invisible. Other writes go to
//     a spool file on the local disk.
//  2. While the opener has a writable descriptor of the file, a FLUSH from any other process is
//     ignored, whether or not that process has written or was killed.
//  3. When the opener closes its last such descriptor or exits, the file is committed, and close
//     returns the result. A launcher does so right after it has started a job. From then on, each
//     process that writes through the handle commits the file at its own last close.
//  4. If the opener is killed instead, the changes are discarded, and children that outlive it can
//     no longer write. Two kinds of handles are exempt, and are committed as in step 3: those that
//     append, which cannot damage earlier contents, and those that are a standard output or error,
//     because a killed job's output says why it died. The file of "tee FILE" counts as an output,
//     and that of "dd of=FILE" does not.
//  5. The RELEASE of the last writable handle commits whatever remains, such as writes through a
//     memory mapping after close. An error can then only be logged.
//
// /proc no longer shows the descriptors of a process that is exiting, so a handle must be
// recognized as an output earlier. The mount looks at each write and at each close by the opener.
// When the opener is killed, it also looks for another process that has the file as an output.
//
// A file is also committed by fsync, by renaming it or a directory above it, and by releasing an
// exclusive lock on it in a cluster, and a log by the close of any of its writers. If the opener is
// unknown, because /proc does not show it or the handle predates a restart of the mount, each close
// of a handle that has changed the file commits. Losing an acknowledged write is worse than
// publishing a file early.
//
// For example, a trainer overwrites model.pt, and halfway through starts a helper process that
// inherits the descriptor and exits. The helper's FLUSH is ignored in step 2. The trainer is then
// killed for lack of memory, and the kernel closes its descriptor. Step 4 finds the fatal signal
// and aborts the stream. All hosts continue to read the previous model.pt, and can read the
// trainer's output.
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
//   - A commit that edits the opened version requires that version to be current, because it would
//     otherwise silently undo another writer's change. A commit that replaces the whole file has no
//     condition, unless the file was created with O_EXCL or O_APPEND.
//
// Spooling every file until close would be simpler than streaming, but would need a local disk as
// large as a checkpoint. Allowing only sequential writes would break formats such as safetensors,
// HDF5 and zip, whose writers go back to patch a header. Committing to a temporary key and renaming
// it would expose that key to other clients and to the origin.

var errKilled = errors.New("the process that opened the file was killed")

// A handle is the result of one call to open. Several descriptors and processes can share it
// through dup and fork. The overview at the top of this file says which of their closes commit the
// file. It is safe for concurrent use.
type handle struct {
	file      *file
	writable  bool
	appending bool
	log       bool             // the handle appends to the file, and the appends are committed periodically
	opener    fuseconn.Process // the process that called open; set only if the handle is writable
	isData    bool             // the handle does not count as an output even if its opener makes it one

	// mu is never held while /proc is read, because such a read can wait for a process that is
	// itself waiting to close the handle.
	mu sync.Mutex
	// writers maps each thread that has changed the file through the handle to its process.
	writers map[fuseconn.Thread]fuseconn.Process
	output  outputState
	// abandoned is set once the opener has been killed and the changes have been discarded.
	abandoned bool
}

// An outputState says whether a handle is the standard output or error of a process.
type outputState uint8

const (
	notOutput outputState = iota
	// provisionalOutput means that the opener has written to the handle as an output. Its next
	// close shows whether that lasts. A shell runs "echo >&3" by making descriptor 3 its output for
	// a moment, which must not exempt a data file from being discarded.
	provisionalOutput
	confirmedOutput
)

// wantsWrite reports whether an open with the given flags can change the file.
func wantsWrite(flags uint32) bool {
	return flags&syscall.O_ACCMODE != syscall.O_RDONLY || flags&(syscall.O_TRUNC|syscall.O_CREAT) != 0
}

func newHandle(f *file, flags uint32, opener fuseconn.Thread) *handle {
	h := &handle{file: f, writable: wantsWrite(flags), appending: flags&syscall.O_APPEND != 0}
	h.log = f.isLog(flags)
	if !h.writable {
		return h
	}
	status := opener.Status()
	h.opener = status.Process()
	program := status.Program()
	h.isData = program.OpensDataAsOutput()
	if program.CopiesOutput() {
		h.output = confirmedOutput
	}
	h.writers = map[fuseconn.Thread]fuseconn.Process{}
	f.openers.add(h.opener)
	f.addWriter(h.log)
	if flags&(syscall.O_CREAT|syscall.O_TRUNC) != 0 {
		h.writers[opener] = h.opener
		f.openers.noteChange(h.opener)
	}
	return h
}

// beginChange records that a thread is about to change the file through the handle. It returns an
// error if the change must fail.
func (h *handle) beginChange(by fuseconn.Thread) error {
	h.mu.Lock()
	writer, known := h.writers[by]
	h.mu.Unlock()
	if !known {
		writer = by.Status().Process()
	}
	asOutput := !h.survivesKill() && by.HasOutput(h.file.identity())

	h.mu.Lock()
	h.writers[by] = writer
	h.file.openers.noteChange(h.opener)
	switch {
	case asOutput && writer == h.opener:
		h.output = max(h.output, provisionalOutput)
	case asOutput:
		h.output = confirmedOutput
	}
	abandoned := h.abandoned
	h.mu.Unlock()
	if abandoned {
		// The kernel has already put the bytes of a write in its page cache.
		return h.file.fail(errKilled)
	}
	return nil
}

// survivesKill reports whether the handle's changes are committed even if its opener is killed.
func (h *handle) survivesKill() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.appending || (h.output != notOutput && !h.isData)
}

// hasChanged reports whether the file was changed through the handle.
func (h *handle) hasChanged() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return len(h.writers) > 0
}

// hasWriter reports whether p has changed the file through the handle.
func (h *handle) hasWriter(p fuseconn.Process) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Contains(slices.Collect(maps.Values(h.writers)), p)
}

// flush is called each time that a thread closes a descriptor of the handle. It commits the file,
// discards its changes or does nothing, depending on which process is closing and why.
func (h *handle) flush(by fuseconn.Thread) error {
	if !h.writable {
		return nil
	}
	status := by.Status()
	closer := status.Process()
	f := h.file
	switch {
	case f.openers.has(closer) && status.Killed():
		return h.killedOpener(closer)
	case f.openers.has(closer):
		return h.closedByOpener(by, closer)
	case h.opener == fuseconn.UnknownProcess && h.hasChanged():
		return f.commit()
	case f.openers.has(h.opener) && !h.log:
		return nil
	case h.hasWriter(closer) && by.UseOf(f.identity()) == fuseconn.Unused:
		return f.commit()
	}
	return nil
}

// closedByOpener handles a close by a thread of p, which has opened the file, possibly with another
// handle. It commits the file if that was p's last writable descriptor of it.
func (h *handle) closedByOpener(by fuseconn.Thread, p fuseconn.Process) error {
	f := h.file
	use := by.UseOf(f.identity())
	if use == fuseconn.Unused {
		return f.endOpener(p)
	}
	h.mu.Lock()
	switch {
	case use == fuseconn.Output:
		h.output = confirmedOutput
	case h.output == provisionalOutput:
		h.output = notOutput
	}
	h.mu.Unlock()
	if !h.hasChanged() {
		return nil
	}
	return f.failure()
}

// killedOpener handles a close by p, which has opened the file and is being killed.
func (h *handle) killedOpener(p fuseconn.Process) error {
	f := h.file
	if h.survivesKill() || f.identity().IsOutput() {
		return f.endOpener(p)
	}
	h.mu.Lock()
	h.abandoned = h.abandoned || h.opener == p
	h.mu.Unlock()
	// p stays an opener until the changes are gone. A child that is killed along with it would
	// otherwise commit them.
	defer f.openers.remove(p)
	if !f.openers.hasChanged(p) {
		return nil
	}
	return f.discard(errKilled)
}

// release is called after the handle's last descriptor is closed and its last memory mapping is
// removed. If this was the file's last writable handle, release commits the remaining changes.
func (h *handle) release() error {
	if !h.writable {
		return nil
	}
	return h.file.removeWriter(h.log)
}

// An openerSet holds the processes that have opened a file for writing and have not yet closed
// their last writable descriptor of it. It never holds fuseconn.UnknownProcess. It has its own
// mutex, so that closing an inherited descriptor never waits for a write. It is safe for concurrent
// use.
type openerSet struct {
	mu sync.Mutex
	// changed says for each opener whether the file was changed through any of its handles.
	changed map[fuseconn.Process]bool
}

func (s *openerSet) add(p fuseconn.Process) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.changed == nil {
		s.changed = map[fuseconn.Process]bool{}
	}
	if p != fuseconn.UnknownProcess && !s.changed[p] {
		s.changed[p] = false
	}
}

func (s *openerSet) has(p fuseconn.Process) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, ok := s.changed[p]
	return ok
}

// noteChange records a change through a handle that p has opened, if p is still in the set.
func (s *openerSet) noteChange(p fuseconn.Process) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, ok := s.changed[p]; ok {
		s.changed[p] = true
	}
}

func (s *openerSet) hasChanged(p fuseconn.Process) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.changed[p]
}

// remove removes p, and reports whether the file was changed through any of its handles.
func (s *openerSet) remove(p fuseconn.Process) (changed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	changed = s.changed[p]
	delete(s.changed, p)
	return changed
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
