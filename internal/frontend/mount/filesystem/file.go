package filesystem

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/frontend/mount/fuseconn"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// errReplaced means that the cluster no longer has the version of a file that a program has opened.
var errReplaced = fmt.Errorf("%w: the file was replaced or removed; open it again", syscall.ESTALE)

// A fileEnv holds the dependencies that all open files of a mount share.
type fileEnv struct {
	tree   tree
	inodes *inodeTable
	spool  *spoolArea
	// copies holds the removed files that are still open. It shares the spool's directory, but has no limit.
	copies *spoolArea
	// appendedBytes is the size of all append buffers.
	appendedBytes atomic.Int64
	// invalidate makes the kernel drop a name from its cache, so that the next use looks the name
	// up again. It returns without waiting for the kernel.
	invalidate func(dentry)
	// dropCache makes the kernel drop an inode's cached attributes, and its cached pages from the
	// offset from on. The kernel first waits for pending reads of those pages, which need file.mu,
	// so the caller must not hold that mutex.
	dropCache func(n *inode, from int64)
	// dropRange is like dropCache for the pages that hold a range of bytes.
	dropRange func(n *inode, off, length int64)
	// nextHandle returns an ID above the IDs of all handles so far, and no higher than any later one.
	nextHandle func() uint64
	// logError logs an error that cannot be returned to any program. It does nothing if err is nil.
	logError func(op string, n *inode, err error)
}

// attributesOnly is the offset that makes fileEnv.dropCache drop an inode's attributes but none of
// its pages.
const attributesOnly = -1

// removeMarker is called after an entry was added to dir. An empty directory is stored as a marker,
// an empty value whose key is the directory's prefix. If this mount wrote such a marker for dir,
// removeMarker deletes it, so that other clients do not see it among the files.
func (e *fileEnv) removeMarker(dir *inode) {
	if e.inodes.setHasMarker(dir, false) {
		// A failure to delete the directory marker, the key that represented dir while it was
		// empty, is ignored. A leftover marker does no harm to the mount, which never lists it as a
		// file.
		_, _ = e.tree.remove(e.inodes.key(dir))
	}
}

// preserveDir is called before key, a file or a subdirectory, is removed from dir. A directory
// exists only while some key has its prefix, so preserveDir writes a marker key for dir if key is
// its last entry.
func (e *fileEnv) preserveDir(dir *inode, key string) {
	if dir.id == rootID {
		return
	}
	// Writing the key that keeps an empty directory in existence can fail, for example if the
	// namespace is full. Errors are ignored, because users must still be able to remove files to
	// free space. The directory then disappears with its last entry.
	prefix := e.inodes.key(dir)
	last, err := e.tree.holdsOnly(prefix, key)
	if err == nil && last && e.tree.writeMarker(prefix) == nil {
		e.inodes.setHasMarker(dir, true)
	}
}

// A file is the state of an open inode, which all handles of that inode share. It is safe for
// concurrent use.
type file struct {
	*fileEnv
	node    *inode
	openers openerSet
	// readWrite is set once a program has opened the file with O_RDWR.
	readWrite atomic.Bool

	// versionMu is held while the inode switches to a version that another host has written. It
	// also guards followedAt, refreshedAt and divergedTag.
	versionMu   sync.Mutex
	refreshedAt uint64    // the value of core.LockState.Handovers at the latest refresh after a lock
	followedAt  time.Time // when the cluster was last asked whether the file has grown
	// divergedTag is the ETag hash of the last version of the file that turned out to be a rewrite
	// by another host rather than an append. It saves comparing that version's contents again.
	divergedTag uint64

	mu sync.RWMutex
	// base reads the committed contents of the file. It is nil for a new file, and until the
	// contents are needed.
	base *core.Reader
	// The uncommitted changes are in appendBuf if they are only appends to a log, and otherwise in
	// writeBuf. At most one of the two is set.
	writeBuf  *writeBuffer
	appendBuf *appendBuffer
	// directWrites holds the writes for which the page cache may still have stale pages, oldest first.
	directWrites []*directWrite
	// reservation keeps other hosts from creating the file with O_EXCL too. It is set from such an open
	// until the file is committed, discarded or removed.
	reservation *core.Reservation

	writers       int           // the number of handles that are open for writing
	appenders     int           // the number of writable handles whose appends are committed periodically
	logTimer      *time.Timer   // set while a periodic commit of appended bytes is scheduled
	logCommitTime time.Duration // how long the last periodic commit took
	// truncated is set if a program has truncated the file although it was empty. That changes
	// nothing, but shows that the writes until the next commit are meant to replace the whole file.
	truncated bool
	// sharedAppend is set if the file was created with O_APPEND but without O_EXCL. Other hosts may
	// be creating and appending to the same file.
	sharedAppend bool
	// contended is set once a program has asked for a lock on the file. Other hosts may be creating
	// the same file in order to lock it too.
	contended bool
	// removedRemotely is set if the mount, after acquiring a file lock for a program, found that
	// another host had removed or renamed the file.
	removedRemotely bool
	// err is the reason why the file's uncommitted changes were discarded. All later reads, writes
	// and commits return it, so that a program that overlooks a failed write cannot commit an
	// incomplete file.
	err error
}

func (f *file) dirtyLocked() bool { return f.writeBuf != nil || f.appendBuf != nil }

// isNewAndEmptyLocked reports whether the file was created through this mount, has never been
// committed, and is empty.
func (f *file) isNewAndEmptyLocked() bool {
	return f.writeBuf != nil && f.base == nil && f.writeBuf.size == 0
}

// useIfCurrent reports whether an open(2) can be served from f. If not, the kernel must look the
// name up again to get a newer version.
//
// r reads what the cluster has under the file's key, and is nil if the key is absent. opened is the
// value of inodeTable.currentSeq from before r was opened. Even if r reads another version, f is
// usable if this mount has changed the file since then or has uncommitted changes to it.
// useIfCurrent takes ownership of r only if it returns true.
func (f *file) useIfCurrent(r *core.Reader, opened seqNum) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	n := f.inodes.copyOf(f.node)
	switch {
	case f.err != nil:
		return false
	case r != nil && tagOf(r.Info().ETag) == n.tag:
		if f.base == nil {
			f.base = r
			return true
		}
	case !f.dirtyLocked() && f.base == nil:
		// The file was replaced or removed in the cluster, and f has no Reader that could still
		// read the old contents. Report f as unusable, because every read from it would fail.
		return false
	case !f.dirtyLocked() && !n.unlinked && n.changed <= opened:
		return false
	}
	closeReader(r)
	return true
}

// closeReader closes r unless it is nil.
func closeReader(r *core.Reader) {
	if r != nil {
		_ = r.Close()
	}
}

// loadLocked opens f.base unless it is already open or the file has uncommitted changes. It returns
// errReplaced if the file was replaced or removed in the cluster. As an exception, it accepts a
// longer version that starts with the contents that were hashed before a restart of the mount. It
// leaves updating the inode's size to file.follow.
func (f *file) loadLocked() error {
	if f.err != nil || f.base != nil || f.dirtyLocked() {
		return f.err
	}
	r, err := f.tree.open(f.inodes.key(f.node))
	if errors.Is(err, kvd.ErrNotFound) {
		return errReplaced
	}
	if err != nil {
		return err
	}
	n := f.inodes.copyOf(f.node)
	if err := f.tree.checkVersion(r, n); err != nil {
		_ = r.Close()
		return err
	}
	f.base = r
	return nil
}

// reopenRenamedLocked reopens f.base under the file's new key after a rename. In a write-back
// namespace, whose writes are uploaded later, the old Reader may be reading the origin's object
// under the old name, which is about to be deleted. The file must have no uncommitted changes.
func (f *file) reopenRenamedLocked() {
	old := f.base
	if old == nil || !f.tree.client.WritesBack() {
		return
	}
	f.base = nil
	if f.loadLocked() != nil {
		f.base = old
		return
	}
	_ = old.Close()
}

// read returns len(p) bytes at off, or fewer at the end of the file. It uses p only for a file with
// uncommitted changes.
func (f *file) read(p []byte, off int64) (readResult, error) {
	f.mu.RLock()
	inBase := f.appendBuf == nil || off+int64(len(p)) <= f.baseSizeLocked()
	if f.base != nil && f.writeBuf == nil && f.err == nil && inBase {
		defer f.mu.RUnlock()
		return f.tree.borrow(f.base, off, len(p))
	}
	f.mu.RUnlock()

	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.resolveAppendsLocked(); err != nil {
		return readResult{}, err
	}
	if err := f.loadLocked(); err != nil {
		return readResult{}, err
	}
	if f.writeBuf == nil {
		return f.tree.borrow(f.base, off, len(p))
	}
	if err := f.writeBuf.rewindIfStreamed(off); err != nil {
		return readResult{}, f.discardLocked(err)
	}
	p = clip(p, off, f.writeBuf.size)
	_, err := f.writeBuf.ReadAt(p, off)
	return readResult{data: p, release: func() {}}, err
}

// clip shortens p, a buffer for the bytes at off, so that it does not reach past the end of a file
// of the given size.
func clip(p []byte, off, size int64) []byte { return p[:max(0, min(int64(len(p)), size-off))] }

// create starts the empty write buffer of a new file. flags are those of the call to open. The file
// takes ownership of reservation, which may be nil.
func (f *file) create(flags uint32, reservation *core.Reservation) {
	f.mu.Lock()
	defer f.mu.Unlock()
	c := always
	if flags&(syscall.O_EXCL|syscall.O_APPEND) != 0 {
		c = ifAbsent
	}
	if f.isLog(flags) {
		f.sharedAppend = flags&syscall.O_EXCL == 0
		f.scheduleCommitLocked()
	}
	f.writeBuf = newWriteBuffer(f.tree, f.spool, f.inodes.key(f.node), nil, c)
	f.writeBuf.reservation = reservation
	f.reservation = reservation
	f.inodes.markDirty(f.node, 0)
}

// write writes p at off. appending is set for a handle with O_APPEND, whose caller relies on off
// being the end of the file.
func (f *file) write(p []byte, off int64, appending bool) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.writeLocked(p, off, appending)
}

func (f *file) writeLocked(p []byte, off int64, appending bool) error {
	return f.modifyLocked(appending, func(b *writeBuffer) error { return b.write(p, off) })
}

// resize sets the size of the file to a function of its current size.
func (f *file) resize(newSize func(current int64) int64) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.resizeLocked(newSize)
}

// truncate implements truncate(2). That call takes a path instead of a descriptor, so no close will
// follow to commit the file, and truncate commits the new size itself. If another writer has
// unfinished changes, truncate leaves the commit to that writer, to avoid publishing a half-written
// file.
func (f *file) truncate(size int64) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	unfinished := f.writeBuf != nil
	err := f.resizeLocked(func(int64) int64 { return size })
	if err != nil || unfinished {
		return err
	}
	return f.commitLocked()
}

func (f *file) resizeLocked(newSize func(current int64) int64) error {
	if err := f.resolveAppendsLocked(); err != nil {
		return err
	}
	current := f.inodes.copyOf(f.node).size
	size := newSize(current)
	if size == current {
		f.truncated = size == 0
		return f.err
	}
	return f.modifyLocked(false, func(b *writeBuffer) error { return b.truncate(size) })
}

func (f *file) modifyLocked(appending bool, modify func(*writeBuffer) error) error {
	if f.err != nil {
		return f.err
	}
	if f.removedRemotely {
		// Another host has removed or renamed the file, so this mount has no key under which to
		// commit a write. Fail the write instead of dropping it silently, because a program expects
		// writes to a file that was merely renamed to last.
		return errReplaced
	}
	if err := f.resolveAppendsLocked(); err != nil {
		return err
	}
	if err := f.loadLocked(); err != nil {
		return f.discardLocked(err)
	}
	if f.writeBuf == nil {
		c := ifUnchanged
		if f.truncated && !appending {
			c = always
		}
		f.writeBuf = newWriteBuffer(f.tree, f.spool, f.inodes.key(f.node), f.base, c)
		f.writeBuf.replaces = f.truncated
	}
	if f.inodes.copyOf(f.node).unlinked {
		f.writeBuf.key = ""
	}
	f.writeBuf.readWrite = f.readWrite.Load()
	f.writeBuf.log = f.writeBuf.log || appending
	if err := modify(f.writeBuf); err != nil {
		return f.discardLocked(err)
	}
	f.inodes.markDirty(f.node, f.writeBuf.size)
	return nil
}

func (f *file) setModTime(unixMS int64) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.err != nil {
		return f.err
	}
	if !f.dirtyLocked() && !f.inodes.copyOf(f.node).unlinked {
		if err := f.tree.setModTime(f.inodes.key(f.node), unixMS); err != nil {
			return err
		}
	}
	f.inodes.setModTime(f.node, unixMS)
	return nil
}

// commit stores the file's uncommitted changes in the cluster, which makes them durable and visible
// to other hosts. If the commit fails, the changes are discarded.
func (f *file) commit() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.commitLocked()
}

// sync is like commit for a file that stays open, and must remain writable even if it is removed.
func (f *file) sync() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.commitLocked(); err != nil {
		return err
	}
	_ = f.loadLocked() // The next use of the file tries again.
	return nil
}

func (f *file) commitLocked() error {
	f.truncated = false
	n := f.inodes.copyOf(f.node)
	if !f.dirtyLocked() || n.unlinked {
		return f.err
	}
	// Several hosts may create the same file at once in order to append to it or lock it. An
	// ordinary commit of this host's empty file would either fail because the key exists, or erase
	// what another host has written. Commit it as an append of zero bytes, which does neither.
	if f.isNewAndEmptyLocked() && (f.sharedAppend || f.contended) {
		f.beginAppendsLocked()
	}
	commit := f.commitWritesLocked
	if f.appendBuf != nil {
		commit = f.commitAppendsLocked
	}
	if err := commit(n.modTime); err != nil {
		return err
	}
	f.removeMarker(n.parent)
	return nil
}

func (f *file) commitWritesLocked(unixMS int64) error {
	info, err := f.writeBuf.commit(unixMS)
	if err != nil {
		return f.discardLocked(err)
	}
	f.closeLocked()
	f.inodes.markCommitted(f.node, tagOf(info.ETag))
	// Open the committed version now, so that it stays readable if another host replaces it. If
	// that fails, the next use of the file tries again. A direct mount saves that request, since
	// nothing would keep the bytes.
	if !f.tree.direct {
		_ = f.loadLocked()
	}
	return nil
}

// commitUnlessReplacing ends the changes of a killed opener. It discards them if they truncate or
// overwrite committed contents, and commits them otherwise.
func (f *file) commitUnlessReplacing() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.writeBuf != nil && f.writeBuf.replaces {
		return f.discardLocked(errKilled)
	}
	return f.commitLocked()
}

// failure returns the reason why the file's changes were discarded, or nil.
func (f *file) failure() error {
	f.mu.RLock()
	defer f.mu.RUnlock()
	return f.err
}

// isOpener reports whether the thread's process has opened the file for writing, and not yet closed it.
func (f *file) isOpener(t fuseconn.Thread) bool {
	_, ok := f.openers.get(t.Status().Process())
	return ok
}

// identity returns what identifies the file among the descriptors of processes.
func (f *file) identity() fuseconn.File {
	n := f.inodes.copyOf(f.node)
	return fuseconn.File{Name: n.name, Number: n.number}
}

// discard drops the file's write buffer, and returns an error that wraps reason. If there is no
// write buffer, it returns the file's earlier error, if any.
func (f *file) discard(reason error) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.writeBuf == nil {
		// The file's only uncommitted changes, if any, are appended bytes. Keep them, because even
		// an incomplete append cannot damage the existing contents.
		return f.err
	}
	return f.discardLocked(reason)
}

// fail is like discard, but makes the open file fail whether or not it has a write buffer.
func (f *file) fail(reason error) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.discardLocked(reason)
}

func (f *file) discardLocked(reason error) error {
	f.inodes.markDiscarded(f.node)
	f.invalidate(f.inodes.copyOf(f.node).dentry)
	f.closeLocked()
	f.err = fmt.Errorf("changes were not saved: %w", reason)
	return f.err
}

func (f *file) addWriter(log bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.writers++
	if log {
		f.appenders++
	}
}

// removeWriter records that a writable handle was released. If it was the last one, removeWriter
// commits any remaining changes, such as those made through a memory mapping after close.
func (f *file) removeWriter(log bool) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.writers--
	if log {
		f.appenders--
	}
	if f.writers > 0 || !f.dirtyLocked() {
		return nil
	}
	return f.commitLocked()
}

// unreserveLocked lets other hosts create the file's name.
func (f *file) unreserveLocked() {
	if f.reservation == nil {
		return
	}
	ctx, cancel := f.tree.context()
	defer cancel()
	f.reservation.Release(ctx)
	f.reservation = nil
}

func (f *file) closeLocked() {
	f.unreserveLocked()
	if f.writeBuf != nil {
		f.writeBuf.close()
		f.writeBuf = nil
	}
	f.endAppendsLocked()
	f.truncated = false
	if f.base != nil {
		_ = f.base.Close()
		f.base = nil
	}
}

// A fileTable holds the open files and counts the references to each. It is safe for concurrent
// use.
type fileTable struct {
	env *fileEnv

	mu   sync.Mutex
	open map[*inode]*countedFile
	// recent is a ring of references that keep recently read files open. It serves reads that have
	// no handle, as on a mount of a revision, where the kernel does not report open and close.
	recent [1024]*file
	oldest int // the index of the element of recent that is replaced next
}

type countedFile struct {
	file
	refs     int
	isRecent bool
}

// acquire returns the open file of an inode, which it creates if necessary. The caller must pass
// the file to release.
func (t *fileTable) acquire(n *inode) *file {
	t.mu.Lock()
	defer t.mu.Unlock()
	c := t.open[n]
	if c == nil {
		c = &countedFile{file: file{fileEnv: t.env, node: n, followedAt: time.Now()}}
		t.open[n] = c
	}
	c.refs++
	return &c.file
}

// acquireIfOpen is like acquire, but returns nil unless the file is in use.
func (t *fileTable) acquireIfOpen(n *inode) *file {
	t.mu.Lock()
	defer t.mu.Unlock()
	c := t.open[n]
	if c == nil {
		return nil
	}
	c.refs++
	return &c.file
}

// acquireBelow acquires the open files in a directory and its subdirectories.
func (t *fileTable) acquireBelow(dir *inode) (files []*file) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for n, c := range t.open {
		if t.env.inodes.within(n, dir) {
			c.refs++
			files = append(files, &c.file)
		}
	}
	return files
}

func (t *fileTable) release(f *file) {
	t.mu.Lock()
	c := t.open[f.node]
	c.refs--
	last := c.refs == 0
	if last {
		delete(t.open, f.node)
	}
	t.mu.Unlock()
	if last {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.closeLocked()
	}
}

// releaseLater is like release, but keeps f open until len(t.recent) other files have been passed
// to releaseLater.
func (t *fileTable) releaseLater(f *file) {
	t.mu.Lock()
	// t.recent keeps files open by holding one reference to each. If f is already in t.recent, the
	// caller's reference is redundant and is released. Otherwise t.recent takes over the caller's
	// reference, and releases the one to its oldest file to make room.
	unneeded := f
	if c := t.open[f.node]; !c.isRecent {
		c.isRecent = true
		unneeded = t.recent[t.oldest]
		t.recent[t.oldest] = f
		t.oldest = (t.oldest + 1) % len(t.recent)
		if unneeded != nil {
			t.open[unneeded.node].isRecent = false
		}
	}
	t.mu.Unlock()
	if unneeded != nil {
		t.release(unneeded)
	}
}

// releaseNow is like release, but also undoes an earlier releaseLater.
func (t *fileTable) releaseNow(f *file) {
	t.mu.Lock()
	if c := t.open[f.node]; c.isRecent {
		c.isRecent = false
		c.refs--
		t.recent[slices.Index(t.recent[:], f)] = nil
	}
	t.mu.Unlock()
	t.release(f)
}

// lock locks the mutexes of files, which must be distinct and acquired. It does so in the order of
// their node IDs, to avoid deadlocks. The returned function unlocks and releases the files, and
// first ends the reservations of those that the caller has removed or replaced.
func (t *fileTable) lock(files []*file) (unlock func()) {
	slices.SortFunc(files, func(a, b *file) int { return cmp.Compare(a.node.id, b.node.id) })
	for _, f := range files {
		f.mu.Lock()
	}
	return func() {
		for _, f := range files {
			if t.env.inodes.copyOf(f.node).unlinked {
				f.unreserveLocked()
			}
			f.mu.Unlock()
			t.release(f)
		}
	}
}
