package mount

import (
	"log/slog"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"
)

// A dispatcher is the handler that passes requests to a fileSystem.
type dispatcher struct {
	fs       *fileSystem
	protocol *fuse.ProtocolServer
}

// newDispatcher returns a dispatcher. init is the kernel's INIT request if an earlier process has
// received it, and otherwise zeros.
func newDispatcher(fs *fileSystem, init []byte) *dispatcher {
	d := &dispatcher{fs: fs, protocol: fuse.NewProtocolServer(restoredHandles{fs}, protocolOptions(fs.cfg))}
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
	if d.fs.locks.handles.anyLost() && changesFiles(request) {
		status := d.fs.status("change a file", d.fs.inodes.get(in.NodeId), errLockLostInRestart)
		return copy(buf, errorReply(in.Unique, syscall.Errno(status)))
	}
	if hasCaller(in.Opcode) {
		d.fs.setOwner(&in.Owner)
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
		d.abortOpen(view[fuse.OpenOut](body).Fh)
	case opCreate:
		d.abortOpen(view[fuse.CreateOut](body).Fh)
	}
}

// disconnected is the handler of a mount that has stopped. It answers as the kernel will once the
// processes are gone.
type disconnected struct{}

func (disconnected) handle(request, buf []byte) int {
	return copy(buf, errorReply(view[fuse.InHeader](request).Unique, syscall.ENOTCONN))
}

func (disconnected) undo(uint32, []byte) {}
