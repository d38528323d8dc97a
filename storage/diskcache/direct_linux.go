package diskcache

import (
	"errors"
	"io"
	"os"
	"sync"
	"unsafe"

	"golang.org/x/sys/unix"
)

// An aioContext reads many spans with two system calls and one wakeup, using Linux's native
// asynchronous I/O. Unlike io_uring, that is allowed by the default seccomp profiles of containers.
type aioContext struct {
	id       uintptr
	requests [maxSpans]iocb
	pointers [maxSpans]*iocb
	events   [maxSpans]ioEvent
}

// iocb and ioEvent are defined in linux/aio_abi.h. The zero opcode is IOCB_CMD_PREAD.
type iocb struct {
	data   uint64
	_      [2]uint32 // aio_key, aio_rw_flags
	_      [2]uint16 // aio_lio_opcode, aio_reqprio
	fd     uint32
	buf    uint64
	length uint64
	offset int64
	_      uint64
	_      [2]uint32 // aio_flags, aio_resfd
}

type ioEvent struct {
	data   uint64
	_      uint64
	result int64
	_      int64
}

// aioContexts holds the idle contexts. They last as long as the process, because destroying one
// takes tens of milliseconds. There are at most maxBatches for each drive.
var aioContexts struct {
	sync.Mutex
	idle []*aioContext
}

// getAIOContext returns nil if the kernel has no asynchronous I/O or has reached fs.aio-max-nr.
func getAIOContext() *aioContext {
	aioContexts.Lock()
	if n := len(aioContexts.idle); n > 0 {
		defer aioContexts.Unlock()
		c := aioContexts.idle[n-1]
		aioContexts.idle = aioContexts.idle[:n-1]
		return c
	}
	aioContexts.Unlock()
	c := new(aioContext)
	if _, _, errno := unix.Syscall(unix.SYS_IO_SETUP, maxSpans, uintptr(unsafe.Pointer(&c.id)), 0); errno != 0 {
		return nil
	}
	return c
}

func (c *aioContext) release() {
	aioContexts.Lock()
	defer aioContexts.Unlock()
	aioContexts.idle = append(aioContexts.idle, c)
}

// canReadAtOnce reports whether readAtOnce is expected to work.
var canReadAtOnce = sync.OnceValue(func() bool {
	c := getAIOContext()
	if c != nil {
		c.release()
	}
	return c != nil
})

// readAtOnce reads up to maxSpans spans of open files concurrently, and returns the trailing ones
// that the kernel did not accept.
func readAtOnce(spans []*span) (rest []*span) {
	c := getAIOContext()
	if c == nil {
		return spans
	}
	defer c.release()
	for i, s := range spans {
		c.requests[i] = iocb{
			data: uint64(i), fd: uint32(s.file.file.Fd()), offset: s.offset,
			buf: uint64(uintptr(unsafe.Pointer(unsafe.SliceData(s.buf)))), length: uint64(len(s.buf)),
		}
		c.pointers[i] = &c.requests[i]
	}
	submitted, _, errno := unix.Syscall(unix.SYS_IO_SUBMIT, c.id, uintptr(len(spans)),
		uintptr(unsafe.Pointer(&c.pointers)))
	if errno != 0 {
		return spans
	}
	for pending := submitted; pending > 0; {
		n, _, errno := unix.Syscall6(unix.SYS_IO_GETEVENTS, c.id, pending, pending, uintptr(unsafe.Pointer(&c.events)), 0, 0)
		if errno == unix.EINTR {
			continue
		}
		if errno != 0 {
			// Returning would let the caller reuse buffers that the drive still writes to.
			panic(os.NewSyscallError("io_getevents", errno))
		}
		for _, e := range c.events[:n] {
			switch s := spans[e.data]; {
			case e.result < 0:
				s.err = os.NewSyscallError("read", unix.Errno(-e.result))
			case e.result < int64(len(s.buf)):
				s.err = io.EOF
			}
		}
		pending -= n
	}
	return spans[submitted:]
}

// writeAtOnce writes buffers back to back with one system call, and returns the number of bytes that the
// kernel accepted, which may be fewer than all.
func writeAtOnce(fd uintptr, buffers [][]byte, offset int64) (int, error) {
	const maxBuffers = 1024 // IOV_MAX
	n, err := unix.Pwritev(int(fd), buffers[:min(len(buffers), maxBuffers)], offset)
	if errors.Is(err, unix.EINTR) {
		return 0, nil
	}
	return n, err
}
