package fuseconn

import (
	"errors"
	"log/slog"
	"net"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"
	"unsafe"

	"github.com/hanwen/go-fuse/v2/fuse"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A kernel is the other end of a Conn's device. A socket stands in for /dev/fuse, since it too keeps
// messages apart.
type kernel struct {
	t          *testing.T
	conn       *Conn
	socket     *net.UnixConn
	caller     Thread
	lastUnique uint64
}

func newMemory(t *testing.T) Memory {
	const flags = unix.MAP_PRIVATE | unix.MAP_ANONYMOUS | unix.MAP_NORESERVE
	slots, err := unix.Mmap(-1, 0, MaxSlots*SlotSize, unix.PROT_READ|unix.PROT_WRITE, flags)
	require.NoError(t, err)
	return Memory{
		Slots:     slots,
		SlotsUsed: new(uint64),
		Init:      make([]byte, unsafe.Sizeof(fuse.InitIn{})),
	}
}

// attach returns the kernel of a new Conn, which has no handler yet.
func attach(t *testing.T, mem Memory) *kernel {
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	require.NoError(t, err)
	file := os.NewFile(uintptr(fds[0]), "kernel")
	socket, err := net.FileConn(file)
	require.NoError(t, errors.Join(err, file.Close()))
	require.NoError(t, socket.SetDeadline(time.Now().Add(testutil.WaitTimeout)))
	t.Cleanup(func() { _ = socket.Close() })

	// As in a serving process, the device stays open and its readers blocked until the process exits.
	conn := New(mem, slog.New(slog.DiscardHandler))
	conn.Attach(fds[1])
	return &kernel{t: t, conn: conn, socket: socket.(*net.UnixConn), caller: Thread(os.Getpid())}
}

// encode returns the request of a system call. All have the body of a write, which is zero but for flags.
func encode(header fuse.InHeader, flags uint32) []byte {
	header.Length = uint32(unsafe.Sizeof(fuse.WriteIn{}))
	return bytesOf(&fuse.WriteIn{InHeader: header, Flags: flags})
}

// send sends a request, and returns its ID.
func (k *kernel) send(opcode uint32) uint64 {
	k.lastUnique++
	header := fuse.InHeader{Opcode: opcode, Unique: k.lastUnique, Caller: fuse.Caller{Pid: uint32(k.caller)}}
	_, err := k.socket.Write(encode(header, 0))
	require.NoError(k.t, err)
	return k.lastUnique
}

type reply struct {
	unique uint64
	errno  syscall.Errno
}

func (k *kernel) receive() reply {
	var header fuse.OutHeader
	_, err := k.socket.Read(bytesOf(&header))
	require.NoError(k.t, err)
	return reply{unique: header.Unique, errno: syscall.Errno(-header.Status)}
}

func (k *kernel) awaitWaiting(calls int) {
	testutil.Eventually(k.t, "the calls are waiting", func() bool { return len(k.conn.waiting()) == calls })
}

// A handlerFunc answers each request with success once it has returned.
type handlerFunc func(opcode uint32)

var succeed = handlerFunc(func(uint32) {})

func (f handlerFunc) handle(request, buf []byte) (int, fuse.ReadResult) {
	header := View[fuse.InHeader](request)
	f(header.Opcode)
	return copy(buf, errorReply(header.Unique, 0)), nil
}

func (handlerFunc) undo(uint32, []byte) {}

func (handlerFunc) inodeNumber(id uint64) uint64 { return id }

func TestSlowRequestsDelayNoOther(t *testing.T) {
	k := attach(t, newMemory(t))
	outageEnds := make(chan struct{})
	k.conn.setHandler(handlerFunc(func(opcode uint32) {
		if opcode == opMkdir {
			<-outageEnds
		}
	}))
	var want, got []reply
	for range 2 * k.conn.maxReaders {
		want = append(want, reply{unique: k.send(opMkdir)})
	}
	lookup := k.send(opLookup)
	require.Equal(t, reply{unique: lookup}, k.receive())
	testutil.Eventually(t, "a change is running", k.conn.Changing)
	require.False(t, k.conn.Idle(0))

	close(outageEnds)
	for range want {
		got = append(got, k.receive())
	}
	require.ElementsMatch(t, want, got)
	k.awaitWaiting(0)
	require.False(t, k.conn.Changing())
	require.True(t, k.conn.Idle(0))
}

func TestQueuedRequests(t *testing.T) {
	k := attach(t, newMemory(t))
	listing := k.send(opReadDirPlus)
	lock := k.send(opSetLockWait)
	k.awaitWaiting(2)
	require.True(t, k.conn.AwaitsLock())

	k.conn.FailWaiting()
	require.Equal(t, reply{unique: lock, errno: syscall.ESTALE}, k.receive())
	require.False(t, k.conn.AwaitsLock())
	k.conn.Disconnect()
	require.Equal(t, reply{unique: listing, errno: syscall.ENOTCONN}, k.receive(), "FailWaiting spares a listing")
}

func TestNextProcessRepeatsOnlyWhatIsSafe(t *testing.T) {
	for _, test := range []struct {
		name          string
		opcode, flags uint32
		started       bool
		want          syscall.Errno
	}{
		{name: "queued mkdir", opcode: opMkdir},
		{name: "started mkdir", opcode: opMkdir, started: true, want: syscall.ESTALE},
		{name: "started read", opcode: opRead, started: true},
		{name: "started write", opcode: opWrite, started: true},
		{name: "started append", opcode: opWrite, flags: syscall.O_APPEND, started: true, want: syscall.ESTALE},
	} {
		t.Run(test.name, func(t *testing.T) {
			old := attach(t, newMemory(t))
			header := fuse.InHeader{Opcode: test.opcode, Unique: 1}
			_, err := old.socket.Write(encode(header, test.flags))
			require.NoError(t, err)
			old.awaitWaiting(1)
			if test.started {
				left := make(chan struct{})
				old.conn.setHandler(handlerFunc(func(uint32) {
					old.conn.Leave()
					close(left)
				}))
				<-left
			}

			// The old Conn is still reading into its second slot, so the next one gets a copy of the first.
			mem := newMemory(t)
			*mem.SlotsUsed = 1
			copy(mem.Slots, old.conn.mem.Slots[:SlotSize])
			next := attach(t, mem)
			next.conn.setHandler(succeed)
			require.Equal(t, reply{unique: header.Unique, errno: test.want}, next.receive())
		})
	}
}

func TestEndWaits(t *testing.T) {
	const timeout = time.Hour
	self := Thread(os.Getpid())
	killed := endedProcess(t, "kill -KILL $$")
	const exited Thread = 1 << 30 // above the largest ID that Linux assigns
	for _, test := range []struct {
		name        string
		caller      Thread
		opcode      uint32
		age         time.Duration
		interrupted bool
		want        syscall.Errno // zero if the caller keeps waiting
	}{
		{name: "harmless signal", caller: self, opcode: opRead, age: hiddenCallerTimeout, interrupted: true},
		{name: "timeout", caller: self, opcode: opRead, age: timeout, want: syscall.EIO},
		{name: "killed in read", caller: killed, opcode: opRead, age: signalCheckAge, want: syscall.EINTR},
		{name: "killed in mkdir", caller: killed, opcode: opMkdir, age: signalCheckAge, want: syscall.EIO},
		{name: "killed in close", caller: killed, opcode: opFlush, age: signalCheckAge, want: syscall.EIO},
		{name: "abandoned read-ahead", caller: exited, opcode: opRead, age: signalCheckAge, want: syscall.EINTR},
		{name: "hidden", opcode: opRead, age: hiddenCallerTimeout},
		{name: "hidden, any signal", opcode: opRead, age: hiddenCallerTimeout, interrupted: true, want: syscall.EINTR},
	} {
		t.Run(test.name, func(t *testing.T) {
			k := attach(t, newMemory(t))
			k.caller = test.caller
			unique := k.send(test.opcode)
			k.awaitWaiting(1)
			// A goroutine that reads a socket would stop a fake clock.
			k.conn.mu.Lock()
			for r := range k.conn.active {
				r.arrived = r.arrived.Add(-test.age)
				r.interrupted = test.interrupted
			}
			k.conn.mu.Unlock()

			k.conn.EndWaits(timeout)
			k.conn.setHandler(succeed)
			require.Equal(t, reply{unique: unique, errno: test.want}, k.receive())
		})
	}
}

func TestWarnsOnceOfHiddenCallers(t *testing.T) {
	var log strings.Builder
	conn := New(newMemory(t), slog.New(slog.NewTextHandler(&log, nil)))
	conn.warnIfHidden(fuse.InHeader{Opcode: opLookup, Caller: fuse.Caller{Pid: 1}})
	conn.warnIfHidden(fuse.InHeader{Opcode: opForget})
	require.Empty(t, log.String())
	for range 2 {
		conn.warnIfHidden(fuse.InHeader{Opcode: opLookup})
	}
	require.Equal(t, 1, strings.Count(log.String(), "hostPID"))
}

// readOnlyFS opens any file, and reports the handles of aborted opens.
type readOnlyFS struct {
	fuse.RawFileSystem
	aborted chan uint64
}

func (readOnlyFS) Admit(_ *fuse.InHeader, changesFiles bool) fuse.Status {
	if changesFiles {
		return fuse.EROFS
	}
	return fuse.OK
}

func (readOnlyFS) Open(_ <-chan struct{}, in *fuse.OpenIn, out *fuse.OpenOut) fuse.Status {
	out.Fh = in.Unique
	return fuse.OK
}

func (fs readOnlyFS) AbortOpen(handle uint64) { fs.aborted <- handle }

func (readOnlyFS) InodeNumber(id uint64) uint64 { return id }

// readFS answers reads with a function.
type readFS struct {
	readOnlyFS
	read func() fuse.ReadResult
}

func (fs readFS) Read(<-chan struct{}, *fuse.ReadIn, []byte) (fuse.ReadResult, fuse.Status) {
	return fs.read(), fuse.OK
}

// A borrowedResult is overwritten once it is done.
type borrowedResult struct {
	fuse.ReadResult
	done chan struct{}
}

func (r borrowedResult) Done() {
	data, _ := r.Bytes(nil)
	clear(data)
	close(r.done)
}

func TestRead(t *testing.T) {
	k := attach(t, newMemory(t))
	serve := func(read func() fuse.ReadResult) {
		fs := readFS{readOnlyFS: readOnlyFS{RawFileSystem: fuse.NewDefaultRawFileSystem()}, read: read}
		k.conn.Serve(k.conn.NewDispatcher(fs, Options{}))
	}
	serve(func() fuse.ReadResult { panic("a bug") })
	failed := k.send(opRead)
	require.Equal(t, reply{unique: failed, errno: syscall.EIO}, k.receive())

	const contents = "contents"
	result := borrowedResult{ReadResult: fuse.ReadResultData([]byte(contents)), done: make(chan struct{})}
	serve(func() fuse.ReadResult { return result })
	unique := k.send(opRead)
	message := make([]byte, 100)
	n, err := k.socket.Read(message)
	require.NoError(t, err)
	require.Equal(t, fuse.OutHeader{Length: uint32(n), Unique: unique}, *View[fuse.OutHeader](message))
	require.Equal(t, contents, string(message[outHeaderSize:n]))
	<-result.done
}

func TestDispatcher(t *testing.T) {
	k := attach(t, newMemory(t))
	fs := readOnlyFS{RawFileSystem: fuse.NewDefaultRawFileSystem(), aborted: make(chan uint64, 1)}
	k.conn.Serve(k.conn.NewDispatcher(fs, Options{}))
	write := k.send(opWrite)
	require.Equal(t, reply{unique: write, errno: syscall.EROFS}, k.receive())
	accepted := k.send(opOpen)
	require.Equal(t, reply{unique: accepted}, k.receive())

	require.NoError(t, k.socket.CloseRead()) // The kernel rejects replies from now on.
	rejected := k.send(opOpen)
	testutil.Eventually(t, "the open is aborted", func() bool { return len(fs.aborted) > 0 })
	require.Equal(t, rejected, <-fs.aborted)
}

// The kernel answers EAGAIN by repeating the INTERRUPT at once, for as long as the request lasts.
func TestInterruptOfASlowReadGetsNoAnswer(t *testing.T) {
	k := attach(t, newMemory(t))
	outageEnds := make(chan struct{})
	fs := readFS{readOnlyFS: readOnlyFS{RawFileSystem: fuse.NewDefaultRawFileSystem()}, read: func() fuse.ReadResult {
		<-outageEnds
		return fuse.ReadResultData(nil)
	}}
	k.conn.Serve(k.conn.NewDispatcher(fs, Options{}))
	const interruptID = 1 << 32
	interrupt := func(target uint64) {
		in := fuse.InterruptIn{InHeader: fuse.InHeader{Opcode: opInterrupt, Unique: interruptID + target}, Unique: target}
		in.Length = uint32(unsafe.Sizeof(in))
		_, err := k.socket.Write(bytesOf(&in))
		require.NoError(t, err)
	}
	read := k.send(opRead)
	k.awaitWaiting(1)
	interrupt(read)
	testutil.Eventually(t, "the interrupt has been handled", func() bool {
		return k.conn.waiting()[0].interrupted && !k.conn.Changing()
	})

	unknown := read + 1
	interrupt(unknown)
	require.Equal(t, reply{unique: interruptID + unknown, errno: syscall.EAGAIN}, k.receive())
	close(outageEnds)
	require.Equal(t, reply{unique: read}, k.receive())
}
