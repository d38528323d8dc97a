package filesystem

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"github.com/zeebo/xxh3"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// errIntoItself rejects moving a directory below itself. The kernel checks that too, but misses the
// case in which one of the two paths reaches the directory through an alias, the name that a
// directory gets if a file has its real name.
var errIntoItself = errors.New("a directory cannot be moved into itself")

// A dirHandle is an open directory. It holds only one page of entries, however large the directory
// is. Seeking to a position before that page restarts the listing.
type dirHandle struct {
	node *inode

	mu     sync.Mutex
	cursor *cursor         // fetches the next page; nil before the first read
	local  map[string]bool // the names of files that were being written when the listing began
	page   []entry
	first  uint64 // the position of page[0] in the listing
	// listed is the value of inodeTable.currentSeq, and listedAt is the time, at which page was
	// requested from the cluster. They show whether the attributes in page may be out of date.
	// listedAt is zero for the first page, which the mount builds locally.
	listed   seqNum
	listedAt time.Time

	uploads *uploadWait // nil unless UploadsIoctl has begun one
}

func (fs *FS) OpenDir(_ <-chan struct{}, in *fuse.OpenIn, out *fuse.OpenOut) fuse.Status {
	out.Fh = fs.dirs.add(&dirHandle{node: fs.inodes.get(in.NodeId)})
	if fs.immutable {
		out.OpenFlags = fuse.FOPEN_CACHE_DIR | fuse.FOPEN_KEEP_CACHE
	}
	return fuse.OK
}

func (fs *FS) ReleaseDir(in *fuse.ReleaseIn) {
	if d := fs.dirs.remove(in.Fh); d != nil {
		d.mu.Lock()
		defer d.mu.Unlock()
		d.uploads.stop()
	}
}

// FsyncDir has nothing to do, because a change to a directory is already durable when its system
// call returns.
func (fs *FS) FsyncDir(<-chan struct{}, *fuse.FsyncIn) fuse.Status { return fuse.OK }

// rewindDir restarts the listing of d. The first page holds the entries that do not come from the
// cluster: ".", "..", and the files with uncommitted changes.
func (fs *FS) rewindDir(d *dirHandle) {
	d.cursor = &cursor{tree: fs.tree, dir: fs.inodes.key(d.node)}
	d.local = map[string]bool{}
	d.page = []entry{{".", attr{isDir: true}}, {"..", attr{isDir: true}}}
	d.first = 0
	d.listedAt = time.Time{}
	for _, n := range fs.inodes.dirtyBelow(d.node) {
		if n.parent == d.node && !d.local[n.name] {
			d.local[n.name] = true
			d.page = append(d.page, entry{n.name, n.attr})
		}
	}
}

// positionMask selects the low bits of a directory offset, which hold a position in the listing.
// The high bits hold a hash of the name before that position. With the hash, a listing can continue
// after a restart of the mount, even if the directory has changed.
const positionMask = 1<<32 - 1

func nameHash(name string) uint64 { return xxh3.HashString(name) >> 1 &^ positionMask }

// findPosition converts a directory offset from the kernel to the position at which the listing
// continues. An offset holds a position and a hash of the last name that was returned.
//
// After a backward seek or a restart of the mount, the directory is listed anew and positions may
// have shifted, so findPosition searches for the name with that hash. If the name is gone, the
// listing starts over, which may repeat entries but omits none. A program that removes each entry
// that it lists, such as rm -r, sees no repeats.
func (fs *FS) findPosition(d *dirHandle, offset uint64) (uint64, error) {
	position := offset & positionMask
	if position == 0 || (d.cursor != nil && position >= d.first) {
		return position, nil
	}
	precedes := func(e entry) bool { return nameHash(e.name) == offset&^positionMask }
	entries, err := fs.seek(d, position-1)
	if err != nil || (len(entries) > 0 && precedes(entries[0])) {
		return position, err
	}
	for position = 0; ; position += uint64(len(entries)) {
		entries, err = fs.seek(d, position)
		if len(entries) == 0 {
			return 0, err
		}
		if i := slices.IndexFunc(entries, precedes); i >= 0 {
			return position + uint64(i) + 1, nil
		}
	}
}

// seek fetches the page that contains position, and returns that page's entries from position on.
// It returns no entries at the end of the directory.
func (fs *FS) seek(d *dirHandle, position uint64) ([]entry, error) {
	if d.cursor == nil || position == 0 || position < d.first {
		fs.rewindDir(d)
	}
	for position >= d.first+uint64(len(d.page)) {
		if d.cursor.done {
			return nil, nil
		}
		listed := fs.inodes.currentSeq()
		listedAt := time.Now()
		page, skipped, err := d.cursor.next()
		if err != nil {
			return nil, err
		}
		if skipped.Count > 0 && fs.skipLimiter.Allow() {
			fs.cfg.Logger.Warn("hiding names that the mount cannot serve",
				"directory", d.cursor.dir, "count", skipped.Count, "example", skipped.Example)
		}
		d.first += uint64(len(d.page))
		d.page = slices.DeleteFunc(page, func(e entry) bool { return d.local[e.name] })
		// All pages from an origin that does not list in order are as old as the first.
		if d.listedAt.IsZero() || !fs.tree.client.IsUnsorted() {
			d.listed = listed
			d.listedAt = listedAt
		}
	}
	return d.page[position-d.first:], nil
}

// ReadDirPlus lists a directory along with the attributes of its entries, which saves the kernel a
// lookup for each entry.
func (fs *FS) ReadDirPlus(_ <-chan struct{}, in *fuse.ReadIn, out *fuse.DirEntryList) fuse.Status {
	d := fs.dirs.get(in.Fh)
	fs.names.awaitDir(d.node)
	d.mu.Lock()
	defer d.mu.Unlock()
	position, err := fs.findPosition(d, in.Offset)
	if err != nil {
		d.cursor = nil
		return fs.status("list", d.node, err)
	}
	entries, err := fs.seek(d, position)
	// The kernel treats the attributes in this reply like the results of lookups, and caches them.
	// If the page of entries was fetched longer ago than the timeout, or before this mount last changed the
	// directory, send only the names. Stale attributes could make a removed file reappear.
	timeout := fs.cacheTimeout(d.node) - time.Since(d.listedAt)
	current := timeout > 0 && fs.inodes.copyOf(d.node).changed <= d.listed
	for _, e := range entries {
		l := dentry{d.node, e.name}
		position++
		reply := out.AddDirLookupEntry(fuse.DirEntry{
			Name: e.name,
			Mode: fs.modeOf(e.attr),
			Ino:  fs.inodes.numberAt(l, e.attr),
			Off:  nameHash(e.name) | position,
		})
		if reply == nil {
			break
		}
		if current {
			n := fs.observe(l, &e.attr, d.listed)
			fs.fillEntry(reply, n)
			reply.SetEntryTimeout(timeout)
			if fs.inodes.isLookupExpired(d.listed) {
				reply.SetEntryTimeout(0)
			}
		}
	}
	return fs.status("list", d.node, err)
}

func (fs *FS) Mkdir(_ <-chan struct{}, in *fuse.MkdirIn, name string, out *fuse.EntryOut) fuse.Status {
	unshare := fs.renames.share(fs.inodes.get(in.NodeId))
	defer unshare()
	l, key := fs.locate(in.NodeId, name)
	if len(key) >= kvd.MaxKeySize {
		return fuse.Status(syscall.ENAMETOOLONG)
	}
	if err := fs.tree.writeMarker(key + "/"); err != nil {
		return fs.status("make a directory", l.parent, err)
	}
	fs.removeMarker(l.parent)
	fs.fillEntry(out, fs.inodes.create(l, true))
	return fuse.OK
}

func (fs *FS) Rmdir(_ <-chan struct{}, in *fuse.InHeader, name string) fuse.Status {
	unshare := fs.renames.share(fs.inodes.get(in.NodeId))
	defer unshare()
	l := dentry{fs.inodes.get(in.NodeId), name}
	dir := fs.keyAt(l, attr{isDir: true})
	err := fs.checkEmpty(l)
	if err == nil {
		err = fs.remove(l, attr{isDir: true})
	}
	if err == nil {
		fs.tree.clearLeases(dir)
	}
	return fs.status("remove a directory", l.parent, err)
}

// keyOf returns the key that a file or symbolic link at l would have, or the prefix that a
// directory would have. kind selects among the three.
func (fs *FS) keyOf(l dentry, kind attr) string {
	return string(kind.appendKey([]byte(fs.inodes.key(l.parent)), l.name))
}

// keyAt returns the key of the file or symbolic link at l, or the key prefix of the directory at l.
// It takes the type of the entry from the inode at l, or from kind if there is no such inode.
func (fs *FS) keyAt(l dentry, kind attr) string {
	if n := fs.inodes.at(l); n != nil {
		return fs.inodes.key(n)
	}
	return fs.keyOf(l, kind)
}

// checkEmpty returns ENOTEMPTY if l names a directory that has entries, including uncommitted
// files.
func (fs *FS) checkEmpty(l dentry) error {
	if n := fs.inodes.at(l); n != nil && len(fs.inodes.dirtyBelow(n)) > 0 {
		return syscall.ENOTEMPTY
	}
	dir := fs.keyAt(l, attr{isDir: true})
	empty, err := fs.tree.isEmpty(dir)
	if err == nil && !empty {
		return syscall.ENOTEMPTY
	}
	return err
}

func (fs *FS) Unlink(_ <-chan struct{}, in *fuse.InHeader, name string) fuse.Status {
	unshare := fs.renames.share(fs.inodes.get(in.NodeId))
	defer unshare()
	l := dentry{fs.inodes.get(in.NodeId), name}
	// Lock the file while its key is removed, so that a concurrent commit cannot bring the key
	// back.
	files := fs.acquireAt(l)
	unlock := fs.files.lock(files)
	defer unlock()
	err := fs.keepingReadable(l, files, func() error { return fs.remove(l, attr{}) })
	return fs.status("remove a file", l.parent, err)
}

// acquireAt acquires the file at each of the given dentries, skipping those for which the kernel
// knows no inode. The caller must release the files.
func (fs *FS) acquireAt(dentries ...dentry) (files []*file) {
	for _, l := range dentries {
		if n := fs.inodes.at(l); n != nil {
			files = append(files, fs.files.acquire(n))
		}
	}
	return files
}

// remove removes the file, symbolic link or empty directory at l.
func (fs *FS) remove(l dentry, kind attr) error {
	key := fs.keyAt(l, kind)
	fs.preserveDir(l.parent, key)
	found, err := fs.tree.remove(key)
	if err != nil {
		return err
	}
	if n := fs.inodes.at(l); !found && !kind.isDir && n != nil && !fs.inodes.isDirty(n) {
		// The key was already gone. Another host may have replaced the file with a symbolic link or
		// the reverse, and those have different keys, so the kernel must look the name up again.
		return errLookUpAgain
	}
	fs.inodes.unlink(l)
	return nil
}

func (fs *FS) Rename(_ <-chan struct{}, in *fuse.RenameIn, oldName, newName string) fuse.Status {
	if in.Flags&^unix.RENAME_NOREPLACE != 0 {
		return fuse.EINVAL
	}
	from := dentry{fs.inodes.get(in.NodeId), oldName}
	to := dentry{fs.inodes.get(in.Newdir), newName}
	unlock := fs.names.lock(from, to)
	defer unlock()
	n := fs.inodes.at(from)
	if n == nil {
		return fs.status("rename", from.parent, errLookUpAgain)
	}
	unpin := fs.inodes.pin(n, to.parent)
	defer unpin()
	if fs.inodes.copyOf(n).isDir {
		return fs.status("rename", n, fs.renameDir(n, from, to))
	}
	if strings.HasSuffix(newName, symlinkSuffix) {
		return fs.status("rename", n, errSymlinkName)
	}
	var opts []core.WriteOption
	if in.Flags&unix.RENAME_NOREPLACE != 0 {
		opts = append(opts, fs.tree.ifAbsent())
	}
	return fs.status("rename", n, fs.renameFile(n, from, to, opts))
}

// renameFile renames a file or a symbolic link. It first commits any uncommitted changes, because
// they are bound to the old key, and committing them later would recreate the file under its old
// name.
func (fs *FS) renameFile(n *inode, from, to dentry, opts []core.WriteOption) error {
	unshare := fs.renames.share(from.parent, to.parent)
	defer unshare()
	f := fs.files.acquire(n)
	files := append(fs.acquireAt(to), f)
	unlock := fs.files.lock(files)
	defer unlock()
	if err := f.commitLocked(); err != nil {
		return err
	}
	defer f.reopenRenamedLocked()
	rename := func(oldKey, newKey string) error { return fs.tree.rename(oldKey, newKey, opts...) }
	return fs.keepingReadable(to, files, func() error { return fs.move(n, from, to, rename) })
}

func (fs *FS) renameDir(n *inode, from, to dentry) error {
	dirs := []*inode{n}
	replaced := fs.inodes.at(to)
	if replaced != nil {
		dirs = append(dirs, replaced)
	}
	unlockDirs := fs.renames.lock(to.parent, dirs...)
	defer unlockDirs()
	// Without an inode, the kernel's lookup has just found that the new name does not exist.
	if replaced != nil {
		if err := fs.checkEmpty(to); err != nil {
			return err
		}
	}
	files := fs.files.acquireBelow(n)
	unlock := fs.files.lock(files)
	defer unlock()
	for _, f := range files {
		if err := f.commitLocked(); err != nil {
			return err
		}
		defer f.reopenRenamedLocked()
	}
	oldDir := fs.inodes.key(n)
	err := fs.move(n, from, to, func(oldKey, newKey string) error {
		return fs.tree.renameDir(oldKey, newKey, fs.cfg.Logger)
	})
	if err == nil {
		fs.tree.clearLeases(oldDir)
		return nil
	}
	if errnoOf(err) == syscall.ESTALE {
		// On ESTALE, the kernel would repeat the rename, find the files copied so far, and report
		// ENOTEMPTY. Programs take that to mean that someone else has completed the destination.
		return fmt.Errorf("%w: %s", syscall.EIO, err.Error())
	}
	return err
}

// move renames the inode n from one dentry to another. It calls rename with the old and new key, or
// prefix for a directory, to make the change in the cluster. It also moves the locks and updates
// the inode table.
func (fs *FS) move(n *inode, from, to dentry, rename func(oldKey, newKey string) error) error {
	oldKey := fs.inodes.key(n)
	kind := fs.inodes.copyOf(n).attr
	kind.isAlias = false
	newKey := fs.keyOf(to, kind)
	if kind.isDir && strings.HasPrefix(newKey, oldKey) {
		return errIntoItself
	}
	check := fs.tree.client.CheckBoundary
	if kind.isDir {
		check = fs.tree.client.CheckBoundaries
	}
	if err := cmp.Or(check([]byte(oldKey)), check([]byte(newKey))); err != nil {
		return err
	}
	if from.parent != to.parent {
		fs.preserveDir(from.parent, oldKey)
	}
	replacedKey := fs.keyAt(to, kind)
	if err := fs.locks.move(oldKey, newKey, func() error { return rename(oldKey, newKey) }); err != nil {
		return err
	}
	// A file and a symbolic link of the same name have different keys, so renaming one over the
	// other leaves the replaced key behind, and it must be removed. The rename still appears
	// atomic, because lookups prefer the file while both keys exist. A new file takes over the name
	// when its key is written, and a new link when the file's key is removed.
	if replacedKey != newKey {
		if _, err := fs.tree.remove(replacedKey); err != nil {
			return err
		}
	}
	fs.inodes.move(n, to)
	fs.removeMarker(to.parent)
	return nil
}
