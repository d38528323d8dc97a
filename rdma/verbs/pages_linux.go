package verbs

import (
	"fmt"
	"unsafe"

	"golang.org/x/sys/unix"
)

// mapTiles fills an address range with repeated mappings of one small file. The size parameter is
// the length of the range and tile is the length of the file, both in bytes.
func mapTiles(size, tile uint64) (b []byte, free func(), err error) {
	fd, err := unix.MemfdCreate("kvd-trial", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, nil, fmt.Errorf("create memfd: %w", err)
	}
	defer func() { _ = unix.Close(fd) }() // the mappings outlive the descriptor
	if err := unix.Ftruncate(fd, int64(tile)); err != nil {
		return nil, nil, fmt.Errorf("reserve %d bytes: %w", tile, err)
	}
	base, err := unix.MmapPtr(-1, 0, nil, uintptr(size), unix.PROT_NONE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS|unix.MAP_NORESERVE)
	if err != nil {
		return nil, nil, fmt.Errorf("reserve %d bytes of address space: %w", size, err)
	}
	free = func() { _ = unix.MunmapPtr(base, uintptr(size)) }
	for at := uint64(0); at < size; at += tile {
		n := min(tile, size-at)
		if _, err := unix.MmapPtr(fd, 0, unsafe.Add(base, at), uintptr(n), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED|unix.MAP_FIXED); err != nil {
			free()
			return nil, nil, fmt.Errorf("map %d bytes: %w", n, err)
		}
	}
	return unsafe.Slice((*byte)(base), size), free, nil
}

// populate prefaults b, which makes registration much faster. It has no effect before Linux 5.14.
func populate(b []byte) { _ = unix.Madvise(b, unix.MADV_POPULATE_WRITE) }
