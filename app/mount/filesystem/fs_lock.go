package filesystem

import (
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/app/mount/fuseconn"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/backoff"
)

const (
	// releaseGrace is how long a call that must not block still waits for a lock. The kernel reports the
	// close that ends a lock only after it has returned, so the holder may think that it has let go.
	releaseGrace = 250 * time.Millisecond
	// maxLockPoll bounds the mean time between two requests for a lock that another host holds.
	maxLockPoll = 150 * time.Millisecond
	// parallelChecks is the number of cached names that are checked at a time.
	parallelChecks = 32
	// lastByte ends a lock that reaches to the end of any file.
	lastByte = math.MaxInt64
)

// keepsLocks reports whether a mount keeps its programs' locks. If not, the kernel does, for each
// inode: they guard no write, and thousands of them neither postpone a restart nor end in a crash.
func keepsLocks(cfg Config) bool { return !cfg.ReadOnly }

// sharesLocks reports whether a mount's locks exclude other hosts. Only then do they pass files
// from one holder to the next, which takes requests that may wait for the origin.
func sharesLocks(cfg Config) bool { return !cfg.ReadOnly && cfg.Control == nil }

// lockOf returns the lock that a request describes.
func (fs *FS) lockOf(in *fuse.LkIn) lock {
	l := lock{
		owner:  lockOwner{id: in.Owner, flock: in.LkFlags&fuse.LK_FLOCK != 0},
		handle: in.Fh,
		node:   fs.inodes.get(in.NodeId),
		key:    fs.inodes.key(fs.inodes.get(in.NodeId)),
		start:  in.Lk.Start,
		end:    in.Lk.End,
		pid:    in.Lk.Pid,
	}
	switch in.Lk.Typ {
	case syscall.F_RDLCK:
		l.mode = client.Shared
	case syscall.F_WRLCK:
		l.mode = client.Exclusive
	}
	return l
}

// GetLk describes another host's lock as one of the whole file, without a process.
func (fs *FS) GetLk(_ <-chan struct{}, in *fuse.LkIn, out *fuse.LkOut) fuse.Status {
	want := fs.lockOf(in)
	found, local := fs.locks.conflict(want)
	var err error
	if !local {
		ctx, cancel := fs.tree.context()
		defer cancel()
		found.end = lastByte
		found.mode, err = fs.locks.service.ConflictingLock(ctx, []byte(want.key), want.mode)
	}
	types := [...]uint32{
		client.Unlocked:  syscall.F_UNLCK,
		client.Shared:    syscall.F_RDLCK,
		client.Exclusive: syscall.F_WRLCK,
	}
	out.Lk = fuse.FileLock{Start: found.start, End: found.end, Typ: types[found.mode], Pid: found.pid}
	return fs.status("test a lock", want.node, err)
}

func (fs *FS) SetLk(_ <-chan struct{}, in *fuse.LkIn) fuse.Status {
	return fs.setLock(context.Background(), in, time.After(releaseGrace))
}

// SetLkw returns EINTR for any signal, as on a local disk.
func (fs *FS) SetLkw(interrupted <-chan struct{}, in *fuse.LkIn) fuse.Status {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go func() {
		select {
		case <-interrupted:
			cancel()
		case <-ctx.Done():
		}
	}()
	return fs.setLock(ctx, in, nil)
}

// A lockCall is a call to setLock that is running. It outlives its handle if the caller is killed.
type lockCall struct {
	handle   uint64
	released atomic.Bool
}

// setLock waits for other owners until giveUp is ready.
func (fs *FS) setLock(ctx context.Context, in *fuse.LkIn, giveUp <-chan time.Time) fuse.Status {
	want := fs.lockOf(in)
	unlocksAll := want.mode == client.Unlocked && want.start == 0 && want.end == lastByte
	if fs.locks.handles.isLost(in.Fh, unlocksAll) {
		return fs.status("use a lock", want.node, errLockLostInRestart)
	}
	call := &lockCall{handle: in.Fh}
	defer fs.lockCalls.remove(fs.lockCalls.add(call))
	f := fs.files.acquire(want.node)
	defer fs.files.release(f)
	if want.mode == client.Unlocked {
		return fs.status("unlock", f.node, fs.unlock(want))
	}
	if sharesLocks(fs.cfg) {
		f.markContended()
	}
	var err error
	switch held := fs.locks.superseded(want); {
	case held > want.mode:
		err = fs.commitBeforeUnlock(f.node, held)
	case held == client.Shared && want.mode == client.Exclusive && want.owner.flock:
		// As in Linux, so that two owners that both ask for more do not wait for each other.
		err = fs.unlock(want)
	}
	if err == nil {
		err = fs.awaitLock(ctx, want, giveUp)
	}
	switch {
	case errors.Is(err, client.ErrLocked):
		return fuse.EAGAIN
	case err != nil && ctx.Err() != nil:
		return fuse.EINTR
	case err != nil:
		return fs.status("lock", f.node, err)
	}
	if sharesLocks(fs.cfg) {
		err = errors.Join(f.refresh(), fs.refreshNames(f.node))
	}
	switch {
	case call.released.Load():
		err = fs.locks.drop(in.Fh)
	case err != nil:
		want.mode = client.Unlocked
		err = errors.Join(err, fs.locks.set(context.Background(), want))
	}
	return fs.status("lock", f.node, err)
}

func (fs *FS) awaitLock(ctx context.Context, want lock, giveUp <-chan time.Time) error {
	delay := backoff.Backoff{Min: 2 * time.Millisecond, Max: maxLockPoll, Jitter: rand.Float64}
	for {
		released := fs.locks.changed.Changed()
		attempt, cancel := context.WithTimeout(ctx, fs.tree.timeout)
		err := fs.locks.set(attempt, want)
		cancel()
		if !errors.Is(err, client.ErrLocked) {
			return err
		}
		select {
		case <-released:
		case <-time.After(delay.Next()):
		case <-giveUp:
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// unlock releases an owner's locks in a range, whatever it returns.
func (fs *FS) unlock(l lock) error {
	l.mode = client.Unlocked
	held := fs.locks.superseded(l)
	if held == client.Unlocked {
		return nil
	}
	err := fs.commitBeforeUnlock(l.node, held)
	return errors.Join(err, fs.locks.set(context.Background(), l))
}

// unlockAtClose releases the fcntl locks of a process that closes a descriptor of the file.
func (fs *FS) unlockAtClose(n *inode, in *fuse.FlushIn) error {
	if len(fs.locks.all()) == 0 {
		return nil
	}
	whole := lock{owner: lockOwner{id: in.LockOwner}, node: n, key: fs.inodes.key(n), end: lastByte}
	if sharesLocks(fs.cfg) && fs.locks.superseded(whole) == client.Exclusive && fuseconn.Thread(in.Pid).Killed() {
		f := fs.files.acquire(n)
		defer fs.files.release(f)
		_ = f.discard(errKilled) // it may have been writing through another descriptor
	}
	return fs.unlock(whole)
}

// unlockAtRelease releases the locks that were taken through a handle, or are being taken.
func (fs *FS) unlockAtRelease(n *inode, handle uint64) error {
	for _, call := range fs.lockCalls.all() {
		if call.handle == handle {
			call.released.Store(true)
		}
	}
	var held client.LockMode
	for _, l := range fs.locks.all() {
		if l.handle == handle {
			held = max(held, l.mode)
		}
	}
	if held == client.Unlocked {
		return nil
	}
	err := fs.commitBeforeUnlock(n, held)
	return errors.Join(err, fs.locks.drop(handle))
}

// commitBeforeUnlock commits what the next holder expects to see: the file itself, and all logs. Other
// files that are still open may be half written.
func (fs *FS) commitBeforeUnlock(n *inode, held client.LockMode) error {
	if held != client.Exclusive || !sharesLocks(fs.cfg) {
		return nil
	}
	f := fs.files.acquire(n)
	defer fs.files.release(f)
	errs := []error{f.commit()}
	for _, h := range fs.handles.all() {
		if h.log {
			errs = append(errs, h.file.commitLog())
		}
	}
	return errors.Join(errs...)
}

// expectRivals records that other hosts may create the file at the same time, to lock it.
func (f *file) markContended() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.contended = true
}

// refresh moves the inode to the key's current version, whatever that holds, unless the file has
// changes of its own.
func (f *file) refresh() error {
	f.versionMu.Lock()
	defer f.versionMu.Unlock()
	if err := f.commitAppends(); err != nil {
		return err
	}
	n := f.inodes.copyOf(f.node)
	if n.unlinked {
		return nil
	}
	// A commit on this mount in the meantime is newer than what the request finds.
	unchanged := func() bool { return f.err == nil && f.inodes.copyOf(f.node).changed == n.changed }
	r, err := f.tree.open(f.inodes.key(f.node))
	if errors.Is(err, client.ErrNotFound) {
		// Programs that remove their lock files check st_nlink once they have the lock.
		f.mu.Lock()
		if unchanged() && !f.dirtyLocked() {
			f.removedRemotely = true
			f.inodes.markRemoved(f.node)
		}
		f.mu.Unlock()
		f.dropCache(f.node, attributesOnly)
		return nil
	}
	if err != nil {
		return err
	}
	allowed := func() bool {
		// With O_EXCL, the commit must fail instead of changing what another host has written.
		adoptable := f.isNewAndEmptyLocked() && (f.writeBuf.condition != ifAbsent || f.sharedAppend || r.Size() == 0)
		return unchanged() && (adoptable || !f.dirtyLocked())
	}
	if tagOf(r.Info().ETag) == n.tag || !f.switchVersion(r, 0, allowed) {
		_ = r.Close()
	}
	return nil
}

// handovers tells whether the kernel's cache may predate what the holder of a lock has written.
type nameCheck struct {
	mu        sync.Mutex
	handovers uint64 // client.LockState.Handovers when the cache was last refreshed
}

// refreshNames makes the kernel forget what other hosts have changed under their locks. It has cached no
// absent names, because the namespace accepts writes.
func (fs *FS) refreshNames(locked *inode) error {
	// Another inode may have the name by now, which does not see the changes to this one.
	if l := fs.inodes.copyOf(locked).dentry; fs.inodes.at(l) != locked {
		fs.kernel.EntryNotify(l.parent.id, l.name)
	}
	fs.nameCheck.mu.Lock()
	defer fs.nameCheck.mu.Unlock()
	current := fs.tree.client.LockState().Handovers
	if current == fs.nameCheck.handovers {
		return nil
	}
	var g errgroup.Group
	g.SetLimit(parallelChecks)
	// The kernel starts an entry's time a little later than the mount does.
	for _, n := range fs.inodes.expireLookups(fs.cfg.TTL + time.Second) {
		g.Go(func() error { return fs.checkName(n) })
	}
	for _, f := range fs.files.acquireBelow(fs.inodes.get(rootID)) {
		g.Go(func() error {
			defer fs.files.release(f)
			_ = f.follow(time.Now()) // the file's own reader gets the error from its next try
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	fs.nameCheck.handovers = current
	return nil
}

// checkName makes the kernel look an inode's name up again if the cluster has something else there.
// Doing that to all names would drop the page cache, and break getcwd.
func (fs *FS) checkName(node *inode) error {
	n := fs.inodes.copyOf(node)
	found, err := fs.find(0, fs.inodes.key(n.parent)+n.name)
	if err != nil {
		return err
	}
	same := found != nil && n.sameKind(*found) && (n.isDir || (n.tag == found.tag && n.modTime == found.modTime))
	if !same && len(fs.inodes.dirtyBelow(node)) == 0 {
		fs.kernel.EntryNotify(n.parent.id, n.name)
	}
	return nil
}
