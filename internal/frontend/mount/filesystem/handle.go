package filesystem

import (
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/kvd-io/kvd/internal/frontend/mount/fuseconn"
)

// Committing and discarding an open file's changes
//
// Programs change a file with many writes, but the cluster replaces a key's value as a whole. To
// commit a file is to store its new contents in one step, after which they are durable and visible
// to other hosts. A file ends up as it would on a local disk, with one exception: if the process
// that called open, the opener, dies by a signal, its uncommitted replacement of an existing file is
// discarded. A killed save thus keeps the old checkpoint. A replacement is a set of changes that
// truncates or overwrites committed contents. A file that the opener has created, appends to, or has
// as its standard output or error keeps what was written. The mount cannot tell how a process ends that
// is in another PID namespace, or that it has no permission to trace. It does not let such a process
// open a file to replace its contents.
//
// FUSE does not say when a program has finished a file. The kernel sends FLUSH for every close of
// every descriptor: for a duplicate, in a forked child that exits, and in a process that is being
// killed. It sends RELEASE after the last descriptor is gone, but close does not wait for that
// request and cannot return its error. The mount therefore inspects the opener in /proc. A file goes
// through these steps:
//
//  1. Creating, truncating or writing the file starts a writeBuffer, which all handles of the inode
//     share. Sequential writes are streamed, and stay invisible. Other writes go to a spool file on
//     the local disk.
//  2. While the opener has a writable descriptor of the file, no FLUSH commits. That is why a
//     shell's redirection commits once, however many children write to it.
//  3. When the opener closes its last such descriptor or ends, the file is committed, unless the
//     exception applies, and close returns the result.
//  4. If the handle is written after that, as when a launcher has passed it to a job, every FLUSH
//     commits. So it does if the opener is unknown, because /proc does not show it or the handle
//     predates a restart of the mount.
//  5. The RELEASE of the last writable handle commits whatever remains, such as writes through a
//     memory mapping after close. An error can then only be logged.
//
// /proc no longer shows the descriptors of a process that is exiting, so the mount must recognize an
// output earlier. It looks at each change of the file and at each close by the opener.
//
// A file is also committed by fsync, by a write with O_SYNC or O_DSYNC, by renaming it or a directory
// above it, and by releasing an exclusive lock on it.
//
// For example, a trainer overwrites model.pt, and halfway through starts a helper process that
// inherits the descriptor and exits. The helper's FLUSH is ignored in step 2. The trainer is then
// killed for lack of memory, and the kernel closes its descriptor. Step 3 finds the fatal signal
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

var errUnknownOpener = errors.New("the mount cannot inspect the process, so it could not keep the old contents " +
	"if that were killed; write a new file and rename it, or run the mount in the host's PID namespace, " +
	"as that process's user and group or as root with CAP_SYS_PTRACE")

// A handle is the result of one call to open. Several descriptors and processes can share it
// through dup and fork. The overview at the top of this file says which of their closes commit the
// file. It is safe for concurrent use.
type handle struct {
	file      *file
	readable  bool
	writable  bool
	appending bool
	log       bool             // the handle appends to the file, and the appends are committed periodically
	directIO  bool             // the handle bypasses the page cache; see directio.go
	opener    fuseconn.Process // the process that called open; set only if the handle is writable
	created   bool             // the open created the file
	restored  bool             // the handle is a log or an output that predates a restart of the mount

	changed  atomic.Bool // the file was changed through the handle
	orphaned atomic.Bool // that happened after the opener's last close, or the opener is unknown
}

// readOnlyHandle is set in the ID of a handle that cannot change its file. After a restart of the mount, nothing
// else tells a reader's close from a writer's.
const readOnlyHandle = 1 << 63

// idFlags returns the bits to set in the handle's ID.
func (h *handle) idFlags() uint64 {
	if h.writable {
		return 0
	}
	return readOnlyHandle
}

// wantsWrite reports whether an open with the given flags can change the file.
func wantsWrite(flags uint32) bool {
	return flags&syscall.O_ACCMODE != syscall.O_RDONLY || flags&(syscall.O_TRUNC|syscall.O_CREAT) != 0
}

// canOverwrite reports whether an open with the given flags can change the file other than by appending.
func canOverwrite(flags uint32) bool {
	onlyAppends := flags&(syscall.O_APPEND|syscall.O_TRUNC) == syscall.O_APPEND
	return wantsWrite(flags) && !onlyAppends
}

// newHandle returns the handle of an open by caller. flags has O_CREAT only if that created f.
func newHandle(f *file, flags uint32, caller fuseconn.Thread) *handle {
	h := &handle{
		file:      f,
		readable:  canRead(flags),
		writable:  wantsWrite(flags),
		appending: flags&syscall.O_APPEND != 0,
		log:       f.isLog(flags),
		directIO:  f.usesDirectIO(flags),
		created:   flags&syscall.O_CREAT != 0,
	}
	if !h.writable {
		return h
	}
	h.opener = caller.Status().Process()
	f.openers.add(h.opener)
	f.addWriter(h.log)
	if flags&syscall.O_ACCMODE == syscall.O_RDWR {
		f.readWrite.Store(true)
	}
	if flags&(syscall.O_CREAT|syscall.O_TRUNC) != 0 {
		h.beginChange()
	}
	return h
}

// beginChange records that the file is about to be changed through the handle.
func (h *handle) beginChange() {
	f := h.file
	h.changed.Store(true)
	var isOutput bool
	if o, ok := f.openers.get(h.opener); ok && o.output == notOutput && !h.appending {
		// After an error the file does not count as an output, which protects its old contents.
		isOutput, _ = h.opener.MainThread().HasOutput(f.identity())
	}
	hasOpener := f.openers.update(h.opener, func(o *opener) {
		o.changed = true
		o.mayReplace = o.mayReplace || (!h.created && !h.appending)
		if isOutput {
			o.output = max(o.output, provisionalOutput)
		}
	})
	if !hasOpener {
		h.orphaned.Store(true)
	}
}

// commitsAtStop reports whether a mount that stops commits the handle's unfinished file. It does so
// for logs, outputs and files that their opener has left to other processes.
func (h *handle) commitsAtStop() bool {
	o, _ := h.file.openers.get(h.opener)
	passedOn := h.orphaned.Load() && h.opener != fuseconn.UnknownProcess
	return h.appending || h.restored || passedOn || o.output != notOutput
}

// flush is called each time that a thread closes a descriptor of the handle.
func (h *handle) flush(by fuseconn.Thread) error {
	if !h.writable {
		return nil
	}
	status := by.Status()
	if err := status.Err(); err != nil {
		return err // this may be the opener's last close, whose success would promise a commit
	}
	closer := status.Process()
	o, isOpener := h.file.openers.get(closer)
	switch {
	case isOpener && status.Killed() && o.mayReplace && o.output == notOutput:
		// The opener stays in the set until its changes are gone, or a child could commit them.
		defer h.file.openers.remove(closer)
		return h.file.commitUnlessReplacing()
	case isOpener:
		return h.closedByOpener(by, closer)
	case h.orphaned.Load():
		return h.file.commit()
	}
	return nil
}

// closedByOpener handles a close by a thread of p, which has opened the file, possibly with another
// handle. It commits the file if that was p's last writable descriptor of it.
func (h *handle) closedByOpener(by fuseconn.Thread, p fuseconn.Process) error {
	f := h.file
	use, err := by.UseOf(f.identity())
	if err != nil {
		// A commit could publish half a file, and success would promise that there was one. The
		// changes remain for a later close or the release.
		return err
	}
	if use == fuseconn.Unused {
		if o := f.openers.remove(p); o.changed || h.orphaned.Load() {
			return f.commit()
		}
		return nil
	}
	f.openers.update(p, func(o *opener) {
		switch {
		case use == fuseconn.Output:
			o.output = confirmedOutput
		case o.output == provisionalOutput:
			o.output = notOutput
		}
	})
	if !h.changed.Load() {
		return nil
	}
	return f.failure()
}

// release is called after the handle's last descriptor is closed and its last memory mapping is
// removed. If this was the file's last writable handle, release commits the remaining changes.
func (h *handle) release() error {
	if !h.writable {
		return nil
	}
	return h.file.removeWriter(h.log)
}

// An opener describes how a process that has opened a file for writing uses it.
type opener struct {
	changed    bool // the file was changed through one of the process's handles
	mayReplace bool // one such handle has neither created the file nor appends to it
	output     outputState
}

// An outputState says whether a file is the standard output or error of an opener.
type outputState uint8

const (
	notOutput outputState = iota
	// provisionalOutput means that the file was an output during a change. The opener's next close
	// shows whether that lasts. A shell runs "echo >&3" by making descriptor 3 its output for a
	// moment.
	provisionalOutput
	confirmedOutput
)

// An openerSet holds the openers of a file that have not yet closed their last writable descriptor
// of it. It never holds fuseconn.UnknownProcess. It has its own mutex, so that closing an inherited
// descriptor does not wait for a write. It is safe for concurrent use.
type openerSet struct {
	// mu is never held while /proc is read, because such a read can wait for a process that is
	// itself waiting to close the file.
	mu      sync.Mutex
	openers map[fuseconn.Process]opener
}

func (s *openerSet) add(p fuseconn.Process) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.openers == nil {
		s.openers = map[fuseconn.Process]opener{}
	}
	if _, ok := s.openers[p]; !ok && p != fuseconn.UnknownProcess {
		s.openers[p] = opener{}
	}
}

func (s *openerSet) get(p fuseconn.Process) (opener, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	o, ok := s.openers[p]
	return o, ok
}

// update reports whether p is in the set, and if so applies change to its entry.
func (s *openerSet) update(p fuseconn.Process, change func(*opener)) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	o, ok := s.openers[p]
	if ok {
		change(&o)
		s.openers[p] = o
	}
	return ok
}

func (s *openerSet) remove(p fuseconn.Process) opener {
	s.mu.Lock()
	defer s.mu.Unlock()
	o := s.openers[p]
	delete(s.openers, p)
	return o
}

// A registry maps numeric IDs, such as the kernel's file handles, to values. It never assigns the
// ID zero. It is safe for concurrent use.
type registry[T any] struct {
	mu     sync.Mutex
	values map[uint64]*T
	last   uint64
}

func (r *registry[T]) add(v *T) uint64 { return r.addWithFlags(v, 0) }

// addWithFlags is like add, but also sets the given high bits in the ID.
func (r *registry[T]) addWithFlags(v *T, flags uint64) uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.values == nil {
		r.values = map[uint64]*T{}
	}
	r.last++
	id := r.last | flags
	r.values[id] = v
	return id
}

// next returns the ID that add will assign next.
func (r *registry[T]) next() uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.last + 1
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
