//go:build !linux

package tcpinfo

import "net"

func ofSocket(*net.TCPConn) Info { return Info{} }
