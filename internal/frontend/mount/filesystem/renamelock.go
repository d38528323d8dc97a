package filesystem

import (
	"slices"
	"sync"
)

// A renameLock keeps changes out of the directories that are being renamed, because such a rename
// moves the keys one by one and would miss a new one. It is a readers-writer lock for each subtree.
// Conflicting requests are served in order, so a busy directory cannot starve its rename. It is safe
// for concurrent use, and is not reentrant.
type renameLock struct {
	inodes *inodeTable

	mu       sync.Mutex
	released *sync.Cond
	requests []*subtreeRequest // both granted and waiting, in order of arrival
}

// A subtreeRequest is one call's use of a renameLock.
type subtreeRequest struct {
	used    []*inode // no other request may rename these or a directory above them
	renamed []*inode // no other request may use these directories or anything below them
	granted bool
}

func newRenameLock(inodes *inodeTable) *renameLock {
	l := &renameLock{inodes: inodes}
	l.released = sync.NewCond(&l.mu)
	return l
}

// share waits until no rename of a directory affects the keys of nodes, and keeps it so until unlock is
// called. A request that could add a key or an uncommitted file to a directory must call it.
func (l *renameLock) share(nodes ...*inode) (unlock func()) {
	return l.acquire(&subtreeRequest{used: nodes})
}

// lock waits for the exclusive use of dirs and of all that is below them. It also shares parent, the
// directory into which a rename moves its source.
func (l *renameLock) lock(parent *inode, dirs ...*inode) (unlock func()) {
	return l.acquire(&subtreeRequest{used: append([]*inode{parent}, dirs...), renamed: dirs})
}

func (l *renameLock) acquire(r *subtreeRequest) (unlock func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.requests = append(l.requests, r)
	for l.isBlockedLocked(r) {
		l.released.Wait()
	}
	r.granted = true
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.requests = slices.DeleteFunc(l.requests, func(other *subtreeRequest) bool { return other == r })
		l.released.Broadcast()
	}
}

// isBlockedLocked reports whether r conflicts with an earlier request, or with a later one that has
// been granted. The latter happens if a rename has moved an inode while r was waiting.
func (l *renameLock) isBlockedLocked(r *subtreeRequest) bool {
	position := slices.Index(l.requests, r)
	for i, other := range l.requests {
		ahead := i < position || other.granted
		if ahead && (l.excludes(r, other) || l.excludes(other, r)) {
			return true
		}
	}
	return false
}

// excludes reports whether a renames a directory that b uses.
func (l *renameLock) excludes(a, b *subtreeRequest) bool {
	for _, dir := range a.renamed {
		if slices.ContainsFunc(b.used, func(n *inode) bool { return l.inodes.within(n, dir) }) {
			return true
		}
	}
	return false
}
