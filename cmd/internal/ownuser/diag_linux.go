package ownuser

import (
	"bytes"
	"encoding/binary"
	"math"
	"net/netip"

	"golang.org/x/sys/unix"
)

// socketID is struct inet_diag_sockid. Its ports and addresses are in network byte order.
type socketID struct {
	LocalPort, RemotePort [2]byte
	Local, Remote         [16]byte
	Interface             uint32
	Cookie                uint64
}

// diagRequest is a netlink message with a struct inet_diag_req_v2.
type diagRequest struct {
	Header           unix.NlMsghdr
	Family, Protocol uint8
	_                [2]byte
	States           uint32
	ID               socketID
}

// diagResponse is a netlink message with a struct inet_diag_msg.
type diagResponse struct {
	Header        unix.NlMsghdr
	Family, State uint8
	_             [2]byte
	ID            socketID
	_             [3]uint32
	User          uint32
}

// queryOwner asks the kernel for the owner of the established TCP socket with the given addresses. See
// sock_diag(7).
func queryOwner(local, remote netip.AddrPort) (user int, found bool) {
	const established = 1
	req := diagRequest{Family: unix.AF_INET6, Protocol: unix.IPPROTO_TCP, States: 1 << established}
	req.Header = unix.NlMsghdr{Len: uint32(binary.Size(req)), Type: unix.SOCK_DIAG_BY_FAMILY, Flags: unix.NLM_F_REQUEST}
	if local.Addr().Unmap().Is4() {
		req.Family = unix.AF_INET // also finds an IPv6 socket with IPv4-mapped addresses
	}
	binary.BigEndian.PutUint16(req.ID.LocalPort[:], local.Port())
	binary.BigEndian.PutUint16(req.ID.RemotePort[:], remote.Port())
	copy(req.ID.Local[:], local.Addr().Unmap().AsSlice())
	copy(req.ID.Remote[:], remote.Addr().Unmap().AsSlice())
	req.ID.Cookie = math.MaxUint64 // any

	resp, err := exchange(req)
	// Without such a socket, the kernel answers with an error, or with a socket that listens at local.
	return int(resp.User), err == nil && resp.Header.Type == unix.SOCK_DIAG_BY_FAMILY && resp.State == established
}

func exchange(req diagRequest) (resp diagResponse, err error) {
	encoded, err := binary.Append(nil, binary.NativeEndian, req)
	if err != nil {
		return resp, err
	}
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, unix.NETLINK_SOCK_DIAG)
	if err != nil {
		return resp, err
	}
	defer func() { _ = unix.Close(fd) }()
	if err := unix.Sendto(fd, encoded, 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		return resp, err
	}
	// The kernel has answered by the time that Sendto returns. Only a process with CAP_NET_ADMIN could
	// have sent a message before it.
	buf := make([]byte, 1024)
	n, _, err := unix.Recvfrom(fd, buf, unix.MSG_DONTWAIT)
	if err != nil {
		return resp, err
	}
	err = binary.Read(bytes.NewReader(buf[:n]), binary.NativeEndian, &resp)
	return resp, err
}
