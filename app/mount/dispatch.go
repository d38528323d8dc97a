package mount

import (
	"cmp"
	"fmt"
	"log/slog"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"
)

// errRestarted is the fate of a file that was open for writing in an earlier serving process.
var errRestarted = fmt.Errorf("%w: the mount restarted while the file was open; open it again", syscall.ESTALE)

// A dispatcher is the handler that passes requests to a fileSystem.
type dispatcher struct {
	fs       *fileSystem
	protocol *fuse.ProtocolServer
}

// newDispatcher returns a dispatcher. init is the kernel's INIT request if an earlier process has
// received it, and otherwise zeros.
func newDispatcher(fs *fileSystem, init []byte) *dispatcher {
	d := &dispatcher{fs: fs, protocol: fuse.NewProtocolServer(heir{fs}, protocolOptions(fs.cfg))}
	if length := view[fuse.InHeader](init).Length; length > 0 {
		d.handle(init[:length], make([]byte, 4096))
	}
	return d
}

// protocolOptions returns what is negotiated with the kernel. After a change, raise stateFormat.
func protocolOptions(cfg Config) *fuse.MountOptions {
	return &fuse.MountOptions{
		Name:          subtype,
		MaxWrite:      maxRequest,
		MaxBackground: 64,
		DisableXAttrs: true,
		// The contents of an inode change only through this kernel, which need not check for that.
		ExplicitDataCacheControl: true,
		EnableSymlinkCaching:     cfg.Client.Revision() != "",
		EnableLocks:              keepsLocks(cfg),
		// Truncation is part of the open, so that it is not committed by itself. Logs use direct
		// I/O.
		ExtraCapabilities: fuse.CAP_ATOMIC_O_TRUNC | fuse.CAP_DIRECT_IO_ALLOW_MMAP,
		Logger:            slog.NewLogLogger(cfg.Logger.Handler(), slog.LevelWarn),
	}
}

func (d *dispatcher) handle(request, buf []byte) int {
	in := view[fuse.InHeader](request)
	if hasCaller(in.Opcode) && in.NodeId != 0 && d.fs.inodes.get(in.NodeId) == nil {
		return copy(buf, errorReply(in.Unique, syscall.ESTALE))
	}
	// The kernel does not know that a mount is read-only if another program has made it.
	if d.fs.cfg.ReadOnly && changesFiles(request) {
		return copy(buf, errorReply(in.Unique, syscall.EROFS))
	}
	if d.fs.locks.holders.anyOrphaned() && changesFiles(request) {
		status := d.fs.status("change a file", d.fs.inodes.get(in.NodeId), errLockOrphaned)
		return copy(buf, errorReply(in.Unique, syscall.Errno(status)))
	}
	if hasCaller(in.Opcode) {
		d.fs.adopt(&in.Owner)
	}
	n, status := d.protocol.HandleRequest([][]byte{request}, [][]byte{buf})
	if !status.Ok() {
		return copy(buf, errorReply(in.Unique, syscall.Errno(status)))
	}
	return n
}

// undo closes what was opened. It lets references to inodes leak, which costs only their memory.
func (d *dispatcher) undo(opcode uint32, reply []byte) {
	if view[fuse.OutHeader](reply).Status != 0 {
		return
	}
	body := reply[outHeaderSize:]
	switch opcode {
	case opOpenDir:
		d.fs.dirs.remove(view[fuse.OpenOut](body).Fh)
	case opOpen:
		d.abandon(view[fuse.OpenOut](body).Fh)
	case opCreate:
		d.abandon(view[fuse.CreateOut](body).Fh)
	}
}

// abandon closes a handle that no program has seen, without committing an empty file.
func (d *dispatcher) abandon(id uint64) {
	h := d.fs.handles.remove(id)
	if h.modified {
		_ = h.file.discard(errKilled) // there is nobody to tell
	}
	d.fs.release(h)
}

// disconnected is the handler of a mount that has stopped. It answers as the kernel will once the
// processes are gone.
type disconnected struct{}

func (disconnected) handle(request, buf []byte) int {
	return copy(buf, errorReply(view[fuse.InHeader](request).Unique, syscall.ENOTCONN))
}

func (disconnected) undo(uint32, []byte) {}

// An heir is a fileSystem that also accepts the handles of earlier serving processes. Reading needs
// only the inode. Writing fails, except that a log of which nothing was lost is opened again.
type heir struct{ *fileSystem }

func (fs heir) ReadDirPlus(cancel <-chan struct{}, in *fuse.ReadIn, out *fuse.DirEntryList) fuse.Status {
	fs.dirs.addMissing(in.Fh, func() *dirHandle { return &dirHandle{node: fs.inodes.get(in.NodeId)} })
	return fs.fileSystem.ReadDirPlus(cancel, in, out)
}

func (fs heir) Write(cancel <-chan struct{}, in *fuse.WriteIn, data []byte) (uint32, fuse.Status) {
	n := fs.inodes.get(in.NodeId)
	if fs.handles.get(in.Fh) == nil && in.Flags&syscall.O_APPEND != 0 && !fs.isLost(n) {
		fs.reopen(n, in)
	}
	if fs.handles.get(in.Fh) == nil {
		return 0, fs.refuse("write", n)
	}
	return fs.fileSystem.Write(cancel, in, data)
}

func (fs heir) reopen(n *inode, in *fuse.WriteIn) {
	h := newHandle(fs.files.acquire(n), in.Flags, thread(in.Pid))
	if h.log {
		_ = h.file.resume() // append returns the error
	}
	if !fs.handles.addMissing(in.Fh, func() *handle { return h }) {
		fs.release(h)
	}
}

func (fs heir) Fallocate(cancel <-chan struct{}, in *fuse.FallocateIn) fuse.Status {
	if fs.handles.get(in.Fh) == nil {
		return fs.refuse("allocate", fs.inodes.get(in.NodeId))
	}
	return fs.fileSystem.Fallocate(cancel, in)
}

func (fs heir) SetAttr(cancel <-chan struct{}, in *fuse.SetAttrIn, out *fuse.AttrOut) fuse.Status {
	_, resizes := in.GetSize()
	if id, ok := in.GetFh(); ok && resizes && fs.handles.get(id) == nil {
		return fs.refuse("truncate", fs.inodes.get(in.NodeId))
	}
	return fs.fileSystem.SetAttr(cancel, in, out)
}

func (fs heir) Flush(cancel <-chan struct{}, in *fuse.FlushIn) fuse.Status {
	if !fs.cfg.ReadOnly && fs.handles.get(in.Fh) == nil {
		n := fs.inodes.get(in.NodeId)
		return cmp.Or(fs.status("unlock", n, fs.unlockAtClose(n, in)), fs.confirm("close", n))
	}
	return fs.fileSystem.Flush(cancel, in)
}

func (fs heir) Fsync(cancel <-chan struct{}, in *fuse.FsyncIn) fuse.Status {
	if n := fs.inodes.get(in.NodeId); fs.handles.get(in.Fh) == nil && fs.isLost(n) {
		return fs.status("sync", n, errRestarted)
	}
	return fs.fileSystem.Fsync(cancel, in)
}

func (fs heir) Rename(cancel <-chan struct{}, in *fuse.RenameIn, oldName, newName string) fuse.Status {
	if fs.inodes.get(in.Newdir) == nil {
		return fuse.Status(syscall.ESTALE)
	}
	return fs.fileSystem.Rename(cancel, in, oldName, newName)
}

// isLost reports whether changes to a file were dropped.
func (fs heir) isLost(n *inode) bool {
	current := fs.inodes.snapshot(n)
	return current.tag == 0 && !fs.inodes.isDirty(n)
}

// confirm reports whether the cluster has all that was written through an earlier process's handle.
func (fs heir) confirm(op string, n *inode) fuse.Status {
	if fs.isLost(n) {
		return fs.status(op, n, errRestarted)
	}
	return fuse.OK
}

// refuse fails a change through an earlier process's handle, and with it the handle's close.
func (fs heir) refuse(op string, n *inode) fuse.Status {
	f := fs.files.acquire(n)
	defer fs.files.release(f)
	f.mu.Lock()
	defer f.mu.Unlock()
	return fs.status(op, n, f.discardLocked(errRestarted))
}
