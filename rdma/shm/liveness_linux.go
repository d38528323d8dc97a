package shm

import (
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"runtime"
	"sync"
	"sync/atomic"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma"
)

// The liveness word tells clients whether the server process is alive. It is a robust futex (see
// get_robust_list(2)) held by a thread that lives as long as the process. When that thread exits
// for any reason, the kernel replaces the thread ID in the word with FUTEX_OWNER_DIED. It does so
// before closing the process's files, and therefore before another process can acquire its file
// locks.

// robustList is the kernel's robust_list_head followed by a single entry. The futex word is
// futexOffset bytes from the entry, so it can be shared with clients without sharing the list.
type robustList struct {
	next        uintptr // address of the list's first entry
	futexOffset int
	pending     uintptr // the kernel's list_op_pending field; unused
	_           [5]uint64
	entry       uintptr // next pointer of the only entry; points back to the head
}

// liveness holds the shared memory word through which clients detect that this process has exited.
type liveness struct {
	memory  *rdma.Memory // the shared page that contains the liveness word
	process uint64
	tid     uint32
}

// processLiveness creates, on first use, the shared memory word that signals this process's exit to
// clients. All targets share it. Its thread and memory are never released, because the kernel needs
// them when the process exits.
var processLiveness = sync.OnceValues(newLiveness)

func newLiveness() (*liveness, error) {
	m, err := rdma.AllocMemory("kvd-shm-liveness", pageSize, rdma.MemoryOptions{Shareable: true})
	if err != nil {
		return nil, fmt.Errorf("shm: allocate liveness page: %w", err)
	}
	// Use MAP_SHARED because the OOM reaper may discard a killed process's private memory before
	// its threads exit.
	links, err := unix.Mmap(-1, 0, os.Getpagesize(), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED|unix.MAP_ANONYMOUS)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("shm: allocate robust futex list: %w", err), m.Free())
	}
	// Lock the pages so that the kernel can record the server's exit in the liveness page without
	// swapping them in. This is best effort, since RLIMIT_MEMLOCK may be zero.
	_ = unix.Mlock(links)
	_ = unix.Mlock(m.Bytes())

	var random [8]byte
	if _, err := rand.Read(random[:]); err != nil {
		return nil, errors.Join(fmt.Errorf("shm: generate random process identifier: %w", err), m.Free(), unix.Munmap(links))
	}
	d := &liveness{memory: m, process: binary.LittleEndian.Uint64(random[:])}
	store64(m.Bytes(), offMagic, livenessMagic)
	store64(m.Bytes(), offProcess, d.process)

	started := make(chan error, 1)
	go holdLivenessWord(d, links, started)
	if err := <-started; err != nil {
		return nil, errors.Join(err, m.Free(), unix.Munmap(links))
	}
	return d, nil
}

// holdLivenessWord registers the calling thread as the futex owner and blocks forever.
func holdLivenessWord(d *liveness, links []byte, started chan<- error) {
	// The thread stays locked so that the runtime cannot reuse or terminate it.
	runtime.LockOSThread()
	list := (*robustList)(unsafe.Pointer(&links[0]))
	head := uintptr(unsafe.Pointer(list))
	entry := uintptr(unsafe.Pointer(&list.entry))
	word := livenessWord(d.memory.Bytes())

	list.entry = head
	list.futexOffset = int(uintptr(unsafe.Pointer(word))) - int(entry)
	list.next = entry
	d.tid = uint32(unix.Gettid())
	atomic.StoreUint32(word, d.tid)

	const headSize = 3 * unsafe.Sizeof(uintptr(0))
	if _, _, errno := unix.RawSyscall(unix.SYS_SET_ROBUST_LIST, head, headSize, 0); errno != 0 {
		// Returning terminates the locked thread.
		started <- fmt.Errorf("%w: shm: set_robust_list: %w (required to detect server crashes); use tcp",
			rdma.ErrUnsupported, errno)
		return
	}
	started <- nil
	select {}
}
