package filesystem

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/frontend/mount/fuseconn"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

const (
	// maxFileSize is the size in bytes of the largest file that can be written.
	maxFileSize = 1 << 43
	// lockFileSuffix ends the conventional name of a file whose existence is a lock.
	lockFileSuffix = ".lock"
)

// errLookUpAgain is returned as ESTALE, on which the kernel looks the name up again and repeats the
// request once.
var errLookUpAgain = fmt.Errorf("%w: the name refers to another file now", syscall.ESTALE)

func (fs *FS) Open(_ <-chan struct{}, in *fuse.OpenIn, out *fuse.OpenOut) fuse.Status {
	if fs.immutable {
		// The files of a revision never change. After ENOSYS, the kernel opens all files without
		// asking the mount, and sends reads without a handle.
		return fuse.ENOSYS
	}
	if wantsWrite(in.Flags) {
		n := fs.inodes.get(in.NodeId)
		unshare := fs.renames.share(n)
		defer unshare()
		if err := fs.tree.client.CheckBoundary([]byte(fs.inodes.key(n))); err != nil {
			return fs.status("open", n, err)
		}
	}
	caller := fuseconn.Thread(in.Pid)
	f := fs.files.acquire(fs.inodes.get(in.NodeId))
	if err := fs.revalidate(f, caller); err != nil {
		fs.files.release(f)
		return fs.status("open", f.node, err)
	}
	h := newHandle(f, in.Flags, caller)
	// An empty file has no contents to lose, and programs open their lock files with O_TRUNC.
	hasContents := fs.inodes.copyOf(f.node).size > 0
	if hasContents && canOverwrite(in.Flags) && !caller.Inspectable() {
		fs.release(h)
		return fs.status("open", f.node, errUnknownOpener)
	}
	if !hasContents {
		if err := fs.refusals.checkOpen(lockAttempt{caller, fs.inodes.key(f.node)}, in.Flags); err != nil {
			fs.release(h)
			return fs.status("open", f.node, err)
		}
	}
	if in.Flags&syscall.O_TRUNC != 0 {
		if err := f.resize(func(int64) int64 { return 0 }); err != nil {
			fs.release(h)
			return fs.status("truncate", f.node, err)
		}
	}
	fs.fillOpen(out, h)
	return fuse.OK
}

// revalidate checks that f is still the current version of its file. If other hosts have
// only appended to the file, revalidate extends f. If the file was replaced or removed, revalidate
// returns errLookUpAgain, which starts a retry.
func (fs *FS) revalidate(f *file, caller fuseconn.Thread) error {
	id := retryID{caller, fs.inodes.key(f.node)}
	held := fs.retries.end(id)
	if held == f && f.failure() == nil {
		return nil
	}
	started := fs.inodes.currentSeq()
	r, err := fs.tree.open(id.key)
	if err != nil && !errors.Is(err, kvd.ErrNotFound) {
		return err
	}
	if fs.makeCurrent(f, r, started) {
		return nil
	}
	fs.retries.begin(id)
	return errLookUpAgain
}

// makeCurrent extends f by what other hosts have appended, and reports whether an open can be served
// from it. r and opened are as for file.useIfCurrent, but makeCurrent always takes ownership of r.
func (fs *FS) makeCurrent(f *file, r *core.Reader, opened seqNum) bool {
	if r != nil && tagOf(r.Info().ETag) != fs.inodes.copyOf(f.node).tag {
		// Another host has changed the file. If this mount has buffered appends, commit them now.
		// The commit also brings the other host's appends into the inode, so that this open sees
		// them.
		fs.logError("commit a log", f.node, f.commitAppends())
	}
	if f.useIfCurrent(r, opened) {
		return true
	}
	if r != nil && fs.isWritten(f.node) && f.grow(r) {
		return true
	}
	closeReader(r)
	return false
}

func (fs *FS) fillOpen(out *fuse.OpenOut, h *handle) {
	out.Fh = fs.handles.addWithFlags(h, h.idFlags())
	if h.readable && !fs.cfg.ReadOnly {
		fs.inodes.addReaders(h.file.node, 1)
	}
	// Keep the page cache across opens. The mount invalidates it explicitly when an inode changes.
	out.OpenFlags = fuse.FOPEN_KEEP_CACHE
	if h.directIO {
		out.OpenFlags |= fuse.FOPEN_DIRECT_IO
	}
	// Closing any descriptor of a file releases the process's fcntl locks, even one that only reads.
	if !keepsLocks(fs.cfg) {
		out.OpenFlags |= fuse.FOPEN_NOFLUSH
	}
}

func (fs *FS) Create(_ <-chan struct{}, in *fuse.CreateIn, name string, out *fuse.CreateOut) fuse.Status {
	unshare := fs.renames.share(fs.inodes.get(in.NodeId))
	defer unshare()
	l, key := fs.locate(in.NodeId, name)
	if len(name) > maxName {
		return fuse.Status(syscall.ENAMETOOLONG)
	}
	if strings.HasSuffix(name, symlinkSuffix) {
		return fs.status("create a file", l.parent, errSymlinkName)
	}
	// Reject an invalid key now instead of at the commit in close. Programs check the result of
	// open far more often than that of close.
	if err := fs.tree.client.CheckKey([]byte(key)); err != nil {
		return fs.status("create a file", l.parent, err)
	}
	f, err := fs.createFile(l, key, in.Flags)
	if errors.Is(err, kvd.ErrConflict) {
		return fuse.Status(syscall.EEXIST) // Programs poll for lock files, so this is not logged.
	}
	if err != nil {
		return fs.status("create a file", l.parent, err)
	}
	h := newHandle(f, in.Flags|syscall.O_CREAT, fuseconn.Thread(in.Pid))
	fs.fillEntry(&out.EntryOut, f.node)
	fs.fillOpen(&out.OpenOut, h)
	return fuse.OK
}

// createFile returns a new file, which the caller must release. With O_EXCL, it returns kvd.ErrConflict if it finds
// that another host has created the file or is doing so.
//
// A cluster reserves the name until the commit. A bucket has no reservations, and imitating one would triple the
// requests of cp and tar, which create all files with O_EXCL. Their conflicts are found in time by the commit. But a
// program takes the creation of a lock file for having the lock, so such a file is committed at once.
func (fs *FS) createFile(l dentry, key string, flags uint32) (*file, error) {
	var reservation *core.Reservation
	switch {
	case flags&syscall.O_EXCL == 0:
	case !fs.cfg.Direct:
		var err error
		if reservation, err = fs.tree.reserve(key); err != nil {
			return nil, err
		}
	case sharesLocks(fs.cfg) && strings.HasSuffix(l.name, lockFileSuffix):
		written, err := fs.tree.writeNew(key, "")
		if err != nil {
			return nil, err
		}
		fs.removeMarker(l.parent)
		return fs.files.acquire(fs.inodes.createStored(l, written)), nil
	}
	fs.countNewFile(l.parent)
	f := fs.files.acquire(fs.inodes.create(l, false))
	f.create(flags, reservation)
	return f, nil
}

func (fs *FS) Read(_ <-chan struct{}, in *fuse.ReadIn, buf []byte) (fuse.ReadResult, fuse.Status) {
	n := fs.inodes.get(in.NodeId)
	// READ_LOCKOWNER identifies a read with direct I/O. The kernel does not refresh the file's size
	// before such a read, so check here whether other hosts have appended.
	directIO := in.ReadFlags&fuse.READ_LOCKOWNER != 0
	if directIO && fs.isWritten(n) {
		if err := fs.refreshAttr(n); err != nil {
			return nil, fs.status("read", n, err)
		}
	}
	f := fs.files.acquire(n)
	result, err := f.read(buf[:in.Size], int64(in.Offset))
	if fs.cfg.Direct && errors.Is(err, kvd.ErrInvalid) && f.isOpener(fuseconn.Thread(in.Pid)) {
		// The file's writer cannot read back bytes that have been sent. ffmpeg takes that error for the
		// end of the file, and would commit a video of which it has moved only the start. The failed
		// read of any other process must not cost the writer its file.
		err = cmp.Or(f.discard(err), err)
	}
	// The read itself may have switched the inode to another version, so look at the inode afterwards.
	// A read into the page cache counts as stale, because a stale handle could get the page.
	current := fs.inodes.copyOf(n)
	if err == nil && current.hasStaleHandles() && (in.Fh&^readOnlyHandle < current.firstHandle || !directIO) {
		result.Done()
		err = errReplaced
	}
	switch {
	case fs.immutable && int64(result.Size()) < current.size:
		// This read returned only part of the file, so more reads are likely to follow. Keep the
		// file's Reader open, so that those reads can use the data that it has fetched ahead.
		fs.files.releaseLater(f)
	case err == nil && current.hasDigest():
		// A program opened the file before the mount restarted, so this process may have no handle
		// that keeps the file's Reader open between reads. If the file has grown since the restart,
		// opening a Reader requires hashing the old contents to verify that they are unchanged.
		// Keep the Reader open for a while, so that not every read pays that cost.
		fs.files.releaseLater(f)
	default:
		fs.files.release(f)
	}
	if err != nil {
		return nil, fs.status("read", n, err)
	}
	return result, fuse.OK
}

// A readResult implements fuse.ReadResult for data that is valid until release is called.
type readResult struct {
	data    []byte
	release func()
}

func (r readResult) Bytes([]byte) ([]byte, fuse.Status) { return r.data, fuse.OK }
func (r readResult) Size() int                          { return len(r.data) }
func (r readResult) Done()                              { r.release() }

func (fs *FS) Write(_ <-chan struct{}, in *fuse.WriteIn, data []byte) (uint32, fuse.Status) {
	if in.Offset+uint64(len(data)) > maxFileSize {
		return 0, fuse.Status(syscall.EFBIG)
	}
	h := fs.handles.get(in.Fh)
	if err := h.write(in, data); err != nil {
		return 0, fs.status("write", h.file.node, err)
	}
	// The write itself may have switched the inode to another version, so look at the inode afterwards.
	if !h.appending && in.Fh < fs.inodes.copyOf(h.file.node).firstHandle {
		return 0, fs.status("write", h.file.node, h.file.fail(errWriteConflict))
	}
	if h.mustSync(in) {
		if err := h.file.sync(); err != nil {
			return 0, fs.status("sync", h.file.node, err)
		}
	}
	return uint32(len(data)), fuse.OK
}

// mustSync reports whether a write must be committed before it is answered. After a synchronous write
// through the page cache, the kernel sends FSYNC. With direct I/O it may send only the flag O_DSYNC,
// which is a part of O_SYNC too.
func (h *handle) mustSync(in *fuse.WriteIn) bool {
	bypassesCache := h.directIO || in.Flags&syscall.O_DIRECT != 0
	return bypassesCache && in.Flags&syscall.O_DSYNC != 0
}

func (h *handle) write(in *fuse.WriteIn, data []byte) error {
	h.beginChange()
	f := h.file
	off := int64(in.Offset)
	switch {
	case in.WriteFlags&fuse.WRITE_CACHE != 0:
		return f.writePages(data, off, h.appending)
	case !h.directIO:
		return f.write(data, off, h.appending)
	case h.log && in.Flags&syscall.O_APPEND != 0: // fcntl can clear O_APPEND after the open
		oldSize, err := f.append(data)
		f.dropCache(f.node, oldSize)
		return err
	}
	return f.writeDirect(data, off)
}

// Fallocate extends a file. It reserves no space.
func (fs *FS) Fallocate(_ <-chan struct{}, in *fuse.FallocateIn) fuse.Status {
	end := int64(in.Offset + in.Length)
	switch {
	case in.Mode == unix.FALLOC_FL_KEEP_SIZE:
		return fuse.OK
	case in.Mode != 0:
		return fuse.ENOTSUP
	case end > maxFileSize:
		return fuse.Status(syscall.EFBIG)
	}
	h := fs.handles.get(in.Fh)
	err := h.resize(func(size int64) int64 { return max(size, end) })
	return fs.status("allocate", h.file.node, err)
}

func (h *handle) resize(newSize func(current int64) int64) error {
	h.beginChange()
	return h.file.resize(newSize)
}

func (fs *FS) Flush(_ <-chan struct{}, in *fuse.FlushIn) fuse.Status {
	if fs.cfg.ReadOnly {
		// A read-only mount has nothing to commit. After ENOSYS, the kernel stops sending FLUSH
		// requests.
		return fuse.ENOSYS
	}
	h := fs.handles.get(in.Fh)
	err := h.flush(fuseconn.Thread(in.Pid))
	return fs.status("close", h.file.node, cmp.Or(err, fs.unlockAtClose(h.file.node, in)))
}

func (fs *FS) Fsync(_ <-chan struct{}, in *fuse.FsyncIn) fuse.Status {
	f := fs.files.acquire(fs.inodes.get(in.NodeId))
	defer fs.files.release(f)
	return fs.status("sync", f.node, f.sync())
}

func (fs *FS) Release(_ <-chan struct{}, in *fuse.ReleaseIn) {
	n := fs.inodes.get(in.NodeId)
	if n != nil && canRead(in.Flags) { // a release is not admitted, so its inode may be unknown
		fs.removeReader(n)
	}
	if h := fs.handles.remove(in.Fh); h != nil {
		fs.release(h)
	}
	if !fs.locks.handles.isLost(in.Fh, true) {
		fs.logError("unlock", n, fs.unlockAtRelease(n, in.Fh))
	}
}

// removeReader records the release of a handle that could read n.
func (fs *FS) removeReader(n *inode) {
	if !fs.cfg.ReadOnly {
		fs.inodes.addReaders(n, -1)
		fs.releaseRemoved(n)
	}
}

func (fs *FS) release(h *handle) {
	// No program waits for the release of a handle, so status is called only to log any error.
	fs.status("close", h.file.node, h.release())
	fs.files.release(h.file)
}

// AbortOpen releases the handle of an open whose reply the kernel has rejected, as when the caller
// was killed. If the open created or truncated the file, AbortOpen discards that change, because
// releasing the handle would otherwise commit an empty file.
func (fs *FS) AbortOpen(id uint64) {
	h := fs.handles.remove(id)
	if h.readable {
		fs.removeReader(h.file.node)
	}
	if h.changed.Load() {
		// The error is ignored, because no program is waiting for a result.
		_ = h.file.discard(errKilled)
	}
	fs.release(h)
}
