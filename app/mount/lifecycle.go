package mount

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/kvd-io/kvd/internal/syncutil"
)

// commitTimeout bounds the last commits of a process.
const commitTimeout = 10 * time.Second

// digestTimeout bounds the time for which calls wait while a planned restart hashes open files.
const digestTimeout = 5 * time.Second

// maxDigested is the size in bytes of the largest file that a planned restart hashes for its
// readers.
const maxDigested = 64 << 20

// check reports the problems that would otherwise appear only as an error number in some program.
func (fs *fileSystem) check(point Point) error {
	bounded := fs.tree
	bounded.timeout = min(bounded.timeout, checkTimeout)
	if _, err := bounded.list(fs.cfg.Prefix, "", 1); err != nil {
		return fmt.Errorf("read %s: %w", fs.cfg.Source, err)
	}
	if fs.cfg.ReadOnly {
		return nil
	}
	fs.prefetchDirAttr(fs.inodes.get(rootID))
	if point.Covers(fs.cfg.SpoolDir) {
		return fmt.Errorf("use the spool directory: %s is inside the mount point; choose another with --spool-dir",
			fs.cfg.SpoolDir)
	}
	f, err := fs.spool.createFile()
	if err != nil {
		return fmt.Errorf("use the spool directory: %w; choose another with --spool-dir", err)
	}
	return f.Close()
}

// commitLogs commits the files that are open for appending. It does not wait through an outage.
func (m *Mount) commitLogs() error {
	result := make(chan error, 1)
	go func() {
		var errs []error
		for _, h := range m.fs.handles.all() {
			if h.appending {
				errs = append(errs, h.file.commit())
			}
		}
		result <- errors.Join(errs...)
	}()
	select {
	case err := <-result:
		return err
	case <-time.After(commitTimeout):
		return fmt.Errorf("commit the files that are open for appending: no response within %v", commitTimeout)
	}
}

// saveDigests hashes the open files that other hosts may append to during a restart: the logs that
// are written here, and then the small files. One that is left out gets ESTALE if it does grow.
func (m *Mount) saveDigests() {
	if !m.fs.followsAppends {
		return
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for _, h := range m.fs.handles.all() {
			if h.log {
				h.file.saveDigest()
			}
		}
		for _, f := range m.fs.files.acquireBelow(m.fs.inodes.get(rootID)) {
			if m.fs.inodes.copyOf(f.node).size <= maxDigested {
				f.saveDigest()
			}
			m.fs.files.release(f)
		}
	}()
	select {
	case <-done:
	case <-time.After(digestTimeout):
	}
}

// beingWritten returns the keys of the files whose writers or locks would fail after a restart.
func (m *Mount) busyKeys() (keys []string) {
	for _, h := range m.fs.handles.all() {
		if h.writable && (!h.log || m.fs.inodes.copyOf(h.file.node).unlinked) {
			keys = append(keys, m.fs.inodes.key(h.file.node))
		}
	}
	for _, l := range m.fs.locks.all() {
		keys = append(keys, l.key)
	}
	slices.Sort(keys)
	return slices.Compact(keys)
}

// unfinished returns the keys of the files that have uncommitted changes.
func (m *Mount) dirtyKeys() (keys []string) {
	inodes := m.fs.inodes
	for _, n := range inodes.dirtyBelow(inodes.get(rootID)) {
		keys = append(keys, inodes.key(&n))
	}
	slices.Sort(keys)
	return keys
}

// keepRevision uses the revision regularly until ctx is done. The cluster collects one that has no tag
// and is not used, and it does not see the reads that the kernel answers.
func (fs *fileSystem) keepRevision(ctx context.Context) {
	for syncutil.Sleep(ctx, revisionUseInterval) {
		_, _ = fs.tree.list(fs.cfg.Prefix, "", 1) // the next round tries again
	}
}

// limitInodes asks the kernel to forget inodes whenever there are too many, until ctx is done. Left to
// itself, the kernel keeps them until the host runs short of memory.
func (fs *fileSystem) limitInodes(ctx context.Context) {
	const interval, batch = 100 * time.Millisecond, 4096
	for syncutil.Sleep(ctx, interval) {
		for excess := fs.inodes.len() - fs.cfg.MaxInodes; excess > 0; excess -= batch {
			fs.evict(fs.inodes.pickRandom(min(excess, batch)))
		}
	}
}

// evict asks the kernel to forget those of the inodes that are not in use.
func (fs *fileSystem) evict(nodes []*inode) {
	ids := make([]uint64, len(nodes))
	for i, n := range nodes {
		ids[i] = n.id
	}
	if fs.kernel.PruneNotify(ids) != fuse.ENOSYS {
		return
	}
	// Before Linux 6.18, only names can be invalidated. Doing that to a directory would break getcwd
	// for the processes inside it.
	for _, node := range nodes {
		if n := fs.inodes.copyOf(node); !n.isDir {
			fs.kernel.EntryNotify(n.parent.id, n.name)
		}
	}
}
