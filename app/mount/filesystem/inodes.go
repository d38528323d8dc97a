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

// A link is the position of an inode in the tree.
type dentry struct {
	parent *inode
	name   string
}

// An inode is a directory or a version of a file that the kernel knows. A change made through this
// mount modifies an inode, as in a local file system. A change made elsewhere replaces it, unless
// it only appends to an open file, or a program takes the file's lock.
//
// The fields other than id and number are guarded by the table's mutex.
type inode struct {
	id     uint64 // the FUSE node ID, which is never reused
	number uint64 // st_ino, which is the same if the kernel forgets the inode and looks it up again

	dentry
	attr
	lookups   uint64 // the kernel's references
	changed   seqNum // of the last local change to the file, or to the directory's entries
	unlinked  bool   // it was removed through this mount
	hasMarker bool   // this mount wrote the directory's marker
	// timed is when a directory's time was last derived from its keys or changed through this mount.
	modTimeCheckedAt time.Time
	// shown is when the kernel was last told that the name refers to the inode, in time since the table
	// was created.
	cachedAt time.Duration

	// digest stands in for the contents after a planned restart, when the cluster may no longer
	// have them.
	digest digest

	saved cellRef // its record
}

// A digest is the hash of all bytes of the version with a given tag.
type digest struct{ tag, sum uint64 }

// hasDigest reports whether n.digest describes the inode's present version.
func (n inode) hasDigest() bool { return n.tag != 0 && n.digest.tag == n.tag }

// An epoch orders local changes and the start of requests to the cluster. It reveals that a response
// may be older than what the table already holds.
type seqNum uint64

// An inodeTable holds the inodes that the kernel knows. It is safe for concurrent use.
type inodeTable struct {
	prefix         string // of the root directory
	defaultDirTime int64  // the time of a directory that has no keys

	mu       sync.Mutex
	byID     map[uint64]*inode
	byDentry map[dentry]*inode // omits inodes that were replaced or removed
	dirty    map[*inode]bool   // files with uncommitted changes
	lastID   uint64
	seq      seqNum
	// changedAt is when the epoch began. It is zero before the first local change.
	changedAt    time.Time
	created      time.Time
	expiredBelow seqNum // the results of requests that started before it must not be cached
	// records passes the inodes on to the next serving process. It is nil until restore is called.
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

// get returns the inode with the given ID, to which the kernel must hold a reference.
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

// snapshot returns a copy of n whose fields can be read without locking.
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

// observe records what a request that started at the given epoch found at l, which is nil if there is
// nothing. It returns the inode at l with a new reference for the kernel, or nil.
func (t *inodeTable) observe(l dentry, found *attr, started seqNum) *inode {
	t.mu.Lock()
	defer t.mu.Unlock()
	n := t.byDentry[l]
	switch {
	case n != nil && (n.changed > started || t.dirty[n]):
		// The local state is newer.
	case found == nil && (n == nil || len(t.dirtyBelowLocked(n)) == 0):
		t.removeNameLocked(l)
		return nil
	case found == nil:
		// The directory holds only files that are not committed yet.
	case n == nil || !n.sameKind(*found) || n.tag != found.tag:
		n = t.addLocked(l, *found, found.tag)
	case !n.isDir:
		n.modTime = found.modTime
	}
	n.lookups++
	t.saveLocked(n)
	return n
}

// create adds an inode for a new file or directory, with a reference for the kernel.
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

// createLink is like create, for a symbolic link that the cluster has.
func (t *inodeTable) createSymlink(l dentry, a attr) *inode {
	n := t.create(l, false)
	t.mu.Lock()
	defer t.mu.Unlock()
	n.attr = a
	l.parent.modTime = a.modTime
	t.saveLocked(n)
	return n
}

// numberOf derives an inode number from a position and from salt.
func numberOf(l dentry, salt uint64) uint64 {
	identity := make([]byte, 0, 16+maxName)
	identity = binary.LittleEndian.AppendUint64(identity, l.parent.number)
	identity = binary.LittleEndian.AppendUint64(identity, salt)
	// Some programs keep inode numbers in signed integers.
	return xxh3.Hash(append(identity, l.name...)) >> 1
}

// numberAt returns the inode number that an entry of a directory has or will get.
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

// touchLocked records a local change to n.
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

// settled reports whether everything is committed, and nothing has changed for the given time.
func (t *inodeTable) isIdle(d time.Duration) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.dirty) == 0 && time.Since(t.changedAt) >= d
}

// forget drops references of the kernel.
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

// vacateLocked takes its name from the inode at l, if there is one.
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

// modified records an uncommitted change to a file's contents.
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

// committed records that the cluster has a file's contents.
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

// moved records that a file stands for another version in the cluster, and has no uncommitted changes.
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

// removed records that another host has removed a file.
func (t *inodeTable) markRemoved(n *inode) {
	t.mu.Lock()
	defer t.mu.Unlock()
	n.unlinked = true
	t.detachLocked(n)
	t.saveLocked(n)
}

// shown records that the kernel is about to cache an inode's name.
func (t *inodeTable) markCached(n *inode) {
	t.mu.Lock()
	defer t.mu.Unlock()
	n.cachedAt = time.Since(t.created)
}

// outdate makes all requests that have started outdated. It returns the inodes whose names were shown
// within the given time.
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

// isOutdated reports whether a request that started at the given epoch was overtaken by outdate. Call it
// after shown, so that outdate finds the inode otherwise.
func (t *inodeTable) isLookupExpired(started seqNum) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return started < t.expiredBelow
}

// discarded records that a file's changes were dropped. The kernel has cached them, so the inode is
// not used again.
func (t *inodeTable) markDiscarded(n *inode) {
	t.mu.Lock()
	defer t.mu.Unlock()
	n.tag = 0
	delete(t.dirty, n)
	t.detachLocked(n)
	t.saveLocked(n)
}

func (t *inodeTable) setModTime(n *inode, unixMS int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.touchLocked(n)
	n.modTime = unixMS
	t.saveLocked(n)
}

func (t *inodeTable) setDigest(n *inode, d digest) {
	t.mu.Lock()
	defer t.mu.Unlock()
	n.digest = d
	t.saveLocked(n)
}

// observeDirTime records the result of a call to tree.dirTime that started at the given time.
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

// setMarked records whether this mount has a marker in dir, and returns the previous setting.
func (t *inodeTable) setHasMarker(dir *inode, marked bool) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	was := dir.hasMarker
	dir.hasMarker = marked
	t.saveLocked(dir)
	return was
}

// unlink removes the inode at l, if there is one.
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

// move puts n in place of the inode at the given position.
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

// sample returns up to count inodes other than the root, chosen arbitrarily. For shuffled epochs, that
// is a better eviction policy than least recently used, which would never hit.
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
