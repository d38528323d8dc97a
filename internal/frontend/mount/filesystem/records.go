package filesystem

import (
	"fmt"
	"iter"
	"os"
	"sync/atomic"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/frontend/mount/fuseconn"
)

const (
	// MinRecordBytes is the initial size in bytes of the space in which the state file keeps copies
	// of the inodes across a restart.
	MinRecordBytes = 1 << 20
	// cellUnit is the granularity in bytes of cells, the spaces for inode records in the state
	// file. Rounding sizes up lets a free cell fit other records of similar size.
	cellUnit = 32
)

// A record holds an inode's fields in the state file, from which a restarted mount process rebuilds
// its inode table. The nameLen bytes of the inode's name follow the record in memory.
type record struct {
	parent, number, lookups, tag uint64
	size, modTime                int64
	digest                       digest
	flags                        recordFlags
	nameLen                      uint16
	readers                      uint32
}

type recordFlags uint16

const (
	recordDir recordFlags = 1 << iota
	recordAlias
	recordSymlink
	recordNamed
	recordUnlinked
	recordHasMarker
	recordDirty
	recordStaleHandles
)

func (r *record) attr() attr {
	return attr{
		isDir:     r.flags&recordDir != 0,
		isAlias:   r.flags&recordAlias != 0,
		isSymlink: r.flags&recordSymlink != 0,
		tag:       r.tag,
		size:      r.size,
		modTime:   r.modTime,
	}
}

// A cell is the space for one inode record and its name in the state file. Cells lie back to back,
// and a cell keeps its size when it is reused.
type cell struct {
	// id is the inode's node ID, or zero if the cell is free. recordStore.add sets id only after it
	// has written the rest of the cell, so a crash in between leaves a free cell instead of a
	// partial record.
	id       atomic.Uint64
	capacity uint64 // the cell's size in bytes; zero marks the end of the cells
	record
}

const cellHeaderSize = int(unsafe.Sizeof(cell{}))

// A cellRef refers to a cell, the space for one inode record, by its offset in recordStore.mem plus
// one. The zero value refers to no cell.
type cellRef int

// A recordStore keeps inode records in the state file. A record is never changed in place: the new
// one is added before the old one is removed, so a crash leaves at least one of them intact. A
// recordStore is not safe for concurrent use.
type recordStore struct {
	file   *os.File
	offset int64 // the position of mem in file
	mem    []byte
	end    int               // the offset after the last cell
	free   map[int][]cellRef // the free cells, by their size in bytes
}

func openRecords(file *os.File, offset int64) (*recordStore, error) {
	info, err := file.Stat()
	if err != nil {
		return nil, err
	}
	size := int(info.Size() - offset)
	mem, err := unix.Mmap(int(file.Fd()), offset, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		return nil, fmt.Errorf("map the mount's state: %w", err)
	}
	s := &recordStore{file: file, offset: offset, mem: mem, free: map[int][]cellRef{}}
	for s.end+cellHeaderSize <= len(mem) {
		ref := cellRef(s.end + 1)
		c := s.cell(ref)
		if c.capacity == 0 {
			break
		}
		if c.id.Load() == 0 {
			s.remove(ref)
		}
		s.end += int(c.capacity)
	}
	return s, nil
}

func (s *recordStore) cell(ref cellRef) *cell { return fuseconn.View[cell](s.mem[ref-1:]) }

func (s *recordStore) name(ref cellRef) []byte {
	return s.mem[int(ref)-1+cellHeaderSize:][:s.cell(ref).nameLen]
}

// all yields the cells of the state file that hold an inode's record.
func (s *recordStore) all() iter.Seq2[cellRef, *cell] {
	return func(yield func(cellRef, *cell) bool) {
		for offset := 0; offset < s.end; {
			ref := cellRef(offset + 1)
			c := s.cell(ref)
			offset += int(c.capacity)
			if c.id.Load() != 0 && !yield(ref, c) {
				return
			}
		}
	}
}

// add stores the record of the inode with the given node ID and name. It returns zero if the state
// file cannot grow. The inode is then unknown to the next serving process, which answers ESTALE for
// it.
func (s *recordStore) add(id uint64, r record, name string) cellRef {
	units := (cellHeaderSize + len(name) + cellUnit - 1) / cellUnit
	ref := s.allocate(units * cellUnit)
	if ref == 0 {
		return 0
	}
	c := s.cell(ref)
	c.record = r
	c.nameLen = uint16(len(name))
	copy(s.name(ref), name)
	c.id.Store(id)
	return ref
}

func (s *recordStore) allocate(size int) cellRef {
	if free := s.free[size]; len(free) > 0 {
		s.free[size] = free[:len(free)-1]
		return free[len(free)-1]
	}
	if s.end+size > len(s.mem) && s.grow() != nil {
		return 0
	}
	ref := cellRef(s.end + 1)
	s.cell(ref).capacity = uint64(size)
	s.end += size
	return ref
}

func (s *recordStore) grow() error {
	size := 2 * len(s.mem)
	if err := s.file.Truncate(s.offset + int64(size)); err != nil {
		return err
	}
	mem, err := unix.Mremap(s.mem, size, unix.MREMAP_MAYMOVE)
	if err == nil {
		s.mem = mem
	}
	return err
}

func (s *recordStore) remove(ref cellRef) {
	if ref == 0 {
		return
	}
	c := s.cell(ref)
	c.id.Store(0)
	s.free[int(c.capacity)] = append(s.free[int(c.capacity)], ref)
}

// saveLocked writes n to the state file, from which a restarted mount process rebuilds its inode
// table. Call it after modifying n and before answering the kernel. Otherwise a crash could leave
// the kernel using an inode that the restarted process does not know, or knows in an older form.
func (t *inodeTable) saveLocked(n *inode) {
	if t.records == nil || t.byID[n.id] != n || n.id == rootID {
		return
	}
	r := record{
		parent:  n.parent.id,
		number:  n.number,
		lookups: n.lookups,
		tag:     n.tag,
		size:    n.size,
		modTime: n.modTime,
		digest:  n.digest,
		readers: n.readers,
	}
	set := func(flag recordFlags, on bool) {
		if on {
			r.flags |= flag
		}
	}
	set(recordDir, n.isDir)
	set(recordAlias, n.isAlias)
	set(recordSymlink, n.isSymlink)
	set(recordNamed, t.byDentry[n.dentry] == n)
	set(recordUnlinked, n.unlinked)
	set(recordHasMarker, n.hasMarker)
	set(recordDirty, t.dirty[n])
	set(recordStaleHandles, n.hasStaleHandles())
	old := n.saved
	n.saved = t.records.add(n.id, r, n.name)
	t.records.remove(old)
}

// restore fills a new table with the inodes that the previous serving process saved in records, and
// keeps records up to date from then on. New inodes get IDs above baseID. restore returns the files
// that had uncommitted changes, which are lost.
func (t *inodeTable) restore(records *recordStore, baseID uint64) (lost []*inode) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.records = records
	t.lastID = baseID
	for ref, c := range records.all() {
		id := c.id.Load()
		if t.byID[id] != nil {
			// The state file has two records of this inode, because the previous mount process
			// crashed after adding an updated record and before removing the old one. That process
			// had not yet told the kernel of the update, so either record is consistent with what
			// the kernel knows, and the second one found can be dropped.
			records.remove(ref)
			continue
		}
		t.byID[id] = &inode{
			id:        id,
			number:    c.number,
			dentry:    dentry{name: string(records.name(ref))},
			attr:      c.attr(),
			digest:    c.digest,
			lookups:   c.lookups,
			readers:   c.readers,
			unlinked:  c.flags&recordUnlinked != 0,
			hasMarker: c.flags&recordHasMarker != 0,
			saved:     ref,
		}
		if c.flags&recordStaleHandles != 0 {
			t.byID[id].firstHandle = baseID // the record does not say which handles were stale
		}
	}
	for _, n := range t.byID {
		if n.id != rootID {
			n.parent = t.byID[records.cell(n.saved).parent]
		}
	}
	root := t.byID[rootID]
	for _, n := range t.byID {
		switch {
		case n == root:
		case !n.withinLocked(root):
			// A directory above this inode has no saved record, which means that the kernel has
			// forgotten that directory. The kernel keeps a directory while it uses anything below
			// it, so it has forgotten this inode too, and the FORGET request was lost in a crash.
			delete(t.byID, n.id)
			records.remove(n.saved)
		case records.cell(n.saved).flags&recordDirty != 0:
			n.tag = 0
			t.saveLocked(n)
			lost = append(lost, n)
		case records.cell(n.saved).flags&recordNamed != 0:
			t.byDentry[n.dentry] = n
		}
	}
	return lost
}
