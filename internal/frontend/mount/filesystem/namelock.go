package filesystem

import (
	"slices"
	"sync"
)

// A nameLock hides the old and the new name of a rename until that rename has ended.
//
// The kernel does much the same by locking both parent directories, but only while the caller waits. A rename
// goes on if its caller is killed. The next program would then find a half-filled destination, and could rename
// it further, which would separate a completion marker from its data. Or it would delete the source, whose
// inode is about to become the destination.
//
// A nameLock is safe for concurrent use.
type nameLock struct {
	mu       sync.Mutex
	released *sync.Cond
	renames  []namePair
}

// A namePair has the old and the new name of a rename.
type namePair struct{ from, to dentry }

func (p namePair) has(l dentry) bool { return l == p.from || l == p.to }

func newNameLock() *nameLock {
	l := &nameLock{}
	l.released = sync.NewCond(&l.mu)
	return l
}

// lock waits until no other rename uses either name, and hides both until unlock is called.
func (l *nameLock) lock(from, to dentry) (unlock func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.awaitLocked(func(p namePair) bool { return p.has(from) || p.has(to) })
	pair := namePair{from, to}
	l.renames = append(l.renames, pair)
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.renames = slices.DeleteFunc(l.renames, func(p namePair) bool { return p == pair })
		l.released.Broadcast()
	}
}

// awaitName waits until no rename uses a name.
func (l *nameLock) awaitName(name dentry) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.awaitLocked(func(p namePair) bool { return p.has(name) })
}

// awaitDir waits until no rename uses any name in a directory.
func (l *nameLock) awaitDir(dir *inode) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.awaitLocked(func(p namePair) bool { return p.from.parent == dir || p.to.parent == dir })
}

func (l *nameLock) awaitLocked(blocks func(namePair) bool) {
	for slices.ContainsFunc(l.renames, blocks) {
		l.released.Wait()
	}
}

// running returns the renames that have not ended.
func (l *nameLock) running() []namePair {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.renames)
}
