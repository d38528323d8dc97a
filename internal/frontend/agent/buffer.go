//go:build linux

package agent

import (
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/rdma"
)

// buffer is memory that the agent shares with a Python client. The zero value is an empty buffer.
type buffer struct {
	mapping    *rdma.Memory
	mem        []byte       // the requested part of mapping
	deregister func() error // undoes the RDMA registration; nil if there is none
	pool       *bufferPool  // takes the buffer back; nil if it cannot be reused
	fd         int          // of a segment, which a write lends to a node; other buffers keep none
}

// A block is the range of a buffer that a request reads a file into, or writes to a file.
type block struct{ Start, Size int }

// bytes returns the memory of a block, or false if that is not within the buffer.
func (b *buffer) bytes(r block) ([]byte, bool) {
	if r.Start < 0 || r.Size < 0 || r.Size > len(b.mem)-r.Start {
		return nil, false
	}
	return b.mem[r.Start:][:r.Size], true
}

// share returns a new descriptor for the buffer's memory. It fails while any process still has an earlier one,
// or a mapping that was made from it.
//
// Views of a buffer can outlive its connection, and a fork copies them, so only the kernel knows when the last
// is gone. Each descriptor therefore has its own open file description, with an exclusive lock that lasts
// until nothing refers to that description.
func (b *buffer) share() (fd int, err error) {
	fd, err = unix.Open(fmt.Sprint("/proc/self/fd/", b.mapping.FD()), unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return -1, err
	}
	if err := unix.Flock(fd, unix.LOCK_EX|unix.LOCK_NB); err != nil {
		_ = unix.Close(fd)
		return -1, err
	}
	return fd, nil
}

// free ends the agent's use of the buffer. The contents remain valid in the Python process, which has
// its own mapping.
func (b *buffer) free() {
	if b.pool != nil {
		b.pool.put(*b)
	} else {
		b.unmap()
	}
	*b = buffer{}
}

func (b *buffer) unmap() {
	if b.deregister != nil {
		_ = b.deregister()
	}
	if b.mapping != nil {
		_ = b.mapping.Free()
	}
}

// A registrar lets RDMA devices write to memory. A core.Client is one.
type registrar interface {
	RegistersMemory() bool
	RegisterMemory(mem []byte) (deregister func() error, err error)
}

type noDevices struct{ registrar }

func (noDevices) RegistersMemory() bool { return false }

// bufferIdleTime is how long a bufferPool keeps a buffer that no connection uses.
const bufferIdleTime = 30 * time.Second

// A bufferPool allocates and registers the buffers of one backend. It reuses the registered ones, because a
// loader starts new workers for each epoch, and registering a buffer takes longer than filling it. A reused
// buffer holds only data that was read or written with the same credentials.
//
// Idle buffers may never fit again, so they give way to new ones: the pool keeps no more memory locked than
// its connections have used at once.
type bufferPool struct {
	devices  registrar
	log      *slog.Logger
	warnOnce sync.Once

	mu   sync.Mutex
	idle []*idleBuffer // oldest first
	used int           // bytes of the reusable buffers that connections have
	peak int           // the maximum of used
}

type idleBuffer struct {
	buffer
	expiry *time.Timer
}

// get returns a buffer and a file descriptor for it, which the caller must close. The memory is a memfd, so it
// does not count against /dev/shm and cannot outlive its users.
func (p *bufferPool) get(size int) (b buffer, fd int, err error) {
	if b, fd, ok := p.reuse(size); ok {
		return b, fd, nil
	}
	// A device pins all of the buffer anyway. Python could not unmap a part of a reserved huge page.
	huge := size%rdma.ReservedPageSize == 0 && p.devices.RegistersMemory()
	options := rdma.MemoryOptions{Shareable: true, Writable: true, HugePages: huge}
	if b.mapping, err = rdma.AllocMemory("kvd-buffer", uint64(max(size, 0)), options); err != nil {
		return buffer{}, -1, fmt.Errorf("%w: map %d bytes of shared memory: %w", kvd.ErrExhausted, size, err)
	}
	b.mem = b.mapping.Bytes()[:size]
	if huge {
		b.mapping.Populate(0, b.mapping.Size())
	}
	p.register(&b)
	if b.deregister != nil {
		if fd, err := b.share(); err == nil {
			b.pool = p
			for _, surplus := range p.admit(size) {
				surplus.unmap()
			}
			return b, fd, nil
		}
	}
	return b, b.mapping.TakeFD(), nil
}

// admit counts a new buffer as used. It removes and returns the idle buffers that must give way.
func (p *bufferPool) admit(size int) (surplus []buffer) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.used += size
	p.peak = max(p.peak, p.used)
	room := p.peak - p.used
	for i, idle := range slices.Backward(p.idle) {
		if len(idle.mem) <= room {
			room -= len(idle.mem)
			continue
		}
		idle.expiry.Stop()
		p.idle = slices.Delete(p.idle, i, i+1)
		surplus = append(surplus, idle.buffer)
	}
	return surplus
}

// reuse is like get for an idle buffer. It prefers the newest, so that a surplus expires.
func (p *bufferPool) reuse(size int) (b buffer, fd int, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for i, idle := range slices.Backward(p.idle) {
		if len(idle.mem) != size {
			continue
		}
		if fd, err := idle.share(); err == nil {
			idle.expiry.Stop()
			p.idle = slices.Delete(p.idle, i, i+1)
			p.used += size
			return idle.buffer, fd, true
		}
	}
	return buffer{}, -1, false
}

// register lets any RDMA devices write to b, if necessary at the expense of the idle buffers. Reads work
// without that.
func (p *bufferPool) register(b *buffer) {
	if !p.devices.RegistersMemory() {
		return
	}
	var err error
	b.deregister, err = p.devices.RegisterMemory(b.mem)
	if err != nil && p.drain() > 0 {
		b.deregister, err = p.devices.RegisterMemory(b.mem)
	}
	if err != nil {
		p.warnOnce.Do(func() {
			p.log.Warn("failed to register a buffer; RDMA reads will need a copy", slog.Any("err", err))
		})
	}
}

// adopt registers a buffer of another pool, if it has memory, with p's devices instead. It is never reused.
func (p *bufferPool) adopt(b *buffer) {
	if b.deregister != nil {
		_ = b.deregister()
	}
	b.deregister = nil
	b.pool = nil
	if b.mem != nil {
		p.register(b)
	}
}

func (p *bufferPool) put(b buffer) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.used -= len(b.mem)
	idle := &idleBuffer{buffer: b}
	idle.expiry = time.AfterFunc(bufferIdleTime, func() { p.expire(idle) })
	p.idle = append(p.idle, idle)
}

// expire unmaps a buffer if it is still idle.
func (p *bufferPool) expire(idle *idleBuffer) {
	p.mu.Lock()
	i := slices.Index(p.idle, idle)
	if i < 0 {
		p.mu.Unlock()
		return
	}
	p.idle = slices.Delete(p.idle, i, i+1)
	p.mu.Unlock()
	idle.unmap()
}

// drain unmaps the idle buffers, and returns their number.
func (p *bufferPool) drain() int {
	p.mu.Lock()
	all := p.idle
	p.idle = nil
	p.mu.Unlock()
	for _, idle := range all {
		idle.expiry.Stop()
		idle.unmap()
	}
	return len(all)
}
