package filesystem

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Removing a file that is open
//
// On a local disk, a file outlives its name for as long as it is open or mapped. Programs rely on that. For
// example, a trainer maps the weights of the checkpoint from which it resumes, and later deletes that checkpoint
// as it saves new ones. If its next page fault failed, it would die of SIGBUS.
//
// A bucket keeps nothing of a deleted object. Before the mount removes or replaces a file that is open for reading,
// it therefore copies the contents to the spool directory. The copy becomes the file's writeBuffer, which is never
// committed, and lasts until the last reader has gone. If there is no room for the copy, the call fails and the
// file stays. A namespace without an origin needs no copy, because a Reader keeps its chunks in the cluster.
//
// Only the free space of the disk limits the copies. Config.SpoolBytes does not, because a checkpoint is often larger,
// and its copy would leave no room for the writes of the next one.
//
// Moving the object to a hidden key, as NFS does, would need no local space. But a crash would leave that object
// behind for good, and the clients of a cluster cannot write hidden keys.

// errInUse means that a file was not removed because its readers would have lost it.
var errInUse = errors.New("a program has the file open or mapped, and the mount failed to keep a copy for it")

// canRead reports whether an open with the given flags can read or map the file.
func canRead(flags uint32) bool { return flags&syscall.O_ACCMODE != syscall.O_WRONLY }

// keepingReadable calls remove, which removes or replaces the name l, and keeps the file of that name readable for
// the programs that have it open. locked must include that file, if the kernel knows one.
func (fs *FS) keepingReadable(l dentry, locked []*file, remove func() error) error {
	n := fs.inodes.at(l)
	i := slices.IndexFunc(locked, func(f *file) bool { return f.node == n })
	if i < 0 || !locked[i].hasReaders() {
		return remove()
	}
	f := locked[i]
	spooled, err := f.copyLocked()
	// The kernel reports a close only after it has returned, so a program may have closed the file already.
	if err != nil && !f.awaitNoReaders() {
		return fmt.Errorf("%w: %w", errInUse, err)
	}
	err = remove()
	if !fs.inodes.copyOf(f.node).unlinked {
		if spooled != nil {
			spooled.close()
		}
		return err
	}
	if spooled != nil {
		f.closeLocked()
		f.writeBuf = spooled
	}
	// A handle from before a restart of the mount holds no reference to the file.
	fs.removed.Store(f.node, fs.files.acquire(f.node))
	fs.releaseRemoved(f.node)
	return err
}

// releaseRemoved releases what keepingReadable has kept of an inode, unless it still has readers.
func (fs *FS) releaseRemoved(n *inode) {
	if fs.inodes.copyOf(n).readers > 0 {
		return
	}
	if f, ok := fs.removed.LoadAndDelete(n); ok {
		fs.files.releaseNow(f.(*file))
	}
}

func (f *file) hasReaders() bool { return f.inodes.copyOf(f.node).readers > 0 }

// awaitNoReaders waits briefly for the file's readers to be released, and reports whether they were.
func (f *file) awaitNoReaders() bool {
	const attempts = 10
	for i := 0; i < attempts && f.hasReaders(); i++ {
		time.Sleep(releaseGrace / attempts)
	}
	return !f.hasReaders()
}

// copyLocked returns a buffer that has the file's contents in the spool directory. It returns nil if the file needs
// no copy, or cannot be read even now.
func (f *file) copyLocked() (*writeBuffer, error) {
	if f.inodes.copyOf(f.node).size == 0 {
		return nil, nil
	}
	if err := f.loadLocked(); err != nil || f.tree.client.Origin() == "" {
		return nil, ifTemporary(err)
	}
	source := f.writeBuf
	switch {
	case source == nil:
		source = newWriteBuffer(f.tree, f.spool, "", f.base, always)
	case min(source.baseLen, source.original.Size) == 0:
		return nil, nil // none of the contents come from the key
	}
	if err := f.copies.checkFreeSpace(source.size); err != nil {
		return nil, err
	}
	if err := source.rewindIfStreamed(0); err != nil {
		return nil, ifTemporary(f.discardLocked(err))
	}
	spooled := newWriteBuffer(f.tree, f.copies, "", nil, always)
	complete, err := f.fill(spooled, source)
	if complete && f.appendBuf != nil {
		err = spooled.write(f.appendBuf.data, spooled.size)
	}
	if !complete || err != nil {
		spooled.close()
		return nil, err
	}
	return spooled, nil
}

// fill copies source to an empty buffer. It stops early if source cannot be read, or the last reader has gone.
func (f *file) fill(spooled, source *writeBuffer) (complete bool, err error) {
	contents := io.NewSectionReader(source, 0, source.size)
	buf := make([]byte, min(source.size, copyBufferSize))
	for spooled.size < source.size && f.hasReaders() {
		part := clip(buf, spooled.size, source.size)
		if _, err := io.ReadFull(contents, part); err != nil {
			return false, ifTemporary(err)
		}
		if err := spooled.write(part, spooled.size); err != nil {
			return false, err
		}
	}
	return spooled.size == source.size, nil
}

// ifTemporary returns the error of a read if a later read might succeed, and otherwise nil. A file that is
// unreadable anyway, as after another host has replaced it, must not be impossible to remove.
func ifTemporary(err error) error {
	if core.Retryable(err) || errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	return nil
}
