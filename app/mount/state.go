package mount

import (
	"fmt"
	"math/rand/v2"
	"os"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/app/mount/filesystem"
	"github.com/kvd-io/kvd/app/mount/fuseconn"
)

// The state file is shared memory that passes from one serving process to the next. It holds a
// stateHeader, then the slots for requests, and then the records of inodes. A process can be killed
// between any two instructions, so the file is valid at all times, and is never written on exit.
const (
	// stateFormat changes with the layout of the file, with the meaning of what it holds, and with
	// the capabilities that are negotiated with the kernel.
	stateFormat = 5

	slotsOffset   = 64 << 10
	recordsOffset = slotsOffset + fuseconn.MaxSlots*fuseconn.SlotSize

	// idBits is the size of the range of node and handle IDs that each serving process has to
	// itself.
	idBits = 40
)

type stateHeader struct {
	format     uint64
	generation uint64 // the number of serving processes so far
	slots      uint64 // the number of slots that have ever been used
	// rootNumber is random, and all inode numbers derive from it. Equal files on two mounts thus
	// have different numbers, which process.hasWritable relies on.
	rootNumber uint64

	init     [256]byte // the kernel's INIT request, which it sends only once
	revision [256]byte
	readOnly bool
	point    [unix.PathMax]byte // empty until the file system is mounted

	lockedHandles [filesystem.MaxLockedHandles]uint64 // see holderTable
}

// A state is a mapping of the state file, without the records.
type state struct {
	*stateHeader
	file *os.File
	mem  []byte
}

// NewState returns an empty state file for a [Supervisor].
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

// openState begins a new generation. No earlier process may still use the file.
func openState(file *os.File) (*state, error) {
	mem, err := unix.Mmap(int(file.Fd()), 0, recordsOffset, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		return nil, fmt.Errorf("map the mount's state: %w", err)
	}
	s := &state{stateHeader: fuseconn.View[stateHeader](mem), file: file, mem: mem}
	if s.format != 0 && s.format != stateFormat {
		return nil, fmt.Errorf("take over the mount: its state has format %d, and this kvd needs %d; "+
			"unmount it to upgrade",
			s.format, stateFormat)
	}
	s.format = stateFormat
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
	}
}
