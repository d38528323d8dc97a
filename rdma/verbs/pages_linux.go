package verbs

import "golang.org/x/sys/unix"

// populate prefaults b, which makes registration much faster. It has no effect before Linux 5.14.
func populate(b []byte) { _ = unix.Madvise(b, unix.MADV_POPULATE_WRITE) }
