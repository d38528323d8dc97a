package filesystem

import (
	"cmp"
	"errors"
	"math"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/time/rate"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/frontend/mount/fuseconn"
)

const (
	// preferredIO is the value of st_blksize, by which libraries size their buffers. It is large
	// enough for them to read a typical training sample with one call.
	preferredIO = 256 << 10
	// defaultFileMode is the default of Config.FileMode.
	defaultFileMode = 0o644
	// forever is the cache timeout for names and attributes that cannot change.
	forever = 365 * 24 * time.Hour
	// revisionUseInterval is how often a mount of a revision tells the cluster that the revision is
	// in use. It is well below the hours after which the cluster may delete an unused revision.
	revisionUseInterval = 10 * time.Minute
	// largeDirEntries is the size from which a directory is not listed to look up one name.
	largeDirEntries = 4096
)

// An FS presents a namespace as a file system. It is safe for concurrent use.
//
// The methods that are named after FUSE requests implement [fuseconn.FileSystem], and are called
// only through the dispatcher from [FS.NewDispatcher]. The others control the file system's life
// cycle.
type FS struct {
	fuse.RawFileSystem // answers ENOSYS to the requests that FS does not implement
	*fileEnv

	cfg        Config
	shares     AgeShares
	immutable  bool   // the mount shows a revision
	baseID     uint64 // inodes with lower IDs predate the mount's latest restart
	resumed    bool   // another process has served the mount before
	kernel     Kernel
	logLimiter *rate.Limiter
	// skipLimiter limits warnings of hidden names. Only the log reports those, so failures must not
	// use up their share.
	skipLimiter *rate.Limiter
	owner       atomic.Pointer[fuse.Owner] // the user and group that own all files

	files   fileTable
	handles registry[handle]
	dirs    registry[dirHandle]
	retries retryTable
	removed sync.Map // by *inode, the *file that keepingReadable holds for the readers of a removed file

	locks     *lockTable
	lockCalls registry[lockCall]
	nameCheck nameCheck
	refusals  *lockRefusals

	names   *nameLock
	renames *renameLock
}

// New returns a file system for cfg. Call Restore before serving any request.
func New(cfg Config, kernel Kernel) *FS {
	fs := &FS{
		RawFileSystem: fuse.NewDefaultRawFileSystem(),
		cfg:           cfg,
		shares:        SplitMaxAge(cfg.MaxAge),
		kernel:        kernel,
		immutable:     cfg.Client.Revision() != "",
		logLimiter:    rate.NewLimiter(1, 100),
		skipLimiter:   rate.NewLimiter(1, 100),
	}
	fs.owner.Store(&fuse.Owner{Uid: cfg.UID, Gid: cfg.GID})
	if fs.immutable {
		fs.shares = AgeShares{Short: forever, Long: forever}
	}
	fs.fileEnv = &fileEnv{
		tree:   tree{client: cfg.Client, timeout: cfg.Timeout, direct: cfg.Direct},
		inodes: newInodeTable(cfg.Prefix),
		spool:  &spoolArea{dir: cfg.SpoolDir, limit: cfg.SpoolBytes},
		copies: &spoolArea{dir: cfg.SpoolDir, limit: math.MaxInt64},
		// Notify from another goroutine. The notification needs the directory's lock in the kernel,
		// which may be held until the current request is answered.
		invalidate: func(l dentry) { go fs.kernel.EntryNotify(l.parent.id, l.name) },
		dropCache:  func(n *inode, from int64) { fs.kernel.InodeNotify(n.id, from, 0) },
		dropRange:  func(n *inode, off, length int64) { fs.kernel.InodeNotify(n.id, off, length) },
		nextHandle: fs.handles.next,
		logError:   func(op string, n *inode, err error) { fs.status(op, n, err) },
	}
	fs.files = fileTable{env: fs.fileEnv, open: map[*inode]*countedFile{}}
	fs.retries = retryTable{files: &fs.files, pending: map[retryID]*retry{}}
	fs.refusals = newLockRefusals()
	fs.names = newNameLock()
	fs.renames = newRenameLock(fs.inodes)
	var service lockService = localLockService{}
	if sharesLocks(cfg) {
		service = cfg.Client
	}
	fs.locks = newLockTable(fs.tree, service, fs.inodes)
	return fs
}

// Admit implements [fuseconn.FileSystem]. It rejects a request for an unknown inode. It also
// rejects a request that would modify files if the mount is read-only, or if programs still rely on
// file locks that were lost when the mount restarted.
func (fs *FS) Admit(in *fuse.InHeader, changesFiles bool) fuse.Status {
	switch {
	case in.NodeId != 0 && fs.inodes.get(in.NodeId) == nil:
		return fuse.Status(syscall.ESTALE)
	case changesFiles && fs.cfg.ReadOnly:
		// The kernel normally rejects changes to a read-only mount itself. If another program, such
		// as the CSI driver, made the mount system call, the kernel may lack the read-only flag and
		// pass changes on.
		return fuse.EROFS
	case changesFiles && fs.locks.handles.anyLost():
		return fs.status("change a file", fs.inodes.get(in.NodeId), errLockLostInRestart)
	}
	fs.setOwner(&in.Owner)
	return fuse.OK
}

// InodeNumber implements [fuseconn.FileSystem].
func (fs *FS) InodeNumber(id uint64) uint64 {
	if n := fs.inodes.get(id); n != nil {
		return n.number
	}
	return 0
}

// status converts the result of the operation op on n to a FUSE status. A program sees only the
// error number, so status also logs the cause of any error that a local file system would not have
// had.
func (fs *FS) status(op string, n *inode, err error) fuse.Status {
	if err == nil {
		return fuse.OK
	}
	errno := errnoOf(err)
	routine := errno == syscall.ENOENT || errno == syscall.ENOTEMPTY || errno == syscall.ENAMETOOLONG ||
		errors.Is(err, errLookUpAgain)
	if !routine && fs.logLimiter.Allow() {
		fs.cfg.Logger.Warn("failed to "+op, "key", fs.inodes.key(n), "err", fs.locks.explainLoss(err))
	}
	return fuse.Status(errno)
}

// locate returns the dentry (parent and name) for a name in the directory with the given node ID,
// and the key that a regular file of that name has.
func (fs *FS) locate(dirID uint64, name string) (dentry, string) {
	l := dentry{fs.inodes.get(dirID), name}
	return l, fs.inodes.key(l.parent) + name
}

func (fs *FS) Lookup(_ <-chan struct{}, in *fuse.InHeader, name string, out *fuse.EntryOut) fuse.Status {
	fs.names.awaitName(dentry{fs.inodes.get(in.NodeId), name})
	l, key := fs.locate(in.NodeId, name)
	if len(name) > maxName || len(key) > kvd.MaxKeySize {
		return fuse.Status(syscall.ENAMETOOLONG)
	}
	started := fs.inodes.currentSeq()
	n, err := fs.lookupAs(fuseconn.Thread(in.Pid), l, key)
	if err != nil {
		return fs.status("look up a name", l.parent, err)
	}
	if n != nil {
		fs.fillEntry(out, n)
		if fs.inodes.isLookupExpired(started) {
			out.SetEntryTimeout(0)
		}
	} else {
		// A successful reply with a node ID of zero tells the kernel that the name does not exist,
		// and lets it cache that fact.
		out.SetEntryTimeout(fs.absentTimeout(l.parent))
	}
	return fuse.OK
}

// lookupAs is like lookup, but continues caller's retry if there is one.
func (fs *FS) lookupAs(caller fuseconn.Thread, l dentry, key string) (*inode, error) {
	id := retryID{caller, key}
	if !fs.retries.resume(id) {
		return fs.lookup(l, key)
	}
	n, f, err := fs.lookupAndOpen(l, key)
	if f == nil {
		fs.retries.end(id)
		return n, err
	}
	fs.retries.hold(id, f)
	return n, nil
}

// lookup returns the inode at l with one more reference for the kernel, or nil if there is none.
func (fs *FS) lookup(l dentry, key string) (*inode, error) {
	started := fs.inodes.currentSeq()
	found, err := fs.find(key, fs.lookupFor(l))
	if err != nil {
		return nil, err
	}
	return fs.observe(l, found, started), nil
}

// observe is like inodeTable.observe, but an open file that has only grown keeps its inode.
func (fs *FS) observe(l dentry, found *attr, started seqNum) *inode {
	fs.followAt(l, found)
	return fs.inodes.observe(l, found, started)
}

// lookupFor returns the cheaper way to look up l. Each file's creation begins with the lookup of a
// missing name, which takes tree.lookup three requests to the bucket on a direct mount. A
// listing takes one, but costs more than a lookup that finds a file, and some stores read the whole
// directory for it. It is therefore used only for unknown names in small directories that this mount
// is filling.
func (fs *FS) lookupFor(l dentry) func(path string) (attr, error) {
	entries := fs.inodes.copyOf(l.parent).entries
	if entries > 0 && entries < largeDirEntries && fs.inodes.at(l) == nil {
		return fs.tree.lookupByListing
	}
	return fs.tree.lookup
}

// countNewFile updates the estimate of a directory's size on which lookupFor relies.
func (fs *FS) countNewFile(dir *inode) {
	if !fs.cfg.Direct {
		return
	}
	added := 1
	if n := fs.inodes.copyOf(dir); n.entries == 0 && !n.hasMarker {
		items, err := fs.tree.list(fs.inodes.key(dir), "", pageSize)
		added += len(items)
		if err != nil || len(items) == pageSize {
			added = largeDirEntries
		}
	}
	fs.inodes.addEntries(dir, added)
}

// find returns the attributes of the file, directory or symbolic link whose path is key, or nil if
// lookup finds none.
func (fs *FS) find(key string, lookup func(path string) (attr, error)) (*attr, error) {
	found, err := lookup(key)
	if errors.Is(err, kvd.ErrInvalidKey) && fs.logLimiter.Allow() {
		fs.cfg.Logger.Warn("hiding a name that the mount cannot serve", "key", key, "err", err)
	}
	if errors.Is(err, kvd.ErrNotFound) || errors.Is(err, kvd.ErrInvalid) {
		return nil, nil
	}
	return &found, err
}

func (fs *FS) Forget(id, lookups uint64) { fs.inodes.forget(id, lookups) }

func (fs *FS) fillEntry(out *fuse.EntryOut, n *inode) {
	fs.inodes.markCached(n)
	out.NodeId = n.id
	out.SetEntryTimeout(fs.lookupTimeout(n))
	out.SetAttrTimeout(fs.attrTimeout(n))
	fs.fillAttr(&out.Attr, n)
}

// isWritten reports whether clients may be changing a file, or anything in a directory. An open file then grows
// with what other hosts append.
func (fs *FS) isWritten(n *inode) bool {
	return !fs.immutable && (fs.cfg.Client.Writable() || fs.cfg.Client.IsWritten(fs.inodes.key(n)))
}

// cacheTimeout returns how long the kernel may cache what it is told about n.
func (fs *FS) cacheTimeout(n *inode) time.Duration {
	if !fs.cfg.Client.Writable() && fs.isWritten(n) {
		return fs.shares.Short
	}
	return fs.shares.Long
}

// lookupTimeout is like cacheTimeout for a name that was looked up instead of listed. See [AgeShares].
func (fs *FS) lookupTimeout(n *inode) time.Duration {
	if !fs.cfg.Client.Writable() && !fs.inodes.copyOf(n).isDir {
		return fs.shares.Short
	}
	return fs.cacheTimeout(n)
}

// absentTimeout returns how long the kernel may remember that a name does not exist in a directory.
func (fs *FS) absentTimeout(dir *inode) time.Duration {
	if fs.isWritten(dir) {
		return 0
	}
	return fs.shares.Long
}

// attrTimeout returns how much longer the kernel may cache the attributes of an inode. The attributes
// of a directory start out expired, because finding its modification time takes a listing that only
// programs that ask for the time should pay for.
func (fs *FS) attrTimeout(node *inode) time.Duration {
	n := fs.inodes.copyOf(node)
	switch {
	case n.unlinked, !n.isDir && !fs.isWritten(node):
		// The inode's attributes cannot become stale. Either the file was removed, or the mount
		// gives every version that another host writes a new inode.
		return forever
	case !n.isDir:
		// Other hosts may append to the file, but the kernel asks for its size again only after the
		// cached attributes have expired. The attributes must therefore expire, or readers would
		// keep stopping at the old end of the file.
		return fs.cacheTimeout(node)
	}
	return max(fs.cacheTimeout(node)-time.Since(n.modTimeCheckedAt), 0)
}

// refreshAttr renews the attributes of an inode if they have expired.
func (fs *FS) refreshAttr(n *inode) error {
	if fs.isWritten(n) && !fs.inodes.copyOf(n).isDir {
		return fs.follow(n, time.Now().Add(-fs.cacheTimeout(n)/2))
	}
	if fs.attrTimeout(n) > 0 {
		return nil
	}
	started := time.Now()
	unixMS, err := fs.tree.dirTime(fs.inodes.key(n))
	if err == nil {
		fs.inodes.observeDirTime(n, unixMS, started)
	}
	return err
}

func (fs *FS) fillAttr(out *fuse.Attr, node *inode) {
	n := fs.inodes.copyOf(node)
	*out = fuse.Attr{
		Ino:     n.number,
		Size:    uint64(n.size),
		Blocks:  uint64(n.size+511) / 512,
		Blksize: preferredIO,
		Mode:    fs.modeOf(n.attr),
		Owner:   *fs.owner.Load(),
	}
	// Every inode that has not been removed has a link count of one. For a directory, that value
	// tells programs such as find that the number of subdirectories is unknown.
	if !n.unlinked {
		out.Nlink = 1
	}
	t := time.UnixMilli(n.modTime)
	out.SetTimes(&t, &t, &t)
}

// setOwner makes caller the owner of all files if Config.AnyOwner is set. The kernel lets only a
// file's owner set an access control list, which cp -p does. Root is skipped: it needs no
// ownership, and monitoring agents that run as root would keep taking ownership from the job.
func (fs *FS) setOwner(caller *fuse.Owner) {
	if fs.cfg.AnyOwner && !fs.cfg.ReadOnly && caller.Uid != 0 && *caller != *fs.owner.Load() {
		fs.owner.Store(new(*caller))
	}
}

func (fs *FS) modeOf(a attr) uint32 {
	mode := cmp.Or(fs.cfg.FileMode, defaultFileMode)
	switch {
	case a.isDir:
		// Whoever may not read the files may not list their names either.
		readers := mode & 0o044
		return syscall.S_IFDIR | 0o700 | readers | readers>>2
	case a.isSymlink:
		return syscall.S_IFLNK | 0o777
	}
	return syscall.S_IFREG | mode
}

func (fs *FS) GetAttr(_ <-chan struct{}, in *fuse.GetAttrIn, out *fuse.AttrOut) fuse.Status {
	n := fs.inodes.get(in.NodeId)
	err := fs.refreshAttr(n)
	out.SetTimeout(fs.attrTimeout(n))
	fs.fillAttr(&out.Attr, n)
	return fs.status("get attributes", n, err)
}

// SetAttr changes the size and the modification time. It accepts and ignores other attributes.
func (fs *FS) SetAttr(_ <-chan struct{}, in *fuse.SetAttrIn, out *fuse.AttrOut) fuse.Status {
	n := fs.inodes.get(in.NodeId)
	var err error
	if size, ok := in.GetSize(); ok {
		err = fs.truncate(n, in, int64(size))
	} else if t, ok := in.GetMTime(); ok {
		err = fs.setModTime(n, t.UnixMilli())
	}
	out.SetTimeout(fs.attrTimeout(n))
	fs.fillAttr(&out.Attr, n)
	return fs.status("set attributes", n, err)
}

func (fs *FS) truncate(n *inode, in *fuse.SetAttrIn, size int64) error {
	if size > maxFileSize {
		return syscall.EFBIG
	}
	if id, ok := in.GetFh(); ok {
		return fs.handles.get(id).resize(func(int64) int64 { return size })
	}
	unshare := fs.renames.share(n)
	defer unshare()
	f := fs.files.acquire(n)
	defer fs.files.release(f)
	if err := fs.revalidate(f, fuseconn.Thread(in.Pid)); err != nil {
		return err
	}
	return f.truncate(size)
}

func (fs *FS) setModTime(n *inode, unixMS int64) error {
	if fs.inodes.copyOf(n).isDir {
		fs.inodes.setModTime(n, unixMS)
		return nil
	}
	unshare := fs.renames.share(n)
	defer unshare()
	f := fs.files.acquire(n)
	defer fs.files.release(f)
	return f.setModTime(unixMS)
}

// StatFs reports a large and empty volume. A namespace has no fixed capacity, and some programs
// refuse to write unless they see free space.
func (fs *FS) StatFs(_ <-chan struct{}, _ *fuse.InHeader, out *fuse.StatfsOut) fuse.Status {
	const blockSize, blocks, files = 4096, 1 << 38, 1 << 40
	*out = fuse.StatfsOut{
		Bsize:   blockSize,
		Frsize:  blockSize,
		Blocks:  blocks,
		Bfree:   blocks,
		Bavail:  blocks,
		Files:   files,
		Ffree:   files,
		NameLen: maxName,
	}
	return fuse.OK
}

// Mknod and Link fail with EPERM, which is Linux's error for a kind of file or link that a file
// system does not support.

func (fs *FS) Mknod(<-chan struct{}, *fuse.MknodIn, string, *fuse.EntryOut) fuse.Status {
	return fuse.EPERM
}

func (fs *FS) Link(<-chan struct{}, *fuse.LinkIn, string, *fuse.EntryOut) fuse.Status {
	return fuse.EPERM
}
