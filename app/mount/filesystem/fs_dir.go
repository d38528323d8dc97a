package filesystem

import (
	"errors"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"github.com/zeebo/xxh3"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/client"
)

// errIntoItself is the kernel's own check, which does not know that a directory can have two names.
var errIntoItself = errors.New("a directory cannot be moved into itself")

// A dirHandle is an open directory. It holds one page of entries, however large the directory is, so
// seeking back before the page lists again.
type dirHandle struct {
	node *inode

	mu     sync.Mutex
	cursor *cursor         // nil before the first read
	local  map[string]bool // the names of files that were being written when the listing began
	page   []entry
	first  uint64 // the position of page[0] in the listing
	// listed and listedAt tell when the page was requested. They are zero for the first page, which
	// does not come from the cluster.
	listed   seqNum
	listedAt time.Time
}

func (fs *FS) OpenDir(_ <-chan struct{}, in *fuse.OpenIn, out *fuse.OpenOut) fuse.Status {
	out.Fh = fs.dirs.add(&dirHandle{node: fs.inodes.get(in.NodeId)})
	if fs.immutable {
		out.OpenFlags = fuse.FOPEN_CACHE_DIR | fuse.FOPEN_KEEP_CACHE
	}
	return fuse.OK
}

func (fs *FS) ReleaseDir(in *fuse.ReleaseIn) { fs.dirs.remove(in.Fh) }

// FsyncDir has nothing to do, because changes to directories are durable when they return.
func (fs *FS) FsyncDir(<-chan struct{}, *fuse.FsyncIn) fuse.Status { return fuse.OK }

// restart begins a listing with the entries that the cluster does not know.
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

// positionMask selects the position from an offset in a directory. The other bits identify the entry
// before it, so that a listing can continue without its cursor even if the directory has changed.
const positionMask = 1<<32 - 1

func nameHash(name string) uint64 { return xxh3.HashString(name) >> 1 &^ positionMask }

// findPosition returns the position at which a listing continues. If the entry before it has been removed,
// that is the start, which suits a program that removes what it lists and omits nothing for others.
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

// seek returns the entries of the page from a position on. It returns none at the end of the directory.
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
		page, hidden, err := d.cursor.next()
		if err != nil {
			return nil, err
		}
		if len(hidden) > 0 && fs.logLimiter.Allow() {
			fs.cfg.Logger.Warn("hiding keys whose names are not valid in a path; rename them with kvctl mv",
				"count", len(hidden), "example", hidden[0])
		}
		d.first += uint64(len(d.page))
		d.page = slices.DeleteFunc(page, func(e entry) bool { return d.local[e.name] })
		d.listed = listed
		d.listedAt = listedAt
	}
	return d.page[position-d.first:], nil
}

// ReadDirPlus lists a directory along with the attributes of its entries, which saves a lookup for each.
func (fs *FS) ReadDirPlus(_ <-chan struct{}, in *fuse.ReadIn, out *fuse.DirEntryList) fuse.Status {
	d := fs.dirs.get(in.Fh)
	d.mu.Lock()
	defer d.mu.Unlock()
	position, err := fs.findPosition(d, in.Offset)
	if err != nil {
		d.cursor = nil
		return fs.status("list", d.node, err)
	}
	entries, err := fs.seek(d, position)
	// Attributes from an outdated page could bring back a file that has been removed.
	ttl := fs.cfg.TTL - time.Since(d.listedAt)
	current := ttl > 0 && fs.inodes.copyOf(d.node).changed <= d.listed
	for _, e := range entries {
		l := dentry{d.node, e.name}
		position++
		reply := out.AddDirLookupEntry(fuse.DirEntry{
			Name: e.name,
			Mode: modeOf(e.attr),
			Ino:  fs.inodes.numberAt(l, e.attr),
			Off:  nameHash(e.name) | position,
		})
		if reply == nil {
			break
		}
		if current {
			fs.followAt(l, &e.attr)
			fs.fillEntry(reply, fs.inodes.observe(l, &e.attr, d.listed))
			reply.SetEntryTimeout(ttl)
			if fs.inodes.isLookupExpired(d.listed) {
				reply.SetEntryTimeout(0)
			}
		}
	}
	return fs.status("list", d.node, err)
}

func (fs *FS) Mkdir(_ <-chan struct{}, in *fuse.MkdirIn, name string, out *fuse.EntryOut) fuse.Status {
	fs.renameMu.RLock()
	defer fs.renameMu.RUnlock()
	l, key := fs.locate(in.NodeId, name)
	if len(key) >= client.MaxKeySize {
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
	fs.renameMu.RLock()
	defer fs.renameMu.RUnlock()
	l := dentry{fs.inodes.get(in.NodeId), name}
	err := fs.checkEmpty(l)
	if err == nil {
		err = fs.remove(l, attr{isDir: true})
	}
	return fs.status("remove a directory", l.parent, err)
}

// keyOf returns the key or prefix of something of the given kind at l.
func (fs *FS) keyOf(l dentry, kind attr) string {
	return string(kind.appendKey([]byte(fs.inodes.key(l.parent)), l.name))
}

// keyAt returns the key or prefix of the inode at l, or else that of something of the given kind.
func (fs *FS) keyAt(l dentry, kind attr) string {
	if n := fs.inodes.at(l); n != nil {
		return fs.inodes.key(n)
	}
	return fs.keyOf(l, kind)
}

// checkEmpty returns ENOTEMPTY if there is a directory with entries at l.
func (fs *FS) checkEmpty(l dentry) error {
	if n := fs.inodes.at(l); n != nil && len(fs.inodes.dirtyBelow(n)) > 0 {
		return syscall.ENOTEMPTY
	}
	dir := fs.keyAt(l, attr{isDir: true})
	empty, err := fs.tree.holdsOnly(dir, dir)
	if err == nil && !empty {
		return syscall.ENOTEMPTY
	}
	return err
}

func (fs *FS) Unlink(_ <-chan struct{}, in *fuse.InHeader, name string) fuse.Status {
	fs.renameMu.RLock()
	defer fs.renameMu.RUnlock()
	l := dentry{fs.inodes.get(in.NodeId), name}
	// A concurrent commit must not bring the key back.
	unlock := fs.files.lock(fs.acquireAt(l))
	defer unlock()
	return fs.status("remove a file", l.parent, fs.remove(l, attr{}))
}

// acquireAt acquires the files that the kernel knows at the given positions.
func (fs *FS) acquireAt(links ...dentry) (files []*file) {
	for _, l := range links {
		if n := fs.inodes.at(l); n != nil {
			files = append(files, fs.files.acquire(n))
		}
	}
	return files
}

// remove removes the file, the link or the empty directory at l.
func (fs *FS) remove(l dentry, kind attr) error {
	key := fs.keyAt(l, kind)
	fs.preserveDir(l.parent, key)
	found, err := fs.tree.remove(key)
	if err != nil {
		return err
	}
	if n := fs.inodes.at(l); !found && !kind.isDir && n != nil && !fs.inodes.isDirty(n) {
		return errLookUpAgain // another host may have replaced a file by a link, or the reverse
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
	n := fs.inodes.at(from)
	if n == nil {
		return fs.status("rename", from.parent, errLookUpAgain)
	}
	if fs.inodes.copyOf(n).isDir {
		return fs.status("rename", n, fs.renameDir(n, from, to))
	}
	if strings.HasSuffix(newName, symlinkSuffix) {
		return fs.status("rename", n, errSymlinkName)
	}
	var opts []client.WriteOption
	if in.Flags&unix.RENAME_NOREPLACE != 0 {
		opts = append(opts, client.IfAbsent())
	}
	return fs.status("rename", n, fs.renameFile(n, from, to, opts))
}

// renameFile first commits the file, because a draft belongs to one key.
func (fs *FS) renameFile(n *inode, from, to dentry, opts []client.WriteOption) error {
	fs.renameMu.RLock()
	defer fs.renameMu.RUnlock()
	f := fs.files.acquire(n)
	unlock := fs.files.lock(append(fs.acquireAt(to), f))
	defer unlock()
	if err := f.commitLocked(); err != nil {
		return err
	}
	defer f.reopenRenamedLocked()
	return fs.move(n, from, to, func(oldKey, newKey string) error { return fs.tree.rename(oldKey, newKey, opts...) })
}

func (fs *FS) renameDir(n *inode, from, to dentry) error {
	fs.renameMu.Lock()
	defer fs.renameMu.Unlock()
	if err := fs.checkEmpty(to); err != nil {
		return err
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
	return fs.move(n, from, to, fs.tree.renameDir)
}

// move calls rename with the keys or prefixes of n at its old and new positions, and records the result.
func (fs *FS) move(n *inode, from, to dentry, rename func(oldKey, newKey string) error) error {
	oldKey := fs.inodes.key(n)
	if from.parent != to.parent {
		fs.preserveDir(from.parent, oldKey)
	}
	kind := fs.inodes.copyOf(n).attr
	kind.isAlias = false
	newKey := fs.keyOf(to, kind)
	if kind.isDir && strings.HasPrefix(newKey, oldKey) {
		return errIntoItself
	}
	replacedKey := fs.keyAt(to, kind)
	if err := fs.locks.move(oldKey, newKey, func() error { return rename(oldKey, newKey) }); err != nil {
		return err
	}
	// A link and a file have different keys. While both exist, the name is the file's, so it changes in
	// one step whichever replaces the other.
	if replacedKey != newKey {
		if _, err := fs.tree.remove(replacedKey); err != nil {
			return err
		}
	}
	fs.inodes.move(n, to)
	fs.removeMarker(to.parent)
	return nil
}
