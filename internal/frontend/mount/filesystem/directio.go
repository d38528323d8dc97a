package filesystem

import (
	"slices"
	"syscall"
)

// Direct I/O
//
// With direct I/O, the kernel passes a program's writes to the mount without copying them into the
// page cache. Three kinds of handles use it:
//
//   - Logs. The page cache would split a write at page boundaries, letting another host's append land
//     in the middle. It would also cache the bytes at this host's end of file, which is the wrong
//     offset if another host appends first.
//   - Handles that are open only for writing, as those of checkpoints are. Filling the page cache
//     would take most of the writer's CPU time, and evict the job's dataset. Such a handle cannot be
//     mapped, so it does not matter that kernels before Linux 6.6 refuse shared mappings with direct
//     I/O. A mount without a cluster does fill the page cache, because a bucket does not return the
//     parts of an unfinished upload to the file's other readers.
//   - Handles of an inode that has stale handles, as log.go describes.
//
// The file's other handles and its mappings still use the page cache, in which a direct write leaves
// stale pages. Not all kernels drop them, so the mount does before it answers the write. If a mapping
// has changed such a page, the kernel first writes the whole page back, which would undo the direct
// write. Until its pages are gone, a direct write therefore takes precedence over them.

// usesDirectIO reports whether a handle that is opened with the given flags bypasses the page cache.
func (f *file) usesDirectIO(flags uint32) bool {
	writeOnly := flags&(syscall.O_ACCMODE|syscall.O_APPEND) == syscall.O_WRONLY
	return f.isLog(flags) || (writeOnly && !f.tree.direct) || f.inodes.copyOf(f.node).hasStaleHandles()
}

// A directWrite is a write that has bypassed the page cache.
type directWrite struct {
	data []byte
	off  int64
}

// writeDirect writes p at off, and drops the pages that this makes stale.
func (f *file) writeDirect(p []byte, off int64) error {
	w := &directWrite{data: p, off: off}
	f.mu.Lock()
	f.directWrites = append(f.directWrites, w)
	err := f.writeLocked(p, off, false)
	f.mu.Unlock()

	f.dropRange(f.node, off, int64(len(p)))

	f.mu.Lock()
	defer f.mu.Unlock()
	f.directWrites = slices.DeleteFunc(f.directWrites, func(other *directWrite) bool { return other == w })
	return err
}

// writePages is like write for the pages that the kernel writes back from a mapping. It may modify p.
func (f *file) writePages(p []byte, off int64, appending bool) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, w := range f.directWrites {
		start := max(off, w.off)
		end := min(off+int64(len(p)), w.off+int64(len(w.data)))
		if start < end {
			copy(p[start-off:end-off], w.data[start-w.off:])
		}
	}
	return f.writeLocked(p, off, appending)
}
