//go:build !linux || race

package rawconn

import "net"

// Wrap returns c. The race detector learns from ordinary reads and writes that a request happens
// before its response, and would report false races without them.
func Wrap(c net.Conn) net.Conn { return c }
