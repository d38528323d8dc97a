package filesystem

import (
	"errors"
	"time"

	"github.com/kvd-io/kvd/client"
)

// follow moves the inode to the key's current version if that only adds bytes. It does not ask the
// cluster if it has done so after the given time.
func (f *file) follow(since time.Time) error {
	f.versionMu.Lock()
	defer f.versionMu.Unlock()
	if f.followedAt.After(since) {
		return nil
	}
	started := time.Now()
	n := f.inodes.copyOf(f.node)
	if n.unlinked || f.inodes.isDirty(f.node) {
		return nil
	}
	key := f.inodes.key(f.node)
	info, err := f.tree.stat(key)
	if err == nil && info.Size > n.size && tagOf(info.ETag) != f.divergedTag {
		var r *client.Reader
		if r, err = f.tree.open(key); err == nil {
			var grown bool
			if grown, err = f.growLocked(r); !grown {
				_ = r.Close()
			}
		}
	}
	if err != nil && !errors.Is(err, client.ErrNotFound) {
		return err
	}
	f.followedAt = started
	return nil
}

// grow is like follow for a version that is already open. It reports whether it took ownership of r.
func (f *file) grow(r *client.Reader) bool {
	f.versionMu.Lock()
	defer f.versionMu.Unlock()
	grown, _ := f.growLocked(r) // the caller can use another inode instead
	return grown
}

// growLocked needs f.moving, and not f.mu.
func (f *file) growLocked(r *client.Reader) (bool, error) {
	f.mu.RLock()
	base := f.base
	size := f.inodes.copyOf(f.node).size // after a restart, base may be longer
	var ok bool
	var err error
	if base != nil && !f.dirtyLocked() && r.Size() > size {
		ok, err = f.tree.extends(r, base)
		if err == nil && !ok {
			f.divergedTag = tagOf(r.Info().ETag)
		}
	}
	f.mu.RUnlock()
	if !ok {
		return false, err
	}
	return f.switchVersion(r, size, func() bool { return f.base == base && !f.dirtyLocked() }), nil
}

// moveTo makes the inode stand for the version that r reads, which differs from the previous one only
// from the given offset on. It takes ownership of r and returns true, unless allowed returns false. It
// calls that with f.mu held. The caller must hold f.moving.
func (f *file) switchVersion(r *client.Reader, from int64, allowed func() bool) bool {
	f.mu.Lock()
	if !allowed() {
		f.mu.Unlock()
		return false
	}
	f.closeLocked()
	f.base = r
	f.mu.Unlock()

	// The kernel pads the last page with zeros, so that must be gone before it learns the new size.
	f.dropCache(f.node, from)

	f.mu.Lock()
	if f.base == r && !f.dirtyLocked() {
		f.inodes.setVersion(f.node, fileAttr(r.Info()))
	}
	f.mu.Unlock()
	f.dropCache(f.node, attributesOnly)
	return true
}

// catchUp lets the file that is open at l grow into what a request has found there, if it can. Its inode
// then keeps the name, so that programs such as tail do not take the file for a new one.
func (fs *FS) followAt(l dentry, found *attr) {
	node := fs.inodes.at(l)
	if node == nil || found == nil || !fs.followsAppends {
		return
	}
	if n := fs.inodes.copyOf(node); n.tag != found.tag && n.size < found.size {
		_ = fs.follow(node, time.Now()) // the name gets another inode instead
	}
}

// follow calls file.follow if the inode is open.
func (fs *FS) follow(n *inode, since time.Time) error {
	f := fs.files.acquireIfOpen(n)
	switch {
	case f != nil:
		defer fs.files.release(f)
		return f.follow(since)
	case n.id < fs.baseID:
		return fs.resumeFollowing(n)
	}
	return nil
}
