package filesystem

import (
	"cmp"
	"encoding/binary"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/zeebo/xxh3"
)

// rootID is the node ID that FUSE assigns to the root directory.
const rootID = 1

// A dentry is a name within a parent directory, like the kernel's structure of that name.
type dentry struct {
	parent *inode
	name   string
}

// An inode is a directory, or one version of a file, that the kernel knows. A change made through
// this mount modifies the inode, as in a local file system. A change made by another host normally
// results in a new inode. The existing inode takes on the new contents only if the other host
// merely appended to a file that is open on this mount, or if a program on this mount locks the
// file.
//
// inodeTable.mu guards all fields other than id and number.
type inode struct {
	id     uint64 // the FUSE node ID, which is never reused
	number uint64 // st_ino, which is the same if the kernel forgets the inode and looks it up again

	dentry
	attr
	lookups   uint64 // the number of references that the kernel holds
	readers   uint32 // the number of handles that can read the file; counted only on a writable mount
	changed   seqNum // when the file, or the directory's entries, last changed through this mount
	unlinked  bool   // the file was removed, but may still be open
	hasMarker bool   // this mount wrote a key that keeps this empty directory in existence
	// entries estimates the size of a directory. It is zero unless a direct mount has created a
	// file there.
	entries int
	// modTimeCheckedAt is when a directory's modification time was last derived from its keys or
	// changed through this mount.
	modTimeCheckedAt time.Time
	// cachedAt is when the kernel was last told that the name refers to this inode, measured from
	// the creation of the inode table.
	cachedAt time.Duration

	// digest is a hash of the contents that is saved before a planned restart. With it, the next
	// serving process can tell whether a longer version of the file starts with the same bytes.
	digest digest
	// firstHandle is the lowest ID of a handle that is not stale. It is zero unless the inode has
	// switched to a version whose earlier bytes may differ, as log.go describes.
	firstHandle uint64

	saved cellRef // the inode's copy in the state file, which survives restarts
}

// A digest holds sum, the hash of all bytes of the file version that tag identifies.
type digest struct{ tag, sum uint64 }

// hasDigest reports whether n.digest describes the inode's present version.
func (n inode) hasDigest() bool { return n.tag != 0 && n.digest.tag == n.tag }

func (n inode) hasStaleHandles() bool { return n.firstHandle != 0 }

// A seqNum is a value of a counter that advances with each local change to an inode. A request to
// the cluster notes the counter when it starts. If an inode has changed at a later seqNum, the
// request's response may be older than the inode and must not overwrite it.
type seqNum uint64

// An inodeTable holds the inodes that the kernel knows. It is safe for concurrent use.
type inodeTable struct {
	prefix string // the key prefix of the root directory
	// defaultDirTime is the modification time, in Unix milliseconds, that a directory reports until
	// one has been derived from the files in it.
	defaultDirTime int64

	mu       sync.Mutex
	byID     map[uint64]*inode
	byDentry map[dentry]*inode // the inode that each name refers to; omits replaced and removed ones
	dirty    map[*inode]bool   // files with uncommitted changes
	lastID   uint64
	seq      seqNum
	// changedAt is the time of the latest local change, or zero if there has been none.
	changedAt time.Time
	created   time.Time
	// expiredBelow is the value of seq at the latest call to expireLookups. A lookup that started
	// at a lower value may have missed another host's changes, so the kernel must not cache its
	// result.
	expiredBelow seqNum
	// records saves each inode in a file, so that the table can be rebuilt when the mount process
	// restarts. It is nil until restore is called.
	records *recordStore
}

func newInodeTable(prefix string) *inodeTable {
	now := time.Now().UnixMilli()
	root := &inode{id: rootID, number: rootID, attr: attr{isDir: true, modTime: now}}
	return &inodeTable{
		prefix:         prefix,
		defaultDirTime: now,
		lastID:         rootID,
		created:        time.Now(),
		byID:           map[uint64]*inode{rootID: root},
		byDentry:       map[dentry]*inode{},
		dirty:          map[*inode]bool{},
	}
}

// get returns the inode with the given node ID, or nil if the table has none.
func (t *inodeTable) get(id uint64) *inode {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.byID[id]
}

// at returns the inode at l, or nil if the kernel knows none.
func (t *inodeTable) at(l dentry) *inode {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.byDentry[l]
}

// copyOf returns a copy of n whose fields can be read without holding the table's mutex.
func (t *inodeTable) copyOf(n *inode) inode {
	t.mu.Lock()
	defer t.mu.Unlock()
	return *n
}

func (t *inodeTable) len() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.byID)
}

func (t *inodeTable) currentSeq() seqNum {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.seq
}

// key returns the key of a file or the prefix of a directory.
func (t *inodeTable) key(n *inode) string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return string(t.appendKeyLocked(make([]byte, 0, 128), n))
}

func (t *inodeTable) appendKeyLocked(key []byte, n *inode) []byte {
	if n.parent == nil {
		return append(key, t.prefix...)
	}
	return n.appendKey(t.appendKeyLocked(key, n.parent), n.name)
}

// observe updates the table with the result of a lookup or a listing that started at the sequence
// number started. found describes what the cluster has at l, and is nil if there is nothing.
// observe returns the inode that l now refers to, with one more reference for the kernel, or nil if
// the name does not exist.
func (t *inodeTable) observe(l dentry, found *attr, started seqNum) *inode {
	t.mu.Lock()
	defer t.mu.Unlock()
	n := t.byDentry[l]
	switch {
	case n != nil && (n.changed > started || t.dirty[n]):
		// This mount has uncommitted changes to the inode, or changed it after the lookup or
		// listing began. The cluster's answer may lack those changes, so ignore it.
	case found == nil && (n == nil || len(t.dirtyBelowLocked(n)) == 0):
		t.removeNameLocked(l)
		return nil
	case found == nil:
		// The cluster has no key under this directory, but the directory holds files that this
		// mount has not yet committed. Keep its inode, so that those files stay reachable.
	case n == nil || !n.sameKind(*found) || n.tag != found.tag:
		n = t.addLocked(l, *found, found.tag)
	case !n.isDir:
		n.modTime = found.modTime
	}
	n.lookups++
	t.saveLocked(n)
	return n
}

// create adds an inode for a new file or directory at l, and counts one reference for the kernel.
func (t *inodeTable) create(l dentry, isDir bool) *inode {
	t.mu.Lock()
	defer t.mu.Unlock()
	n := t.addLocked(l, attr{isDir: isDir}, rand.Uint64())
	n.lookups = 1
	n.hasMarker = isDir
	t.touchLocked(n)
	t.touchLocked(l.parent)
	t.saveLocked(n)
	return n
}

// createStored adds an inode for a file or symbolic link that was just stored in the cluster with the
// attributes a, and counts one reference for the kernel.
func (t *inodeTable) createStored(l dentry, a attr) *inode {
	n := t.create(l, false)
	t.mu.Lock()
	defer t.mu.Unlock()
	n.attr = a
	l.parent.modTime = a.modTime
	t.saveLocked(n)
	return n
}

// numberOf derives an inode number from the parent's number, the name and salt. For an existing
// file, callers pass the hash of its ETag as the salt. Each version of the file then has its own
// number, which stays the same if the kernel forgets the inode and looks it up again.
func numberOf(l dentry, salt uint64) uint64 {
	identity := make([]byte, 0, 16+maxName)
	identity = binary.LittleEndian.AppendUint64(identity, l.parent.number)
	identity = binary.LittleEndian.AppendUint64(identity, salt)
	// Clear the top bit, because some programs keep inode numbers in signed integers.
	return xxh3.Hash(append(identity, l.name...)) >> 1
}

// numberAt returns the inode number to show in a listing for the entry at l with the attributes a.
// It is the number that a lookup of the entry would return.
func (t *inodeTable) numberAt(l dentry, a attr) uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	switch n := t.byDentry[l]; {
	case l.name == ".." && l.parent.parent != nil:
		return l.parent.parent.number
	case l.name == "." || l.name == "..":
		return l.parent.number
	case n != nil && n.tag == a.tag:
		return n.number
	}
	return numberOf(l, a.tag)
}

func (t *inodeTable) addLocked(l dentry, a attr, salt uint64) *inode {
	t.lastID++
	n := &inode{id: t.lastID, number: numberOf(l, salt), dentry: l, attr: a}
	if a.isDir {
		n.modTime = t.defaultDirTime
	}
	t.removeNameLocked(l)
	t.byID[n.id] = n
	t.byDentry[l] = n
	return n
}

// touchLocked records a local change to n, and sets n's modification time to the current time.
func (t *inodeTable) touchLocked(n *inode) {
	t.advanceLocked()
	n.changed = t.seq
	n.modTime = t.changedAt.UnixMilli()
	n.modTimeCheckedAt = t.changedAt
}

func (t *inodeTable) advanceLocked() {
	t.seq++
	t.changedAt = time.Now()
}

// isIdle reports whether no file has uncommitted writes and nothing has been modified through this
// mount for at least d.
func (t *inodeTable) isIdle(d time.Duration) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.dirty) == 0 && time.Since(t.changedAt) >= d
}

// forget subtracts lookups from the kernel's references to an inode, and removes the inode from the
// table when none remain.
func (t *inodeTable) forget(id, lookups uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	n := t.byID[id]
	if n == nil || id == rootID {
		return
	}
	n.lookups -= lookups
	if n.lookups > 0 {
		t.saveLocked(n)
		return
	}
	delete(t.byID, id)
	t.detachLocked(n)
	if n.saved != 0 {
		t.records.remove(n.saved)
	}
}

// pin keeps some inodes and the directories above them in the table until unpin is called, even if the kernel
// forgets them. The kernel does that during a request only if it no longer waits for the reply.
func (t *inodeTable) pin(nodes ...*inode) (unpin func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	var ids []uint64
	for _, n := range nodes {
		for ; n.parent != nil; n = n.parent {
			n.lookups++
			ids = append(ids, n.id)
		}
	}
	return func() {
		for _, id := range ids {
			t.forget(id, 1)
		}
	}
}

// removeNameLocked makes the name l refer to no inode. An inode that had the name stays in the
// table until the kernel forgets it.
func (t *inodeTable) removeNameLocked(l dentry) {
	if n := t.byDentry[l]; n != nil {
		delete(t.byDentry, l)
		t.saveLocked(n)
	}
}

func (t *inodeTable) detachLocked(n *inode) {
	if t.byDentry[n.dentry] == n {
		delete(t.byDentry, n.dentry)
	}
}

// markDirty records an uncommitted change to a file's contents, after which the file has the given
// size.
func (t *inodeTable) markDirty(n *inode, size int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.touchLocked(n)
	n.size = size
	if !n.unlinked && !t.dirty[n] {
		t.dirty[n] = true
		t.saveLocked(n)
	}
}

// markCommitted records that the cluster has stored a file's contents as the version with the given
// tag (a hash of its ETag).
func (t *inodeTable) markCommitted(n *inode, tag uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.advanceLocked()
	n.changed = t.seq
	n.parent.changed = t.seq
	n.parent.modTime = max(n.parent.modTime, n.modTime)
	n.tag = tag
	delete(t.dirty, n)
	t.saveLocked(n)
}

// setVersion records that n now represents the given version in the cluster, and has no uncommitted
// changes.
func (t *inodeTable) setVersion(n *inode, version attr) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.seq++
	if t.dirty[n] {
		n.parent.changed = t.seq
		n.parent.modTime = max(n.parent.modTime, version.modTime)
	}
	n.changed = t.seq
	n.attr = version
	delete(t.dirty, n)
	t.saveLocked(n)
}

// markRemoved records that another host has removed a file that is open here.
func (t *inodeTable) markRemoved(n *inode) {
	t.mu.Lock()
	defer t.mu.Unlock()
	n.unlinked = true
	t.detachLocked(n)
	t.saveLocked(n)
}

// markCached records that the kernel is about to cache n's name, so that expireLookups can tell
// which names the kernel may still have.
func (t *inodeTable) markCached(n *inode) {
	t.mu.Lock()
	defer t.mu.Unlock()
	n.cachedAt = time.Since(t.created)
}

// expireLookups is called when other hosts may have changed files whose names the kernel has
// cached. It returns the inodes whose names the kernel was given no longer ago than within, which
// the caller must compare with the cluster. It also makes isLookupExpired report true for the
// lookups in progress, so that the kernel does not cache their possibly stale results.
func (t *inodeTable) expireLookups(within time.Duration) (nodes []*inode) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.seq++
	t.expiredBelow = t.seq
	since := time.Since(t.created) - within
	for _, n := range t.byID {
		if n.id != rootID && n.cachedAt >= since && !n.unlinked {
			nodes = append(nodes, n)
		}
	}
	return nodes
}

// isLookupExpired reports whether expireLookups was called after a lookup began, in which case the
// kernel must not cache the lookup's result. started is the value of currentSeq at that beginning.
//
// A lookup must call markCached first. Otherwise expireLookups could run between the two calls and
// omit the inode from its result, and the kernel would keep a stale name that nothing checks.
func (t *inodeTable) isLookupExpired(started seqNum) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return started < t.expiredBelow
}

// markDiscarded records that a file's uncommitted changes were dropped. The kernel's page cache for
// the inode still holds those changes, so markDiscarded detaches the inode from its name. The next
// lookup then creates a new inode, which shows the committed contents.
func (t *inodeTable) markDiscarded(n *inode) {
	t.mu.Lock()
	defer t.mu.Unlock()
	n.tag = 0
	delete(t.dirty, n)
	t.detachLocked(n)
	t.saveLocked(n)
}

// addReaders changes the count of the handles that can read n. The count never falls below zero, although a build
// that did not count handles may have served the mount before.
func (t *inodeTable) addReaders(n *inode, delta int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	n.readers = uint32(max(0, int(n.readers)+delta))
	t.saveLocked(n)
}

func (t *inodeTable) setModTime(n *inode, unixMS int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.touchLocked(n)
	n.modTime = unixMS
	t.saveLocked(n)
}

// expireHandles makes n's handles stale if their IDs are below first.
func (t *inodeTable) expireHandles(n *inode, first uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	n.firstHandle = first
	t.saveLocked(n)
}

func (t *inodeTable) setDigest(n *inode, d digest) {
	t.mu.Lock()
	defer t.mu.Unlock()
	n.digest = d
	t.saveLocked(n)
}

// observeDirTime sets a directory's modification time to unixMS, which the caller has derived from
// a listing that began at the time started. It keeps the existing modification time if unixMS is
// zero, or if the existing one was set after the listing began and so is more recent.
func (t *inodeTable) observeDirTime(dir *inode, unixMS int64, started time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if dir.modTimeCheckedAt.After(started) {
		return
	}
	dir.modTimeCheckedAt = started
	dir.modTime = cmp.Or(unixMS, dir.modTime)
}

// isDirty reports whether a file has uncommitted changes.
func (t *inodeTable) isDirty(n *inode) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.dirty[n]
}

func (t *inodeTable) addEntries(dir *inode, count int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	dir.entries += count
}

// setHasMarker records whether this mount has written a directory marker for dir, and returns the
// previous setting. A directory marker is a key that keeps an empty directory in existence.
func (t *inodeTable) setHasMarker(dir *inode, marked bool) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	was := dir.hasMarker
	dir.hasMarker = marked
	t.saveLocked(dir)
	return was
}

// unlink records that the name l was removed through this mount. Its inode, if there is one, stays
// in the table until the kernel forgets it.
func (t *inodeTable) unlink(l dentry) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.unlinkLocked(l)
}

func (t *inodeTable) unlinkLocked(l dentry) {
	t.touchLocked(l.parent)
	if n := t.byDentry[l]; n != nil {
		n.unlinked = true
		delete(t.dirty, n)
		t.removeNameLocked(l)
	}
}

// move records that n was renamed to the dentry to, replacing any inode that was there.
func (t *inodeTable) move(n *inode, to dentry) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.unlinkLocked(to)
	t.touchLocked(n.parent)
	t.detachLocked(n)
	n.dentry = to
	n.isAlias = false
	n.changed = t.seq
	t.byDentry[to] = n
	t.saveLocked(n)
}

// dirtyBelow returns copies of the files with uncommitted changes in dir and its subdirectories.
func (t *inodeTable) dirtyBelow(dir *inode) []inode {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.dirtyBelowLocked(dir)
}

func (t *inodeTable) dirtyBelowLocked(dir *inode) (files []inode) {
	for n := range t.dirty {
		if n.withinLocked(dir) {
			files = append(files, *n)
		}
	}
	return files
}

// within reports whether n is dir or lies below it.
func (t *inodeTable) within(n, dir *inode) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return n.withinLocked(dir)
}

func (n *inode) withinLocked(dir *inode) bool {
	for n != nil && n != dir {
		n = n.parent
	}
	return n != nil
}

// pickRandom returns up to count arbitrary inodes other than the root, as candidates for eviction.
// Training reads every file once per epoch, so evicting the least recently used inode would tend to
// evict the ones that are needed next.
func (t *inodeTable) pickRandom(count int) []*inode {
	t.mu.Lock()
	defer t.mu.Unlock()
	nodes := make([]*inode, 0, count)
	for id, n := range t.byID {
		if len(nodes) == count {
			break
		}
		if id != rootID {
			nodes = append(nodes, n)
		}
	}
	return nodes
}
