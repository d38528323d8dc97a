package filesystem

import (
	"errors"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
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
	if err != nil && !errors.Is(err, kvd.ErrNotFound) {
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
func (f *file) grow(r *core.Reader) bool {
	f.versionMu.Lock()
	defer f.versionMu.Unlock()
	// If the two versions cannot be compared, report that the file has not grown. The caller then
	// treats the file as replaced and gives the new version its own inode, which is always safe.
	grown, _ := f.growLocked(r)
	return grown
}

// growLocked is like grow, but also returns the error of comparing the versions. The caller must
// hold f.versionMu and must not hold f.mu.
func (f *file) growLocked(r *core.Reader) (bool, error) {
	f.mu.RLock()
	base := f.base
	// To decide whether the file has grown, compare r's size with the inode's, which is the size
	// that the kernel knows. f.base is not a safe reference: after a restart of the mount, it may
	// already include other hosts' appends, and the kernel would then never be told about them.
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
	allowed := func() bool {
		if f.base != base || f.dirtyLocked() {
			return false
		}
		f.expireIfUnverifiedLocked()
		return true
	}
	return f.switchVersion(r, size, allowed), nil
}

// switchVersion makes the inode represent the version of the file that r reads. The old and new
// versions must have the same bytes before the offset from, because the kernel keeps its cached
// pages up to there.
//
// switchVersion first calls allowed with f.mu held, and returns false if allowed does. Otherwise it
// takes ownership of r and returns true. The caller must hold f.versionMu.
func (f *file) switchVersion(r *core.Reader, from int64, allowed func() bool) bool {
	f.mu.Lock()
	if !allowed() {
		f.mu.Unlock()
		return false
	}
	f.closeLocked()
	f.base = r
	f.mu.Unlock()

	// In the kernel's cache, the file's last page is filled with zeros beyond the old end of the
	// file. Drop the pages from the offset from onward before recording the new size, or readers
	// would see those zeros in place of the appended bytes.
	f.dropCache(f.node, from)

	f.mu.Lock()
	if f.base == r && !f.dirtyLocked() {
		f.inodes.setVersion(f.node, fileAttr(r.Info()))
	}
	f.mu.Unlock()
	f.dropCache(f.node, attributesOnly)
	return true
}

// followAt is called with found, the attributes that a lookup or a listing has returned for the
// name l. If the file of that name is open and other hosts have only appended to it, followAt
// switches its inode to the longer version. The name would otherwise get a new inode, and programs
// such as tail would conclude that the file was replaced.
func (fs *FS) followAt(l dentry, found *attr) {
	node := fs.inodes.at(l)
	if node == nil || found == nil || !fs.isWritten(node) {
		return
	}
	n := fs.inodes.copyOf(node)
	if n.tag != found.tag && n.size < found.size {
		// The error is ignored. If the existing inode cannot be extended, the lookup or listing
		// treats the file as replaced and creates a new inode for the longer version.
		_ = fs.follow(node, time.Now())
	}
}

// follow lets the readers of n see what other hosts have appended. It applies to open files, and to
// inodes from before a restart of the mount, which programs may have open without this process
// knowing. For an open file, follow does nothing if it has checked for appends after the time
// since.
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
