//go:build linux

package agent

import (
	"fmt"
	"log/slog"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/rdma"
)

// buffer is memory that the agent shares with a Python client. The zero value is an empty buffer.
type buffer struct {
	mapping    *rdma.Memory
	mem        []byte       // the requested part of mapping
	deregister func() error // undoes the RDMA registration; nil if registration failed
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

// alloc replaces the buffer's memory and returns a file descriptor for it, which the caller must
// close. The memory is a memfd, so it does not count against /dev/shm and cannot outlive its users.
func (b *buffer) alloc(size int, owner *backend) (fd int, err error) {
	b.free()
	// A device pins all of the buffer anyway. Python could not unmap a part of a reserved huge page.
	huge := size%rdma.HugePageSize == 0 && owner.client.RegistersMemory()
	options := rdma.MemoryOptions{Shareable: true, Writable: true, HugePages: huge}
	if b.mapping, err = rdma.AllocMemory("kvd-buffer", uint64(max(size, 0)), options); err != nil {
		return -1, fmt.Errorf("%w: map %d bytes of shared memory: %w", kvd.ErrExhausted, size, err)
	}
	b.mem = b.mapping.Bytes()[:size]
	if huge {
		b.mapping.Populate(0, b.mapping.Size())
	}
	b.register(owner)
	return b.mapping.TakeFD(), nil
}

// register lets the owner's RDMA devices write to the buffer. Reads work without that.
func (b *buffer) register(owner *backend) {
	var err error
	if b.deregister, err = owner.client.RegisterMemory(b.mem); err != nil {
		owner.pinWarn.Do(func() {
			owner.log.Warn("failed to register a buffer; RDMA reads will need a copy", slog.Any("err", err))
		})
	}
}

// free unmaps the buffer in the agent. The contents remain valid in the Python process, which has
// its own mapping.
func (b *buffer) free() {
	if b.deregister != nil {
		_ = b.deregister()
	}
	if b.mapping != nil {
		_ = b.mapping.Free()
	}
	*b = buffer{}
}
