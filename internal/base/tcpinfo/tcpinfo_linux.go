package tcpinfo

import (
	"net"
	"time"

	"golang.org/x/sys/unix"
)

func ofSocket(c *net.TCPConn) Info {
	raw, err := c.SyscallConn()
	if err != nil {
		return Info{}
	}
	var kernel *unix.TCPInfo
	var readErr error
	err = raw.Control(func(fd uintptr) {
		kernel, readErr = unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
	})
	if err != nil || readErr != nil {
		return Info{}
	}
	silence := kernel.Last_data_recv
	// A peer whose buffer is full still acknowledges probes, but then nothing is in flight.
	if kernel.Notsent_bytes > 0 && kernel.Unacked > 0 {
		silence = min(silence, kernel.Last_ack_recv)
	}
	return Info{
		Active:   time.Now().Add(-time.Duration(silence) * time.Millisecond),
		RTT:      time.Duration(kernel.Rtt+2*kernel.Rttvar) * time.Microsecond,
		MinRTT:   time.Duration(min(kernel.Min_rtt, kernel.Rtt)) * time.Microsecond,
		Received: kernel.Bytes_received,
	}
}
