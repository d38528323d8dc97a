//go:build !linux || race

package rawio

import "net"

func wrapSocket(c *net.TCPConn) net.Conn { return c }
