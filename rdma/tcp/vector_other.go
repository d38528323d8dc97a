//go:build !linux

package tcp

import (
	"errors"
	"net"
	"syscall"
)

func readNonblocking(uintptr, []byte) (int, error) { return 0, errors.ErrUnsupported }

func writeNonblocking(fd uintptr, p []byte) (int, error) { return syscall.Write(int(fd), p) }

// vectorIO is implemented only on Linux.
type vectorIO struct{}

func newVectorIO(net.Conn) *vectorIO { return nil }

func (*vectorIO) read(_, _ []byte) (int, error) { return 0, errors.ErrUnsupported }

func (*vectorIO) whenReadable(func(uintptr) bool) error { return errors.ErrUnsupported }

func (*vectorIO) room() int { return 0 }

func (*vectorIO) tryWrite(_, _ []byte) int { return 0 }

func (*vectorIO) trySendFile([]byte, fileOffset, int) int { return 0 }
