package fuseconn

import (
	"log/slog"
	"runtime/debug"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/kvd-io/kvd/internal/base/machine"
)

// Subtype is the name under which the mount table lists the file system, as in fuse.kvd.
const Subtype = "kvd"

// A FileSystem answers the requests that a [Dispatcher] has decoded. Its methods are called
// concurrently and may block for any length of time. The result of Read must have its data in memory.
type FileSystem interface {
	fuse.RawFileSystem
	// Admit is called before each request that a program is waiting for. Any status other than OK
	// fails the request. changesFiles tells whether the request would modify the file system.
	Admit(in *fuse.InHeader, changesFiles bool) fuse.Status
	// AbortOpen closes a file handle that Open or Create returned after the request had already
	// been answered with an error, for example because its caller was killed. The kernel never
	// learns of such a handle and would never release it.
	AbortOpen(handle uint64)
	// InodeNumber returns the value of st_ino for a node ID, or zero if the ID is unknown. It must not
	// block.
	InodeNumber(id uint64) uint64
}

// Options selects the optional FUSE features of a mount.
type Options struct {
	// CacheSymlinks lets the kernel cache the targets of symbolic links.
	CacheSymlinks bool
	// ForwardLocks makes the kernel pass file locks to the FileSystem instead of keeping them.
	ForwardLocks bool
}

// A Dispatcher decodes requests, passes them to a [FileSystem], and encodes the replies.
type Dispatcher struct {
	fs       FileSystem
	protocol *fuse.ProtocolServer
	log      *slog.Logger
}

// NewDispatcher returns a Dispatcher for use with [Conn.Serve]. If the kernel's INIT request has
// already arrived, possibly in an earlier serving process, NewDispatcher replays it so that go-fuse
// learns the negotiated protocol version.
func (c *Conn) NewDispatcher(fs FileSystem, opts Options) *Dispatcher {
	d := &Dispatcher{fs: fs, protocol: fuse.NewProtocolServer(fs, protocolOptions(opts, c.log)), log: c.log}
	init := c.initRequest()
	if length := View[fuse.InHeader](init).Length; length > 0 {
		d.handle(init[:length], make([]byte, 4096))
	}
	return d
}

// protocolOptions returns the capabilities to negotiate with the kernel. The negotiation happens
// once for each mount and binds all later serving processes, so a change here must raise
// compat.MountState.
func protocolOptions(opts Options, log *slog.Logger) *fuse.MountOptions {
	return &fuse.MountOptions{
		Name:          Subtype,
		MaxWrite:      MaxRequest,
		MaxBackground: min(machine.Detect().MountRequests(), MaxSlots/2), // other requests need slots too
		DisableXAttrs: true,
		// The file system invalidates cached pages itself when an inode's contents change, so the
		// kernel need not drop them whenever the size or the modification time differs.
		ExplicitDataCacheControl: true,
		EnableSymlinkCaching:     opts.CacheSymlinks,
		EnableLocks:              opts.ForwardLocks,
		// ATOMIC_O_TRUNC makes truncation part of the open request. As a separate request, it would
		// be committed by itself and publish an empty file. DIRECT_IO_ALLOW_MMAP lets programs map
		// files that are open for appending, which use direct I/O.
		ExtraCapabilities: fuse.CAP_ATOMIC_O_TRUNC | fuse.CAP_DIRECT_IO_ALLOW_MMAP,
		Logger:            slog.NewLogLogger(log.Handler(), slog.LevelWarn),
	}
}

func (d *Dispatcher) handle(request, buf []byte) (int, fuse.ReadResult) {
	in := View[fuse.InHeader](request)
	if hasCaller(in.Opcode) {
		if status := d.fs.Admit(in, changesFiles(request)); !status.Ok() {
			return copy(buf, errorReply(in.Unique, syscall.Errno(status))), nil
		}
	}
	if in.Opcode == opRead {
		return d.read(View[fuse.ReadIn](request), buf)
	}
	n, status := d.protocol.HandleRequest([][]byte{request}, [][]byte{buf})
	if !status.Ok() {
		return copy(buf, errorReply(in.Unique, syscall.Errno(status))), nil
	}
	return n, nil
}

// read handles a READ request without go-fuse, which would copy the data into buf. Like go-fuse, it turns
// a panic into an error. The next serving process would otherwise repeat the request, and the panic.
func (d *Dispatcher) read(in *fuse.ReadIn, buf []byte) (length int, result fuse.ReadResult) {
	defer func() {
		if cause := recover(); cause != nil {
			d.log.Error("panic in a read", "cause", cause, "stack", string(debug.Stack()))
			length = copy(buf, errorReply(in.Unique, syscall.EIO))
		}
	}()
	result, status := d.fs.Read(nil, in, buf[outHeaderSize:])
	if !status.Ok() {
		return copy(buf, errorReply(in.Unique, syscall.Errno(status))), nil
	}
	header := fuse.OutHeader{Length: uint32(outHeaderSize + result.Size()), Unique: in.Unique}
	return copy(buf, bytesOf(&header)), result
}

// undo closes the file or directory handle in a reply that the kernel did not accept, because the
// kernel will never release that handle. The reply may also have raised an inode's lookup count.
// undo leaves the count as it is, since a leaked inode costs only a little memory.
func (d *Dispatcher) undo(opcode uint32, reply []byte) {
	if View[fuse.OutHeader](reply).Status != 0 {
		return
	}
	body := reply[outHeaderSize:]
	switch opcode {
	case opOpenDir:
		d.fs.ReleaseDir(&fuse.ReleaseIn{Fh: View[fuse.OpenOut](body).Fh})
	case opOpen:
		d.fs.AbortOpen(View[fuse.OpenOut](body).Fh)
	case opCreate:
		d.fs.AbortOpen(View[fuse.CreateOut](body).Fh)
	}
}

func (d *Dispatcher) inodeNumber(id uint64) uint64 { return d.fs.InodeNumber(id) }

// disconnected is the handler of a mount that has stopped. It fails every request with ENOTCONN, as
// the kernel itself will once the mount's processes have exited.
type disconnected struct{}

func (disconnected) handle(request, buf []byte) (int, fuse.ReadResult) {
	return copy(buf, errorReply(View[fuse.InHeader](request).Unique, syscall.ENOTCONN)), nil
}

func (disconnected) undo(uint32, []byte) {}

func (disconnected) inodeNumber(uint64) uint64 { return 0 }
