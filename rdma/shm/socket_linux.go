package shm

import (
	"errors"
	"fmt"
	"io"
	"math"
	"net"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma"
)

// maxFDs is the maximum number of descriptors per message. The kernel drops any excess and sets
// MSG_CTRUNC.
const maxFDs = 2

// peerUID returns the user ID of the connected process.
func peerUID(c *net.UnixConn) (uint32, error) {
	raw, err := c.SyscallConn()
	if err != nil {
		return 0, err
	}
	var cred *unix.Ucred
	var credErr error
	if err := raw.Control(func(fd uintptr) {
		cred, credErr = unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED)
	}); err != nil {
		return 0, err
	}
	if credErr != nil {
		return 0, fmt.Errorf("shm: get peer credentials: %w", credErr)
	}
	return cred.Uid, nil
}

// sendNow sends one message and fails if the socket is full, so a slow client cannot block the
// server.
func sendNow(c *net.UnixConn, msg []byte, fds ...int) error {
	raw, err := c.SyscallConn()
	if err != nil {
		return err
	}
	var oob []byte
	if len(fds) > 0 {
		oob = unix.UnixRights(fds...)
	}
	var sendErr error
	err = raw.Control(func(fd uintptr) {
		sendErr = unix.Sendmsg(int(fd), msg, oob, nil, unix.MSG_DONTWAIT|unix.MSG_NOSIGNAL)
	})
	return errors.Join(err, sendErr)
}

// receive reads one message into buf. If the want parameter is positive, it also accepts file
// descriptors. The caller must close the descriptors. None are left open on error.
func receive(c *net.UnixConn, buf []byte, want int) (msg []byte, fds []int, err error) {
	var oob []byte
	if want > 0 {
		oob = make([]byte, unix.CmsgSpace(maxFDs*4))
	}
	n, oobn, flags, _, err := c.ReadMsgUnix(buf, oob)
	fds, fdErr := parseFDs(oob[:oobn])
	switch {
	case err != nil:
	case fdErr != nil:
		err = fmt.Errorf("%w: shm: parse control message: %w", rdma.ErrHandshake, fdErr)
	case n == 0:
		err = io.EOF
	case flags&unix.MSG_TRUNC != 0:
		err = fmt.Errorf("%w: shm: received a message of more than %d bytes", rdma.ErrHandshake, len(buf))
	case flags&unix.MSG_CTRUNC != 0:
		err = fmt.Errorf("%w: shm: received a message with more than %d file descriptors", rdma.ErrHandshake, len(fds))
	}
	if err != nil {
		closeFDs(fds)
		return nil, nil, err
	}
	return buf[:n], fds, nil
}

func parseFDs(oob []byte) (fds []int, err error) {
	if len(oob) == 0 {
		return nil, nil
	}
	msgs, err := unix.ParseSocketControlMessage(oob)
	if err != nil {
		return nil, err
	}
	for i := range msgs {
		got, rightsErr := unix.ParseUnixRights(&msgs[i])
		if rightsErr != nil {
			err = rightsErr
		}
		fds = append(fds, got...)
	}
	return fds, err
}

func closeFDs(fds []int) {
	for _, fd := range fds {
		_ = unix.Close(fd)
	}
}

// mapSealed maps fd read-only and closes it. It checks the seals first, because a server that could
// shrink the file could crash this process with SIGBUS.
func mapSealed(fd int, size uint64, what string) ([]byte, error) {
	defer func() { _ = unix.Close(fd) }()
	const needed = unix.F_SEAL_SHRINK | unix.F_SEAL_GROW
	seals, err := unix.FcntlInt(uintptr(fd), unix.F_GET_SEALS, 0)
	if err != nil {
		return nil, fmt.Errorf("%w: shm: %s is not a memfd: %w", rdma.ErrHandshake, what, err)
	}
	if seals&needed != needed {
		return nil, fmt.Errorf("%w: shm: %s has seals %#x, want at least %#x so that the server cannot resize it",
			rdma.ErrHandshake, what, seals, needed)
	}
	var st unix.Stat_t
	if err := unix.Fstat(fd, &st); err != nil {
		return nil, fmt.Errorf("%w: shm: stat %s: %w", rdma.ErrHandshake, what, err)
	}
	if uint64(st.Size) != size || size == 0 || size > math.MaxInt {
		return nil, fmt.Errorf("%w: shm: %s has %d bytes, want %d", rdma.ErrHandshake, what, st.Size, size)
	}
	b, err := unix.Mmap(fd, 0, int(size), unix.PROT_READ, unix.MAP_SHARED)
	if err != nil {
		return nil, fmt.Errorf("%w: shm: map %d bytes of %s: %w", rdma.ErrExhausted, size, what, err)
	}
	return b, nil
}
