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

// whenReadable calls f at once, and then whenever more data has arrived, until f returns true.
func (v *vectorIO) whenReadable(f func(fd uintptr) (done bool)) error { return v.raw.Read(f) }

// readNonblocking reads a non-blocking socket. It returns io.EOF at the end of the stream.
func readNonblocking(fd uintptr, p []byte) (int, error) {
	switch n, errno := transfer(unix.SYS_RECVFROM, fd, unsafe.SliceData(p), uintptr(len(p))); {
	case errno != 0:
		return 0, errno
	case n == 0:
		return 0, io.EOF
	default:
		return int(n), nil
	}
}

// writeNonblocking is syscall.Write for a non-blocking socket.
func writeNonblocking(fd uintptr, p []byte) (int, error) {
	n, errno := transfer(unix.SYS_SENDTO, fd, unsafe.SliceData(p), uintptr(len(p)))
	if errno != 0 {
		return 0, errno
	}
	return int(n), nil
}

// transfer makes a system call with one buffer. recvfrom and sendto are cheaper than read and write,
// because they bypass the kernel's file layer. It uses RawSyscall; vectorIO.attempt explains why.
func transfer(trap, fd uintptr, p *byte, size uintptr) (n uintptr, errno unix.Errno) {
	for errno = unix.EINTR; errno == unix.EINTR; {
		n, _, errno = unix.RawSyscall6(trap, fd, uintptr(unsafe.Pointer(p)), size, 0, 0, 0)
	}
	return n, errno
}

// attempt makes one system call that reads or writes the buffers. It uses RawSyscall, which is safe
// because the socket is non-blocking. An ordinary system call wakes the runtime's monitor thread after
// every idle period, that is, once per round trip.
func (v *vectorIO) attempt(fd uintptr) (done bool) {
	switch first := &v.iov[0]; {
	case v.iov[1].Len > 0:
		for v.errno = unix.EINTR; v.errno == unix.EINTR; {
			v.n, _, v.errno = unix.RawSyscall(v.trap, fd, uintptr(unsafe.Pointer(&v.iov)), uintptr(len(v.iov)))
		}
	case v.trap == unix.SYS_READV:
		// Unlike recvfrom, read counts the values in the I/O statistics of the client's process.
		v.n, v.errno = transfer(unix.SYS_READ, fd, first.Base, uintptr(first.Len))
	default:
		v.n, v.errno = transfer(unix.SYS_SENDTO, fd, first.Base, uintptr(first.Len))
	}
	return v.errno != unix.EAGAIN || v.trap == unix.SYS_WRITEV
}
