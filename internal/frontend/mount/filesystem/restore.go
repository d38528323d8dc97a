package filesystem

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/frontend/mount/fuseconn"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Restoring inodes and handles
//
// When the serving process is replaced, the kernel keeps using the node IDs and file handles that
// the previous process gave it. The overview in package mount's supervisor.go describes the restart
// as a whole. This file is the part that makes those IDs and handles work in the new process.
//
// Inodes are restored eagerly. The inodeTable copies each inode to a record in the state file
// before the kernel learns of a change, and FS.Restore rebuilds the table from the records. A
// record also says whether the file had uncommitted changes. Those changes died with the process,
// so such an inode loses its tag and its name.
//
// Handles are not saved at all. Each request carries a node ID besides the handle, and
// restoredHandles treats an unknown handle according to the request:
//
//   - A read needs only the inode. It opens the key again, and fails with ESTALE if the key no
//     longer has the inode's version.
//   - A listing gets a new dirHandle. The offset from the kernel includes a hash of the last name
//     that was listed, so the listing continues after that name.
//   - An append, or a write to standard output or error, creates a new handle under the old ID,
//     unless the file has lost changes. Such writes are kept however the opener ends, so it does no
//     harm that the opener is unknown and any close commits them.
//   - Any other write or truncation fails with ESTALE, and makes the close fail too. The new
//     process does not know the handle's opener, so it could not tell which close should commit the
//     file, or whether the opener has been killed.
//   - An fsync succeeds unless the file has lost changes, and so does a close. The close of a
//     read-only handle does not depend on them.
//
// Other hosts may append to a log while the mount restarts, and the cluster then no longer has the
// inode's version to compare the new one with. A planned restart therefore saves a hash of each
// open log and of each small open file. The next process accepts a longer version whose leading
// bytes match the hash.
//
// For example, tail -f has read the 100 bytes of a log when the mount restarts, and another host
// then appends 10 more. After a planned restart, the hash of the first 100 bytes matches, and tail
// goes on to read the new ones. After a crash there is no hash, so tail gets ESTALE instead of
// waiting forever at offset 100.
//
// The invariants are:
//
//   - A restored inode never shows bytes of an unrelated version, because the kernel may still have
//     pages of the old one. A larger size alone would not prove that a file was only appended to.
//   - If changes to a file were lost, a writer's close fails. The program would otherwise believe
//     that the file was saved.
//
// Saving handles and write buffers would let writers survive a crash, but every write would have to
// go to shared memory as well, and a stream to the cluster ends with its client. A planned restart
// waits for writers to finish instead.

// errRestarted is the error for using a handle that was opened for writing before the serving
// process restarted.
var errRestarted = fmt.Errorf("%w: the mount restarted while the file was open; open it again", syscall.ESTALE)

// State is the part of the mount's state file that an [FS] passes on to the next serving process.
type State struct {
	// File holds the inode records from RecordsOffset to its end. That range must have at least
	// MinRecordBytes, and the FS extends it as needed.
	File          *os.File
	RecordsOffset int64
	// LockedHandles is shared memory of MaxLockedHandles elements that lists the handles with locks.
	LockedHandles []uint64
	// BaseID is greater than all node and handle IDs of earlier serving processes.
	BaseID uint64
	// RootNumber is the inode number of the root directory, from which all others are derived.
	RootNumber uint64
	// Resumed means that another process has served the mount before.
	Resumed bool
}

// Restore loads the inodes that earlier serving processes saved in state, whose IDs the kernel is
// still using. From then on, fs saves its own inodes there for the next process. For a new mount,
// state holds no inodes.
func (fs *FS) Restore(state State) error {
	records, err := openRecords(state.File, state.RecordsOffset)
	if err != nil {
		return err
	}
	fs.handles.last = state.BaseID
	fs.dirs.last = state.BaseID
	fs.baseID = state.BaseID
	fs.resumed = state.Resumed
	fs.inodes.get(rootID).number = state.RootNumber
	fs.locks.handles = newLockedHandleTable(state.LockedHandles)
	if fs.locks.handles.anyLost() {
		fs.cfg.Logger.Warn("lost the locks that programs held; changes fail until they release them")
	}
	for _, n := range fs.inodes.restore(records, state.BaseID) {
		fs.cfg.Logger.Warn("lost the changes to a file that was being written", "key", fs.inodes.key(n))
		fs.invalidate(n.dentry)
	}
	return nil
}

// restoredHandles wraps an FS to accept the file handles that earlier serving processes gave to the
// kernel. Reading through such a handle works, because it needs only the inode. Writing fails with
// ESTALE, except that a handle for appending or for standard output is opened again if its file
// lost no changes.
type restoredHandles struct{ *FS }

func (fs restoredHandles) ReadDirPlus(cancel <-chan struct{}, in *fuse.ReadIn, out *fuse.DirEntryList) fuse.Status {
	fs.dirs.addMissing(in.Fh, func() *dirHandle { return &dirHandle{node: fs.inodes.get(in.NodeId)} })
	return fs.FS.ReadDirPlus(cancel, in, out)
}

func (fs restoredHandles) Write(cancel <-chan struct{}, in *fuse.WriteIn, data []byte) (uint32, fuse.Status) {
	n := fs.inodes.get(in.NodeId)
	if fs.handles.get(in.Fh) == nil && !fs.lostChanges(n) {
		fs.reopen(n, in)
	}
	if fs.handles.get(in.Fh) == nil {
		return 0, fs.failChange("write", n)
	}
	return fs.FS.Write(cancel, in, data)
}

// reopen creates the handle for a write, if that write does not depend on the fate of the opener.
func (fs restoredHandles) reopen(n *inode, in *fuse.WriteIn) {
	f := fs.files.acquire(n)
	isOutput, _ := fuseconn.Thread(in.Pid).HasOutput(f.identity()) // after an error, only appends are accepted
	if in.Flags&syscall.O_APPEND == 0 && !isOutput {
		fs.files.release(f)
		return
	}
	h := newHandle(f, in.Flags, fuseconn.UnknownThread)
	h.restored = true
	if h.log {
		// resume reopens the file's contents after a restart of the mount. Its error is ignored,
		// because the write that the caller is about to make tries to open them again and reports
		// any failure to the program.
		_ = h.file.resume()
	}
	if !fs.handles.addMissing(in.Fh, func() *handle { return h }) {
		fs.release(h)
	}
}

func (fs restoredHandles) Fallocate(cancel <-chan struct{}, in *fuse.FallocateIn) fuse.Status {
	if fs.handles.get(in.Fh) == nil {
		return fs.failChange("allocate", fs.inodes.get(in.NodeId))
	}
	return fs.FS.Fallocate(cancel, in)
}

func (fs restoredHandles) SetAttr(cancel <-chan struct{}, in *fuse.SetAttrIn, out *fuse.AttrOut) fuse.Status {
	_, resizes := in.GetSize()
	if id, ok := in.GetFh(); ok && resizes && fs.handles.get(id) == nil {
		return fs.failChange("truncate", fs.inodes.get(in.NodeId))
	}
	return fs.FS.SetAttr(cancel, in, out)
}

func (fs restoredHandles) Flush(cancel <-chan struct{}, in *fuse.FlushIn) fuse.Status {
	if !fs.cfg.ReadOnly && fs.handles.get(in.Fh) == nil {
		n := fs.inodes.get(in.NodeId)
		unlocked := fs.status("unlock", n, fs.unlockAtClose(n, in))
		if in.Fh&readOnlyHandle != 0 {
			return unlocked
		}
		return cmp.Or(unlocked, fs.checkCommitted("close", n))
	}
	return fs.FS.Flush(cancel, in)
}

func (fs restoredHandles) Fsync(cancel <-chan struct{}, in *fuse.FsyncIn) fuse.Status {
	if n := fs.inodes.get(in.NodeId); fs.handles.get(in.Fh) == nil && fs.lostChanges(n) {
		return fs.status("sync", n, errRestarted)
	}
	return fs.FS.Fsync(cancel, in)
}

func (fs restoredHandles) Rename(cancel <-chan struct{}, in *fuse.RenameIn, oldName, newName string) fuse.Status {
	if fs.inodes.get(in.Newdir) == nil {
		return fuse.Status(syscall.ESTALE)
	}
	return fs.FS.Rename(cancel, in, oldName, newName)
}

// lostChanges reports whether uncommitted changes to n were discarded or were lost in a restart.
func (fs restoredHandles) lostChanges(n *inode) bool {
	current := fs.inodes.copyOf(n)
	return current.tag == 0 && !fs.inodes.isDirty(n)
}

// checkCommitted returns the status of the operation op on a handle that was opened before the
// mount restarted. The status is ESTALE if uncommitted writes to n were lost, and otherwise OK.
func (fs restoredHandles) checkCommitted(op string, n *inode) fuse.Status {
	if fs.lostChanges(n) {
		return fs.status(op, n, errRestarted)
	}
	return fuse.OK
}

// failChange rejects a write, truncation or allocation through a handle that was opened before the
// mount restarted. It also discards the file's uncommitted writes and records the error, so that
// the program's close fails too.
func (fs restoredHandles) failChange(op string, n *inode) fuse.Status {
	f := fs.files.acquire(n)
	defer fs.files.release(f)
	return fs.status(op, n, f.fail(errRestarted))
}

// resume reopens a file that programs opened through an earlier serving process, and updates the
// inode with what other hosts have appended since.
func (f *file) resume() error {
	f.mu.Lock()
	err := f.loadLocked()
	f.mu.Unlock()
	if err != nil {
		return err
	}
	return f.follow(time.Now())
}

// saveDigest stores a hash of the file's committed contents in the inode. With it, the next serving
// process can recognize a later version that starts with the same bytes.
func (f *file) saveDigest() {
	f.mu.RLock()
	defer f.mu.RUnlock()
	n := f.inodes.copyOf(f.node)
	if f.base == nil || f.dirtyLocked() || n.unlinked || n.hasDigest() || tagOf(f.base.Info().ETag) != n.tag {
		return
	}
	if sum, err := f.tree.sum(f.base, n.size); err == nil {
		f.inodes.setDigest(f.node, digest{tag: n.tag, sum: sum})
	}
}

// checkVersion returns errReplaced unless r reads the version that n represents, or a longer one
// whose first n.size bytes match the hash saved in n.digest.
func (t tree) checkVersion(r *core.Reader, n inode) error {
	if tagOf(r.Info().ETag) == n.tag {
		return nil
	}
	if !n.hasDigest() || r.Size() <= n.size {
		return errReplaced
	}
	sum, err := t.sum(r, n.size)
	if err == nil && sum != n.digest.sum {
		return errReplaced
	}
	return err
}

// sum hashes the first size bytes of r.
func (t tree) sum(r *core.Reader, size int64) (uint64, error) {
	hash := xxh3.New()
	buf := make([]byte, min(size, fuseconn.MaxRequest))
	for off := int64(0); off < size; off += fuseconn.MaxRequest {
		part := clip(buf, off, size)
		if err := t.read(r, part, off); err != nil {
			return 0, err
		}
		_, _ = hash.Write(part) // Writing to a hash cannot fail.
	}
	return hash.Sum64(), nil
}

// resumeFollowing extends an inode from before a restart of the mount by what other hosts have
// appended, because a program may still have the file open. If the file is longer now but cannot be
// shown to start with the inode's contents, the inode cannot grow. resumeFollowing then returns
// errReplaced, because a reader such as tail -f would otherwise wait forever at the old end of the
// file.
func (fs *FS) resumeFollowing(node *inode) error {
	n := fs.inodes.copyOf(node)
	if n.unlinked || n.isSymlink {
		return nil
	}
	r, err := fs.tree.open(fs.inodes.key(node))
	if errors.Is(err, kvd.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	size := r.Size()
	f := fs.files.acquire(node)
	if f.useIfCurrent(r, fs.inodes.currentSeq()) {
		fs.files.releaseLater(f)
		return nil
	}
	_ = r.Close()
	if size <= n.size {
		fs.files.release(f)
		return nil
	}
	if err := f.resume(); err != nil {
		fs.files.release(f)
		return err
	}
	fs.files.releaseLater(f)
	return nil
}
