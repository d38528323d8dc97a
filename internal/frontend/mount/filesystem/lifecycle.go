package filesystem

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/frontend/mount/fuseconn"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// commitTimeout bounds the wait for committing the logs when the mount stops or restarts.
const commitTimeout = 10 * time.Second

// digestTimeout bounds the time that FS.SaveDigests spends hashing open files before a planned
// restart of the mount. Programs' system calls on the mount block during that time.
const digestTimeout = 5 * time.Second

// maxDigested is the size in bytes of the largest open file that FS.SaveDigests hashes before a
// planned restart of the mount. Logs are exempt from the limit.
const maxDigested = 64 << 20

// CheckRead lists the root directory once. A new mount calls it to report a problem that programs
// would otherwise see only as an error number.
func (fs *FS) CheckRead(ctx context.Context) (empty bool, err error) {
	var skipped kvd.Skipped
	first := fs.tree.client.List(ctx, []byte(fs.cfg.Prefix),
		core.Delimiter([]byte("/")), core.Limit(1), core.KeysOnly(), core.CountSkipped(&skipped))
	empty = true
	for _, err := range first {
		if err != nil {
			return false, err
		}
		empty = false
	}
	return empty && skipped.Count == 0, nil
}

// HiddenNames describes the names under prefix that the origin had when c's revision was listed, but that a mount
// would not show. It counts names that are too long for a file system only if readAll is set, because finding those
// takes the whole listing.
func HiddenNames(ctx context.Context, c *core.Client, prefix string, readAll bool) (kvd.Skipped, error) {
	listing, err := c.Listing(ctx, []byte(prefix))
	if err != nil {
		return kvd.Skipped{}, err
	}
	hidden, err := listing.Skipped(ctx)
	if err != nil || !readAll {
		return hidden, err
	}
	for item, err := range c.List(ctx, []byte(prefix), core.KeysOnly()) {
		if err != nil {
			return kvd.Skipped{}, err
		}
		for name := range bytes.SplitSeq(item.Key[len(prefix):], []byte("/")) {
			if len(name) > maxName {
				hidden.Count++
				hidden.Example = fmt.Sprintf("%q: a file name can have at most %d bytes", item.Key, maxName)
				break
			}
		}
	}
	return hidden, nil
}

// CheckSpool returns an error unless files can be created in the spool directory.
func (fs *FS) CheckSpool() error {
	f, err := fs.spool.createFile()
	if err != nil {
		return err
	}
	return f.Close()
}

// NewDispatcher returns the dispatcher through which conn passes its requests to fs.
func (fs *FS) NewDispatcher(conn *fuseconn.Conn) *fuseconn.Dispatcher {
	return conn.NewDispatcher(restoredHandles{fs}, fuseconn.Options{
		CacheSymlinks: fs.immutable,
		ForwardLocks:  keepsLocks(fs.cfg),
	})
}

// Start starts the file system's background work, which runs until ctx is done.
func (fs *FS) Start(ctx context.Context) {
	go fs.limitInodes(ctx)
	if fs.immutable {
		go fs.keepRevision(ctx)
	}
}

// Idle reports whether no file has uncommitted writes, no rename is running, and nothing has been modified
// through this mount for at least d.
func (fs *FS) Idle(d time.Duration) bool { return len(fs.names.running()) == 0 && fs.inodes.isIdle(d) }

// CheckRenames returns an error for each directory that would be partly renamed if the mount stopped now.
func (fs *FS) CheckRenames() error {
	var errs []error
	for _, r := range fs.names.running() {
		if n := fs.inodes.at(r.from); n != nil && fs.inodes.copyOf(n).isDir {
			command := fs.tree.finishCommand(fs.inodes.key(n), fs.keyOf(r.to, attr{isDir: true}))
			errs = append(errs, fmt.Errorf("stop: %s: %s", partlyRenamed, command))
		}
	}
	return errors.Join(errs...)
}

// CommitLogs commits the files that are open for appending, or as a standard output or error. It
// returns an error after commitTimeout instead of waiting through an outage.
func (fs *FS) CommitLogs() error {
	result := make(chan error, 1)
	go func() {
		var errs []error
		for _, h := range fs.handles.all() {
			if h.commitsAtStop() {
				errs = append(errs, h.file.commit())
			}
		}
		result <- errors.Join(errs...)
	}()
	select {
	case err := <-result:
		return err
	case <-time.After(commitTimeout):
		return fmt.Errorf("commit the open logs: no response within %v", commitTimeout)
	}
}

// SaveDigests prepares for a planned restart of the mount by saving hashes of the open files'
// contents for the next serving process. If another host appends to a file during the restart, the
// hash lets that process verify that the old bytes are unchanged and keep serving the open file.
// Without a hash, programs that have such a file open get ESTALE.
//
// SaveDigests first hashes this mount's logs, and then the other open files of up to maxDigested
// bytes. It returns after digestTimeout at the latest.
func (fs *FS) SaveDigests() {
	if !fs.isWritten(fs.inodes.get(fuse.FUSE_ROOT_ID)) {
		return
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for _, h := range fs.handles.all() {
			if h.log {
				h.file.saveDigest()
			}
		}
		for _, f := range fs.files.acquireBelow(fs.inodes.get(rootID)) {
			if fs.inodes.copyOf(f.node).size <= maxDigested {
				f.saveDigest()
			}
			fs.files.release(f)
		}
	}()
	select {
	case <-done:
	case <-time.After(digestTimeout):
	}
}

// BusyKeys returns the sorted keys of the files whose users would get errors if the mount restarted
// now: files that are locked, open for writing, or open although they were removed. A file that
// is open only for appending survives a restart, and is omitted unless it has been removed.
func (fs *FS) BusyKeys() (keys []string) {
	for _, h := range fs.handles.all() {
		if h.writable && (!h.log || fs.inodes.copyOf(h.file.node).unlinked) {
			keys = append(keys, fs.inodes.key(h.file.node))
		}
	}
	for n := range fs.removed.Range {
		keys = append(keys, fs.inodes.key(n.(*inode)))
	}
	for _, l := range fs.locks.all() {
		keys = append(keys, l.key)
	}
	slices.Sort(keys)
	return slices.Compact(keys)
}

// DirtyKeys returns the sorted keys of the files that have uncommitted changes.
func (fs *FS) DirtyKeys() (keys []string) {
	for _, n := range fs.inodes.dirtyBelow(fs.inodes.get(rootID)) {
		keys = append(keys, fs.inodes.key(&n))
	}
	slices.Sort(keys)
	return keys
}

// keepRevision lists the mounted revision periodically until ctx is done. The cluster deletes a
// revision that has no tag and appears unused, and it cannot see the reads that the kernel answers
// from its cache.
func (fs *FS) keepRevision(ctx context.Context) {
	for syncutil.Sleep(ctx, revisionUseInterval) {
		// The listing only tells the cluster that the mounted revision is still in use. An error is
		// ignored, because the next attempt comes hours before the cluster could delete that
		// revision.
		_, _ = fs.tree.list(fs.cfg.Prefix, "", 1)
	}
}

// limitInodes asks the kernel to forget inodes whenever there are more than Config.MaxInodes, until
// ctx is done. Otherwise the kernel would keep them until the host runs short of memory.
func (fs *FS) limitInodes(ctx context.Context) {
	const interval, batch = 100 * time.Millisecond, 4096
	for syncutil.Sleep(ctx, interval) {
		for excess := fs.inodes.len() - fs.cfg.MaxInodes; excess > 0; excess -= batch {
			fs.evict(fs.inodes.pickRandom(min(excess, batch)))
		}
	}
}

// evict asks the kernel to forget each of the given inodes that is not in use.
func (fs *FS) evict(nodes []*inode) {
	ids := make([]uint64, len(nodes))
	for i, n := range nodes {
		ids[i] = n.id
	}
	if fs.kernel.PruneNotify(ids) != fuse.ENOSYS {
		return
	}
	// Kernels before Linux 6.18 cannot prune inodes, so invalidate the names instead. Skip
	// directories, because invalidating one would break getcwd for the processes inside it.
	for _, node := range nodes {
		if n := fs.inodes.copyOf(node); !n.isDir {
			fs.kernel.EntryNotify(n.parent.id, n.name)
		}
	}
}
