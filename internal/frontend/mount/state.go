package mount

import (
	"fmt"
	"math/rand/v2"
	"os"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/frontend/mount/filesystem"
	"github.com/kvd-io/kvd/internal/frontend/mount/fuseconn"
)

// The state file is shared memory that passes from one serving process to the next. It holds a
// stateHeader, then the buffers for the kernel's requests, and then the records of inodes. A
// process can be killed between any two instructions, so it keeps the file valid at all times
// instead of saving it on exit.
const (
	slotsOffset   = 64 << 10
	recordsOffset = slotsOffset + fuseconn.MaxSlots*fuseconn.SlotSize

	// idBits is the number of low bits of a FUSE node ID or file handle that a process serving the
	// mount may choose. The higher bits hold the count of processes that have served the mount, so
	// a new process never reissues an ID that the kernel still has from an earlier one.
	idBits = 40
)

type stateHeader struct {
	format     uint64 // see compat.MountState; zero in a new file
	generation uint64 // the number of serving processes so far
	slots      uint64 // the number of request buffers that have ever been used
	// rootNumber is the random inode number of the root directory, from which all other inode
	// numbers are derived. The same file thus has different numbers on two mounts, which lets a
	// mount recognize its own files among a process's descriptors.
	rootNumber uint64

	init     [256]byte // the kernel's INIT request, which it sends only once
	revision [256]byte
	timeline [kvd.MaxTimelineSize]byte
	readOnly bool
	point    [unix.PathMax]byte // the mount point; empty until the file system is mounted

	// lockedHandles lists the IDs of the file handles that hold locks. Unused elements are zero.
	lockedHandles [filesystem.MaxLockedHandles]uint64
}

// A state is a memory mapping of the state file's header and buffers for the kernel's requests.
// Package filesystem maps the inode records separately, because they grow.
type state struct {
	*stateHeader
	file *os.File
	mem  []byte
}

// NewState returns an empty state file, the shared memory that a [Supervisor] passes from one
// serving process to the next.
func NewState() (*os.File, error) {
	fd, err := unix.MemfdCreate("kvd-mount", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("create the mount's state: %w", err)
	}
	file := os.NewFile(uintptr(fd), "state")
	// The file is sparse, so only the pages that are used take memory.
	if err := file.Truncate(recordsOffset + filesystem.MinRecordBytes); err != nil {
		_ = file.Close()
		return nil, fmt.Errorf("create the mount's state: %w", err)
	}
	return file, nil
}

// openState maps the state file and increments its count of serving processes. No earlier serving
// process may still be using the file.
func openState(file *os.File) (*state, error) {
	mem, err := unix.Mmap(int(file.Fd()), 0, recordsOffset, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		return nil, fmt.Errorf("map the mount's state: %w", err)
	}
	s := &state{stateHeader: fuseconn.View[stateHeader](mem), file: file, mem: mem}
	if s.format != 0 {
		if err := compat.MountState.Check("its state", uint32(s.format)); err != nil {
			return nil, fmt.Errorf("take over the mount: %w", err)
		}
	}
	s.format = uint64(compat.MountState.Max)
	if s.generation == 0 {
		s.rootNumber = rand.Uint64() >> 1
	}
	s.generation++
	return s, nil
}

// requests returns the part of the state file that holds the kernel's unanswered requests.
func (s *state) requests() fuseconn.Memory {
	return fuseconn.Memory{Slots: s.mem[slotsOffset:], SlotsUsed: &s.slots, Init: s.init[:]}
}

// fileSystem returns the part of the state file that describes inodes and locks.
func (s *state) fileSystem() filesystem.State {
	return filesystem.State{
		File:          s.file,
		RecordsOffset: recordsOffset,
		LockedHandles: s.lockedHandles[:],
		BaseID:        s.generation << idBits,
		RootNumber:    s.rootNumber,
		Resumed:       s.point[0] != 0,
	}
}
