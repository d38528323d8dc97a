package arena

import "golang.org/x/sys/unix"

// populate maps b, an aligned range of at most hugePage bytes, as one huge page if possible.
// Otherwise every client process takes a page fault for each 64 KiB that it reads over shared
// memory, which costs almost as much as the copy.
//
// MADV_COLLAPSE (Linux 6.1) works without reserved huge pages and with the default shmem_enabled
// setting, but it rejects a range that has no page yet. All calls are best effort.
func populate(b []byte) {
	_ = unix.Madvise(b[:pageSize], unix.MADV_POPULATE_WRITE)
	_ = unix.Madvise(b, unix.MADV_COLLAPSE)
	_ = unix.Madvise(b, unix.MADV_POPULATE_WRITE)
}
