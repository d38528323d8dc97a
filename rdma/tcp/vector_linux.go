package tcp

import (
	"io"
	"net"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// vectorIO transfers two buffers with one system call, so that a large payload and the frame
// headers next to it need not be contiguous. It is not safe for concurrent use.
type vectorIO struct {
	raw  syscall.RawConn
	call func(fd uintptr) bool // v.attempt, bound once to avoid allocations

	trap  uintptr
	iov   [2]unix.Iovec
	n     uintptr
	errno unix.Errno
}

// newVectorIO returns nil unless nc is a plain socket.
func newVectorIO(nc net.Conn) *vectorIO {
	sock, ok := nc.(*net.TCPConn)
	if !ok {
		return nil
	}
	raw, err := sock.SyscallConn()
	if err != nil {
		return nil
	}
	v := &vectorIO{raw: raw}
	v.call = v.attempt
	return v
}

// read fills the two buffers in order, waiting until some data is available.
func (v *vectorIO) read(a, b []byte) (int, error) {
	v.prepare(unix.SYS_READV, a, b)
	defer clear(v.iov[:])
	switch err := v.raw.Read(v.call); {
	case err != nil:
		return 0, err
	case v.errno != 0:
		return 0, v.errno
	case v.n == 0:
		return 0, io.EOF
	}
	return int(v.n), nil
}

// tryWrite sends as much of the two buffers, in order, as the socket accepts without waiting. It
// leaves errors for the next ordinary write to report.
func (v *vectorIO) tryWrite(a, b []byte) int {
	v.prepare(unix.SYS_WRITEV, a, b)
	defer clear(v.iov[:])
	if v.raw.Write(v.call) != nil || v.errno != 0 {
		return 0
	}
	return int(v.n)
}

// trySendFile is like tryWrite, but the second buffer is n bytes of a file. The socket refers to the
// file's pages instead of copying them.
func (v *vectorIO) trySendFile(a []byte, file fileOffset, n int) (sent int) {
	_ = v.raw.Write(func(sock uintptr) bool {
		sent = transferred(unix.RawSyscall6(unix.SYS_SENDTO,
			sock, uintptr(unsafe.Pointer(unsafe.SliceData(a))), uintptr(len(a)), unix.MSG_MORE|unix.MSG_NOSIGNAL, 0, 0))
		if sent == len(a) {
			sent += transferred(unix.RawSyscall6(unix.SYS_SENDFILE,
				sock, uintptr(file.fd), uintptr(unsafe.Pointer(&file.offset)), uintptr(n), 0, 0))
		}
		return true
	})
	return sent
}

// room returns about how many bytes the socket would accept without waiting, or zero if that is unknown.
func (v *vectorIO) room() int {
	var info [unix.SK_MEMINFO_VARS]uint32
	size := uint32(unsafe.Sizeof(info))
	_ = v.raw.Control(func(sock uintptr) {
		_, _, _ = unix.RawSyscall6(unix.SYS_GETSOCKOPT, sock, unix.SOL_SOCKET, unix.SO_MEMINFO,
			uintptr(unsafe.Pointer(&info)), uintptr(unsafe.Pointer(&size)), 0)
	})
	return max(int(info[unix.SK_MEMINFO_SNDBUF])-int(info[unix.SK_MEMINFO_WMEM_QUEUED]), 0)
}

// transferred returns the number of bytes that a system call has moved.
func transferred(n, _ uintptr, errno unix.Errno) int {
	if errno != 0 {
		return 0
	}
	return int(n)
}

func (v *vectorIO) prepare(trap uintptr, a, b []byte) {
	v.trap, v.iov[0].Base, v.iov[1].Base = trap, unsafe.SliceData(a), unsafe.SliceData(b)
	v.iov[0].SetLen(len(a))
	v.iov[1].SetLen(len(b))
}

// writeNonblocking is syscall.Write for a non-blocking socket. It uses RawSyscall; vectorIO.attempt
// explains why.
func writeNonblocking(fd uintptr, p []byte) (int, error) {
	n, _, errno := unix.RawSyscall(unix.SYS_WRITE, fd, uintptr(unsafe.Pointer(unsafe.SliceData(p))), uintptr(len(p)))
	if errno != 0 {
		return 0, errno
	}
	return int(n), nil
}

// attempt makes one vectored read or write system call. It uses RawSyscall, which is safe because
// the socket is non-blocking. An ordinary system call wakes the runtime's monitor thread after
// every idle period, that is, once per round trip.
func (v *vectorIO) attempt(fd uintptr) (done bool) {
	for v.errno = unix.EINTR; v.errno == unix.EINTR; {
		v.n, _, v.errno = unix.RawSyscall(v.trap, fd, uintptr(unsafe.Pointer(&v.iov)), uintptr(len(v.iov)))
	}
	return v.errno != unix.EAGAIN || v.trap == unix.SYS_WRITEV
}
