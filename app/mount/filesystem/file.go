package filesystem

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/app/mount/fuseconn"
	"github.com/kvd-io/kvd/client"
)

// errReplaced means that the cluster no longer has the version that an inode stands for.
var errReplaced = fmt.Errorf("%w: the file was replaced or removed; open it again", syscall.ESTALE)

// A volume is what all files of a mount share.
type fileEnv struct {
	tree   tree
	inodes *inodeTable
	spool  *spoolArea
	// invalidate makes the kernel look a name up again. It does not wait.
	invalidate func(dentry)
	// dropCache makes the kernel forget an inode's attributes, and its pages from an offset on. It waits
	// for the reads of those pages, so the caller must not hold file.mu.
	dropCache func(n *inode, from int64)
	// report logs an error that no call can return. It ignores nil.
	logError func(op string, n *inode, err error)
}

// attributesOnly is the offset with which volume.dropCache keeps all pages.
const attributesOnly = -1

// unmark removes the marker that this mount wrote for a directory that is no longer empty, so that
// other clients find only files.
func (e *fileEnv) removeMarker(dir *inode) {
	if e.inodes.setHasMarker(dir, false) {
		_, _ = e.tree.remove(e.inodes.key(dir)) // a leftover marker is harmless
	}
}

// keepAfterRemoving writes a marker if dir would otherwise vanish with the given key or subdirectory.
func (e *fileEnv) preserveDir(dir *inode, key string) {
	if dir.id == rootID {
		return
	}
	// Ignore errors, so that files can be removed from a namespace that is full.
	prefix := e.inodes.key(dir)
	last, err := e.tree.holdsOnly(prefix, key)
	if err == nil && last && e.tree.writeMarker(prefix) == nil {
		e.inodes.setHasMarker(dir, true)
	}
}

// A file is the state of an open inode, which all of its handles share. It is safe for concurrent use.
type file struct {
	*fileEnv
	node *inode
	// awaited holds the processes whose close did not commit the draft because they had another
	// descriptor. It has its own lock, so that closing an inherited descriptor never waits for a write.
	pendingClosers sync.Map

	// moving is held while the inode moves to another host's version. It guards the next two fields.
	versionMu   sync.Mutex
	followedAt  time.Time // when the cluster was last asked whether the file has grown
	divergedTag uint64    // the tag of a version that does not extend base

	mu   sync.RWMutex
	base *client.Reader // reads the committed contents; nil until it is needed
	// At most one of these holds the uncommitted changes.
	writeBuf  *writeBuffer
	appendBuf *appendBuffer

	writers         int           // handles that may write
	appenders       int           // those of them that append to a log
	logTimer        *time.Timer   // set while a commit of the log is scheduled
	logCommitTime   time.Duration // how long the last such commit took
	sharedAppend    bool          // it was created as a log, to which other hosts may append too
	contended       bool          // a program has asked for its lock
	removedRemotely bool          // its key was gone when a program got the lock
	// err is why a draft was discarded. All later calls return it, because a program that overlooks a
	// failed write must not commit the rest.
	err error
}

func (f *file) dirtyLocked() bool { return f.writeBuf != nil || f.appendBuf != nil }

// isBlankLocked reports whether the file is new, and has neither contents nor a commit.
func (f *file) isNewAndEmptyLocked() bool {
	return f.writeBuf != nil && f.base == nil && f.writeBuf.size == 0
}

// adopt reports whether the file is still current, given a Reader that was opened on its key after
// the given epoch, or nil if the key was absent. If so, it takes ownership of r.
func (f *file) useIfCurrent(r *client.Reader, opened seqNum) bool {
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
		return false // nothing holds the contents, so reads would fail
	case !f.dirtyLocked() && !n.unlinked && n.changed <= opened:
		return false
	}
	if r != nil {
		_ = r.Close()
	}
	return true
}

// loadLocked opens f.base if necessary. After a restart, that may be a later version of a log, to
// which follow then moves the inode.
func (f *file) loadLocked() error {
	if f.err != nil || f.base != nil || f.dirtyLocked() {
		return f.err
	}
	r, err := f.tree.open(f.inodes.key(f.node))
	if errors.Is(err, client.ErrNotFound) {
		return errReplaced
	}
	if err != nil {
		return err
	}
	if err := f.tree.checkVersion(r, f.inodes.copyOf(f.node)); err != nil {
		_ = r.Close()
		return err
	}
	f.base = r
	return nil
}

// followLocked reopens a file that has been renamed and has no draft. It may be reading the origin's object
// under its old name, which is about to be deleted.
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

// read reads into p and returns the part that it filled, which is short only at the end of the file.
func (f *file) read(p []byte, off int64) ([]byte, error) {
	f.mu.RLock()
	inBase := f.appendBuf == nil || off+int64(len(p)) <= f.baseSizeLocked()
	if f.base != nil && f.writeBuf == nil && f.err == nil && inBase {
		defer f.mu.RUnlock()
		return f.readBaseLocked(p, off)
	}
	f.mu.RUnlock()

	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.resolveAppendsLocked(); err != nil {
		return nil, err
	}
	if err := f.loadLocked(); err != nil {
		return nil, err
	}
	if f.writeBuf == nil {
		return f.readBaseLocked(p, off)
	}
	if err := f.writeBuf.rewindIfStreamed(off); err != nil {
		return nil, f.discardLocked(err)
	}
	p = clip(p, off, f.writeBuf.size)
	_, err := f.writeBuf.ReadAt(p, off)
	return p, err
}

func (f *file) readBaseLocked(p []byte, off int64) ([]byte, error) {
	p = clip(p, off, f.base.Size())
	return p, f.tree.read(f.base, p, off)
}

// clip shortens a buffer for the bytes at off to the end of a file.
func clip(p []byte, off, size int64) []byte { return p[:max(0, min(int64(len(p)), size-off))] }

// create starts the draft of a new file, given the flags of its open.
func (f *file) create(flags uint32) {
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
	f.inodes.markDirty(f.node, 0)
}

// write writes p at off. appending means that the caller relies on off being the end of the file.
func (f *file) write(p []byte, off int64, appending bool) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.modifyLocked(appending, func(b *writeBuffer) error { return b.write(p, off) })
}

// resize sets the size of the file to a function of its current size.
func (f *file) resize(newSize func(current int64) int64) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.resizeLocked(newSize)
}

// truncate sets the size for a caller that has no handle to close. It commits the change, unless that
// would also publish the unfinished changes of a writer.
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
		return f.err
	}
	return f.modifyLocked(false, func(b *writeBuffer) error { return b.truncate(size) })
}

func (f *file) modifyLocked(appending bool, modify func(*writeBuffer) error) error {
	if f.err != nil {
		return f.err
	}
	if f.removedRemotely {
		return errReplaced // it may only have been renamed, so the change must not be dropped
	}
	if err := f.resolveAppendsLocked(); err != nil {
		return err
	}
	if err := f.loadLocked(); err != nil {
		return f.discardLocked(err)
	}
	if f.writeBuf == nil {
		c := always
		if appending || f.base.Size() > 0 {
			c = ifUnchanged
		}
		f.writeBuf = newWriteBuffer(f.tree, f.spool, f.inodes.key(f.node), f.base, c)
	}
	if f.inodes.copyOf(f.node).unlinked {
		f.writeBuf.key = ""
	}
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

// commit makes any changes durable and visible.
func (f *file) commit() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.commitLocked()
}

func (f *file) commitLocked() error {
	n := f.inodes.copyOf(f.node)
	if !f.dirtyLocked() || n.unlinked {
		return f.err
	}
	// Hosts that create a log or a lock file together must neither fail nor empty each other's.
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
	// Open the new version before it can be replaced. After a failure, the next use tries again.
	_ = f.loadLocked()
	return nil
}

// postponeCommit leaves the commit to a later close by p, which may be that of another handle.
func (f *file) postponeCommit(p fuseconn.Process) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.dirtyLocked() {
		f.pendingClosers.Store(p, nil)
	}
	return f.err
}

// awaits reports whether the commit was left to p.
func (f *file) isPendingCloser(p fuseconn.Process) bool {
	_, ok := f.pendingClosers.Load(p)
	return ok
}

// discard drops any changes and returns the reason, or nil if there never were any to drop.
func (f *file) discard(reason error) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.writeBuf == nil {
		return f.err // a tail holds only what was appended, which is kept
	}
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

// removeWriter commits the changes that remain when the last writer is gone.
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

func (f *file) closeLocked() {
	if f.writeBuf != nil {
		f.writeBuf.close()
		f.writeBuf = nil
	}
	f.appendBuf = nil
	f.pendingClosers.Clear()
	if f.base != nil {
		_ = f.base.Close()
		f.base = nil
	}
}

// A fileTable counts the references to open files. It is safe for concurrent use.
type fileTable struct {
	env *fileEnv

	mu   sync.Mutex
	open map[*inode]*countedFile
	// recent keeps files open for a kernel that does not report when they are opened and closed.
	recent [1024]*file
	oldest int // index in recent
}

type countedFile struct {
	file
	refs     int
	isRecent bool
}

// acquire returns the file of an inode. The caller must release it.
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

// releaseLater is like release, but keeps f open until many other files have been passed to it.
func (t *fileTable) releaseLater(f *file) {
	t.mu.Lock()
	if c := t.open[f.node]; !c.isRecent {
		c.isRecent = true
		f, t.recent[t.oldest] = t.recent[t.oldest], f
		t.oldest = (t.oldest + 1) % len(t.recent)
		if f != nil {
			t.open[f.node].isRecent = false
		}
	}
	t.mu.Unlock()
	if f != nil {
		t.release(f)
	}
}

// lock locks distinct acquired files in a fixed order. It returns a function that unlocks and releases
// them.
func (t *fileTable) lock(files []*file) (unlock func()) {
	slices.SortFunc(files, func(a, b *file) int { return cmp.Compare(a.node.id, b.node.id) })
	for _, f := range files {
		f.mu.Lock()
	}
	return func() {
		for _, f := range files {
			f.mu.Unlock()
			t.release(f)
		}
	}
}
