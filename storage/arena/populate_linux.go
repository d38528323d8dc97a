package arena

import "golang.org/x/sys/unix"

// populate maps the pages of b with one system call instead of a page fault for each. It has no
// effect before Linux 5.14.
func populate(b []byte) { _ = unix.Madvise(b, unix.MADV_POPULATE_WRITE) }
