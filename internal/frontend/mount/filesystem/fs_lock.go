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

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/frontend/mount/fuseconn"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

const (
	// releaseGrace is how long a non-blocking lock request waits before it fails. Closing a file
	// releases its flock, but the kernel informs the mount only after close has returned. Without
	// the wait, a request could fail on a lock that its owner has already given up.
	releaseGrace = 250 * time.Millisecond
	// maxLockPoll bounds the mean time between two requests for a lock that another host holds.
	maxLockPoll = 150 * time.Millisecond
	// parallelChecks limits the concurrent requests that check the kernel's cached names after a
	// lock is acquired.
	parallelChecks = 32
	// minListedFiles is the number of a directory's files from which a listing is the cheaper way to
	// get their sizes.
	minListedFiles = 4
	// lastByte is the end offset of a lock that extends to the end of the file, however large the
	// file grows.
	lastByte = math.MaxInt64
)

// keepsLocks reports whether the mount manages its programs' file locks. A read-only mount leaves
// them to the kernel, because they guard no write there. Locks in the kernel cost no requests, do
// not postpone a restart of the mount, and survive a crash of the serving process.
func keepsLocks(cfg Config) bool { return !cfg.ReadOnly }

// sharesLocks reports whether the mount's file locks exclude programs on other hosts. Only such a
// mount commits files before unlocking and fetches other hosts' changes after locking.
func sharesLocks(cfg Config) bool { return !cfg.ReadOnly && !cfg.LocalLocks }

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
		l.mode = core.Shared
	case syscall.F_WRLCK:
		l.mode = core.Exclusive
	}
	return l
}

// GetLk reports a lock that conflicts with the requested one. The cluster knows neither ranges nor
// processes, so another host's lock appears to cover the whole file and has no process ID.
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
		core.Unlocked:  syscall.F_UNLCK,
		core.Shared:    syscall.F_RDLCK,
		core.Exclusive: syscall.F_WRLCK,
	}
	out.Lk = fuse.FileLock{Start: found.start, End: found.end, Typ: types[found.mode], Pid: found.pid}
	return fs.status("test a lock", want.node, err)
}

func (fs *FS) SetLk(_ <-chan struct{}, in *fuse.LkIn) fuse.Status {
	return fs.setLock(context.Background(), in, false)
}

// SetLkw waits for a lock without a time limit. Any signal to the caller ends the wait with EINTR,
// as on a local disk.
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
	return fs.setLock(ctx, in, true)
}

// A lockCall represents a running call to setLock. If the program is killed while it waits for a
// lock, the kernel releases its file handle, but setLock keeps running and may still get the lock.
// released tells setLock to drop that lock, which nothing else would ever release.
type lockCall struct {
	handle   uint64
	released atomic.Bool
}

// setLock acquires, changes or releases a lock. While another owner has a conflicting lock, setLock
// waits if blocking is set, and otherwise fails with EAGAIN. It fails with EINTR when ctx is done. A
// call that fails leaves the owner's locks as they were, except for the upgrade of a flock.
func (fs *FS) setLock(ctx context.Context, in *fuse.LkIn, blocking bool) fuse.Status {
	want := fs.lockOf(in)
	unlocksAll := want.mode == core.Unlocked && want.start == 0 && want.end == lastByte
	if fs.locks.handles.isLost(in.Fh, unlocksAll) {
		return fs.status("use a lock", want.node, errLockLostInRestart)
	}
	call := &lockCall{handle: in.Fh}
	callID := fs.lockCalls.add(call)
	defer fs.lockCalls.remove(callID)
	f := fs.files.acquire(want.node)
	defer fs.files.release(f)
	if want.mode == core.Unlocked {
		return fs.status("unlock", f.node, fs.unlock(want))
	}
	if sharesLocks(fs.cfg) {
		f.markContended()
	}
	var err error
	held := fs.locks.superseded(want)
	switch {
	case held > want.mode:
		err = fs.commitBeforeUnlock(f.node, held)
	case held == core.Shared && want.mode == core.Exclusive && want.owner.flock:
		// Release a shared flock before upgrading it, as Linux does. Two owners that both upgrade
		// would otherwise wait for each other.
		err = fs.unlock(want)
	}
	previous := fs.locks.all()
	if err == nil {
		err = fs.awaitLock(ctx, want, blocking)
	}
	if want.owner.flock && !blocking {
		fs.refusals.record(lockAttempt{fuseconn.Thread(in.Pid), want.key}, err)
	}
	switch {
	case errors.Is(err, kvd.ErrLocked):
		return fuse.EAGAIN
	case err != nil && ctx.Err() != nil:
		return fuse.EINTR
	case err != nil:
		return fs.status("lock", f.node, err)
	}
	// A downgrade needs no refresh, because no other host has had the lock in between. It could not be
	// undone after an error either, since another host may share the lock by then.
	if sharesLocks(fs.cfg) && held <= want.mode {
		err = errors.Join(f.refresh(), fs.refreshNames(f.node))
	}
	switch {
	case call.released.Load():
		err = fs.locks.drop(in.Fh)
	case err != nil:
		err = errors.Join(err, fs.locks.undo(want, previous))
	}
	return fs.status("lock", f.node, err)
}

func (fs *FS) awaitLock(ctx context.Context, want lock, blocking bool) error {
	began := time.Now()
	delay := backoff.Backoff{Min: 2 * time.Millisecond, Max: maxLockPoll, Jitter: rand.Float64}
	for {
		released := fs.locks.changed.Changed()
		attempt, cancel := context.WithTimeout(ctx, fs.tree.timeout)
		err := fs.locks.set(attempt, want)
		cancel()
		if !errors.Is(err, kvd.ErrLocked) {
			return err
		}
		var giveUp <-chan time.Time
		if !blocking {
			giveUp = time.After(patienceFor(err) - time.Since(began))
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

// patienceFor returns how long a non-blocking request keeps asking for a lock that was refused with err. Without a
// cluster, a lease outlasts its lock, and a program must not be refused a lock that nobody holds.
func patienceFor(err error) time.Duration {
	if leased, ok := errors.AsType[*core.LeasedError](err); ok {
		return leased.Patience
	}
	return releaseGrace
}

// unlock releases the locks of l's owner in l's range. The locks are released even if unlock
// returns an error.
func (fs *FS) unlock(l lock) error {
	l.mode = core.Unlocked
	held := fs.locks.superseded(l)
	if held == core.Unlocked {
		return nil
	}
	err := fs.commitBeforeUnlock(l.node, held)
	return errors.Join(err, fs.locks.set(context.Background(), l))
}

// unlockAtClose releases a process's fcntl locks on a file, which POSIX requires when the process
// closes any descriptor of that file.
func (fs *FS) unlockAtClose(n *inode, in *fuse.FlushIn) error {
	if len(fs.locks.all()) == 0 {
		return nil
	}
	whole := lock{owner: lockOwner{id: in.LockOwner}, node: n, key: fs.inodes.key(n), end: lastByte}
	exclusive := sharesLocks(fs.cfg) && fs.locks.superseded(whole) == core.Exclusive
	if exclusive && fuseconn.Thread(in.Pid).Status().Killed() {
		// Unlocking normally commits the file, but a killed process may have written only half of
		// it. The commit is left to the file's opener, and fails if the lock's next holder on
		// another host changes the file first.
		return errors.Join(fs.commitOpenLogs(), fs.locks.set(context.Background(), whole))
	}
	return fs.unlock(whole)
}

// unlockAtRelease releases the locks that were taken through a handle that the kernel has released.
// It also tells running lock requests of that handle not to keep their locks.
func (fs *FS) unlockAtRelease(n *inode, handle uint64) error {
	for _, call := range fs.lockCalls.all() {
		if call.handle == handle {
			call.released.Store(true)
		}
	}
	var held core.LockMode
	for _, l := range fs.locks.all() {
		if l.handle == handle {
			held = max(held, l.mode)
		}
	}
	if held == core.Unlocked {
		return nil
	}
	err := fs.commitBeforeUnlock(n, held)
	return errors.Join(err, fs.locks.drop(handle))
}

// commitBeforeUnlock is called before a lock of mode held on n is released or downgraded. For an
// exclusive lock, it commits what the lock's next owner expects to see: the locked file and all
// logs. It does not commit other open files, because they may be half written.
func (fs *FS) commitBeforeUnlock(n *inode, held core.LockMode) error {
	if held != core.Exclusive || !sharesLocks(fs.cfg) {
		return nil
	}
	f := fs.files.acquire(n)
	defer fs.files.release(f)
	return errors.Join(f.commit(), fs.commitOpenLogs())
}

func (fs *FS) commitOpenLogs() error {
	var errs []error
	for _, h := range fs.handles.all() {
		if h.log {
			errs = append(errs, h.file.commitLog())
		}
	}
	return errors.Join(errs...)
}

// markContended records that a program has asked for a lock on the file. Other hosts may be
// creating the same file in order to lock it too, so committing it while it is new and empty must
// not overwrite theirs.
func (f *file) markContended() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.contended = true
}

// refresh is called after a lock on the file was acquired, so that the program sees what the lock's
// previous owner wrote. It switches the inode to the key's current version, even if that version
// has entirely different contents. It leaves a file with uncommitted writes alone.
func (f *file) refresh() error {
	f.versionMu.Lock()
	defer f.versionMu.Unlock()
	if err := f.commitAppends(); err != nil {
		return err
	}
	// Without a cluster, a request is slow, so it is saved while the mount has kept its lease since the last one.
	handovers := f.tree.client.LockState().Handovers
	if f.tree.direct && f.refreshedAt == handovers {
		return nil
	}
	if err := f.refreshLocked(); err != nil {
		return err
	}
	f.refreshedAt = handovers
	return nil
}

// refreshLocked does the work of refresh. The caller must hold f.versionMu and must not hold f.mu.
func (f *file) refreshLocked() error {
	n := f.inodes.copyOf(f.node)
	if n.unlinked {
		return nil
	}
	// A program on this mount may modify the file while the call below is opening the cluster's
	// version of it. Switching to that version would then undo the modification. unchanged guards
	// against this by reporting whether the file is still unmodified and has no error.
	unchanged := func() bool { return f.err == nil && f.inodes.copyOf(f.node).changed == n.changed }
	r, err := f.tree.open(f.inodes.key(f.node))
	if errors.Is(err, kvd.ErrNotFound) {
		// Another host has removed the file. Report a link count of zero, because programs that
		// remove their lock files check st_nlink once they have the lock.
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
		// Switching the inode to the version that another host wrote drops this host's uncommitted
		// writes, so it is normally allowed only if there are none. A file that was just created
		// and is still empty has nothing to lose, and may switch too, unless it was created with
		// O_EXCL and the other host's version has data. The program that created such a file
		// believes that it is new and would overwrite that data, so the inode is left as it is, and
		// committing it later fails because the key exists.
		replaceable := false
		if f.isNewAndEmptyLocked() {
			exclusive := f.writeBuf.condition == ifAbsent && !f.sharedAppend
			replaceable = !exclusive || r.Size() == 0
		}
		return unchanged() && (replaceable || !f.dirtyLocked())
	}
	if tagOf(r.Info().ETag) == n.tag || !f.switchVersion(r, 0, allowed) {
		_ = r.Close()
	}
	return nil
}

// A nameCheck records when the names in the kernel's cache were last compared with the cluster.
// They must be compared again once another host has held an exclusive lock.
type nameCheck struct {
	mu sync.Mutex
	// handovers is the value of client.LockState.Handovers when the kernel's cached names were last
	// compared with the cluster. It changes once another host has held an exclusive lock, and so
	// may have changed files.
	handovers uint64
}

// refreshNames lets a program that has just locked a file see the changes that other hosts made to
// other files, which the lock may guard. locked is the inode of the locked file.
//
// If another host may have held an exclusive lock since the last call, refreshNames invalidates the
// kernel's cached names of the files that have changed, and extends open files by what was appended
// to them. New files need no invalidation, because the kernel does not cache missing names in a
// writable namespace.
//
// Without a cluster, that is so after every new lease. Checking all names each time would make the
// requests grow with the square of the number of locks, so each name is checked only at its next use.
func (fs *FS) refreshNames(locked *inode) error {
	// If another host rewrote the file while the program waited for the lock, a lookup may have
	// given the name a second inode. Opening the name would then miss what the program writes
	// through the locked inode, so make the kernel look the name up again.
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
	// Another host may have replaced or removed any file whose name the kernel may still have cached.
	retention := fs.shares.Long + time.Second // the kernel starts its timeout slightly later than the mount
	deferChecks := fs.cfg.Direct && fs.kernel.CanExpireEntries()
	for _, node := range fs.inodes.expireLookups(retention) {
		if deferChecks {
			l := fs.inodes.copyOf(node).dentry
			fs.kernel.ExpireEntry(l.parent.id, l.name)
		} else {
			g.Go(func() error { return fs.checkName(node) })
		}
	}
	open := fs.files.acquireBelow(fs.inodes.get(rootID))
	for _, f := range open {
		defer fs.files.release(f)
	}
	for _, f := range fs.mayHaveGrown(open) {
		g.Go(func() error {
			// Failing to check one open file for appends need not fail the lock request. A program
			// that reads that file triggers the same check, and gets the error if it persists.
			_ = f.follow(time.Now())
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	fs.nameCheck.handovers = current
	return nil
}

// mayHaveGrown returns those of the open files to which another host may have appended under a lock. On a
// direct mount, it rules out the files that are locked here, and then all that it can with one listing of
// each directory that has many.
func (fs *FS) mayHaveGrown(open []*file) (candidates []*file) {
	if !fs.cfg.Direct {
		return open
	}
	isLocked := map[*inode]bool{}
	for _, l := range fs.locks.all() {
		isLocked[l.node] = true
	}
	byDir := map[*inode][]*file{}
	for _, f := range open {
		if !isLocked[f.node] {
			dir := fs.inodes.copyOf(f.node).parent
			byDir[dir] = append(byDir[dir], f)
		}
	}
	for dir, files := range byDir {
		sizes := map[string]int64{}
		if len(files) >= minListedFiles && !fs.tree.client.IsUnsorted() {
			items, _ := fs.tree.list(fs.inodes.key(dir), "", pageSize) // after an error, all files are checked
			for _, item := range items {
				sizes[string(item.Key)] = item.Size
			}
		}
		for _, f := range files {
			if size, ok := sizes[fs.inodes.key(f.node)]; !ok || size > fs.inodes.copyOf(f.node).size {
				candidates = append(candidates, f)
			}
		}
	}
	return candidates
}

// checkName invalidates an inode's name in the kernel if the cluster now has something else under
// that name. Invalidating all names without checking would drop the page cache and break getcwd.
func (fs *FS) checkName(node *inode) error {
	n := fs.inodes.copyOf(node)
	found, err := fs.find(fs.inodes.key(n.parent)+n.name, fs.tree.lookup)
	if err != nil {
		return err
	}
	same := found != nil && n.sameKind(*found)
	if same && !n.isDir {
		same = n.tag == found.tag && n.modTime == found.modTime
	}
	if !same && len(fs.inodes.dirtyBelow(node)) == 0 {
		fs.kernel.EntryNotify(n.parent.id, n.name)
	}
	return nil
}
