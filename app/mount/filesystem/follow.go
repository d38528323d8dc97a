package filesystem

import (
	"errors"
	"time"

	"github.com/kvd-io/kvd/client"
)

// follow lets the readers of an open file see what other hosts have appended, as tail -f expects.
// It switches the inode to the key's current version if that version only adds bytes at the end.
// follow does nothing if it has already asked the cluster after the time since.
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
		err = f.openAndGrowLocked(key)
	}
	if err != nil && !errors.Is(err, client.ErrNotFound) {
		return err
	}
	f.followedAt = started
	return nil
}

// openAndGrowLocked opens the current version of key, and switches the inode to that version if it
// only adds bytes at the end. The caller must hold f.versionMu and must not hold f.mu.
func (f *file) openAndGrowLocked(key string) error {
	r, err := f.tree.open(key)
	if err != nil {
		return err
	}
	grown, err := f.growLocked(r)
	if !grown {
		_ = r.Close()
	}
	return err
}

// grow switches the inode to the version that r reads, if that version only adds bytes at the end.
// It reports whether it did, in which case it has taken ownership of r.
func (f *file) grow(r *client.Reader) bool {
	f.versionMu.Lock()
	defer f.versionMu.Unlock()
	// The error can be ignored, because the caller then gives the file's new version an inode of
	// its own.
	grown, _ := f.growLocked(r)
	return grown
}

// growLocked is like grow, but also returns the error of comparing the versions. The caller must
// hold f.versionMu and must not hold f.mu.
func (f *file) growLocked(r *client.Reader) (bool, error) {
	f.mu.RLock()
	base := f.base
	// Use the size that the kernel knows. After a restart, f.base may already be a longer version.
	size := f.inodes.copyOf(f.node).size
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

// switchVersion makes the inode represent the version that r reads, whose bytes before the offset
// from equal those of the previous version. It first calls allowed with f.mu held, and gives up if
// that returns false. Otherwise it takes ownership of r and returns true. The caller must hold
// f.versionMu.
func (f *file) switchVersion(r *client.Reader, from int64, allowed func() bool) bool {
	f.mu.Lock()
	if !allowed() {
		f.mu.Unlock()
		return false
	}
	f.closeLocked()
	f.base = r
	f.mu.Unlock()

	// The kernel has padded the cached last page with zeros. Drop that page before publishing the
	// new size, or readers would see the zeros in place of the appended bytes.
	f.dropCache(f.node, from)

	f.mu.Lock()
	if f.base == r && !f.dirtyLocked() {
		f.inodes.setVersion(f.node, fileAttr(r.Info()))
	}
	f.mu.Unlock()
	f.dropCache(f.node, attributesOnly)
	return true
}

// followAt is called when a lookup or a listing has found the attributes found at l. If a file is
// open there and other hosts have only appended to it, followAt switches its inode to the longer
// version. The name then keeps its inode, so programs such as tail do not think that the file was
// replaced.
func (fs *FS) followAt(l dentry, found *attr) {
	node := fs.inodes.at(l)
	if node == nil || found == nil || !fs.followsAppends {
		return
	}
	if n := fs.inodes.copyOf(node); n.tag != found.tag && n.size < found.size {
		// After an error, the caller gives the longer version a new inode, which is also correct.
		_ = fs.follow(node, time.Now())
	}
}

// follow lets the readers of n see what other hosts have appended, if the file is open or may have
// been opened through an earlier serving process. It does nothing if the cluster was already asked
// after the time since.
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
