package filesystem

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// File locks
//
// Libraries guard shared caches with flock and fcntl locks, and jobs run those libraries on many
// hosts at once. Such a lock must exclude programs on other hosts. Its next owner must also see
// what the previous one wrote, although mounts buffer writes and kernels cache names and pages.
// Finally, a host that has lost a lock must not damage the work of the next owner.
//
// Locks have two levels. The lockTable resolves conflicts among this host's programs, including
// byte ranges. In the cluster, the mount's client locks the whole key, in the strongest mode that
// any local program holds. The client keeps its locks under a lease; see core.Client.SetLock.
// Without a cluster, the client keeps its leases in the bucket, which then takes the cluster's part
// in all that follows. A mount with Config.LocalLocks has only the first level. A read-only mount
// leaves locks to the kernel, and so does any mount for directories, whose locks FUSE does not forward.
//
// A lock goes through these steps:
//
//  1. The table checks for a conflicting local lock, and then asks the cluster for the key's lock.
//     After a conflict, the request polls until it succeeds or gives up. Waiters have no order, and
//     deadlocks are not detected.
//  2. The locked file's inode switches to the key's current version, unless the file has
//     uncommitted writes.
//  3. If another client has held an exclusive lock since the last check, the mount compares the
//     names that the kernel may have cached with the cluster, and invalidates those that have
//     changed. A lock file usually guards other files, so refreshing only the locked one is not
//     enough. Without a cluster, any new lease may follow another client's lock, so the mount
//     only expires the names, and the kernel looks up those that are used again.
//  4. Before an exclusive lock is released or downgraded, the mount commits the locked file and all
//     logs. It commits no other open file, which might be a checkpoint that another thread is still
//     writing.
//  5. The table releases the key's lock in the cluster once no local lock needs it.
//
// For example, host A locks cache.lock, starts to rewrite an index, and is cut off from the
// network. A's lease expires, and host B takes the lock and writes its own index. When A is
// reachable again, the cluster rejects all of its writes, so its close fails with EIO and B's index
// survives. A can write again after its programs have released all their locks. Even then it cannot
// commit what it buffered before, because each buffer remembers the client's count of lock losses,
// and its commit checks that count.
//
// The invariants are:
//
//   - The mount locks a key in the cluster before it grants a local lock, and commits before it
//     unlocks the key. The next owner therefore finds every change that step 4 covers.
//   - A lock belongs to a key, because hosts and versions have different inodes. A rename through
//     this mount locks the new key before it moves the file, so the file is never unprotected.
//   - After a lock is lost, every change through the mount fails, not only those of the lock's
//     owner. The mount cannot tell which processes work under a lock, since children and other
//     containers may write the guarded files. Failing an unrelated write is the lesser harm, and
//     the log names the locks that caused it.
//   - A new, empty file that a program locks is committed like a log, so hosts that create a lock
//     file at the same time neither fail nor empty it.
//   - Locks do not survive a crash of the serving process, because the table is in its memory and
//     nothing renews its lease. The state file lists the handles that had locks, and the next
//     process refuses all changes until each of them is unlocked or closed. A planned restart waits
//     until there are no locks.
//
// Locking byte ranges in the cluster would gain nothing: a commit replaces the whole file, so two
// hosts could not write different ranges anyway. Invalidating all cached names in step 3 would be
// simpler than comparing them, but would drop the page cache and break getcwd.

// MaxLockedHandles is the number of open files that can have locks at a time.
const MaxLockedHandles = 7 << 10

// maxLoggedLocks is the number of locks that the explanation of a loss names.
const maxLoggedLocks = 5

var (
	errTooManyLocks = fmt.Errorf("%w: %d open files have locks; mount datasets read-only",
		syscall.ENOLCK, MaxLockedHandles)
	errLockLostInRestart    = errors.New("lock lost: the mount restarted while a program held it; end that program")
	errChangedUnderLostLock = errors.New("lock lost: the mount lost its locks while the file was being changed; " +
		"write the file again")
)

// A lockOwner identifies the owner of a lock as the kernel reports it. The owner is an open file
// for flock, and normally a process's descriptor table for fcntl.
type lockOwner struct {
	id uint64
	// flock is set for a lock of flock(2), and clear for one of fcntl(2). On one host, the two
	// kinds do not conflict with each other.
	flock bool
}

// A lock is a lock on a byte range of a file that a program on this host holds or requests.
type lock struct {
	owner      lockOwner
	handle     uint64 // the ID of the file handle through which the lock was taken
	node       *inode
	key        string
	start, end uint64 // the offsets of the first and the last locked byte
	mode       core.LockMode
	pid        uint32
}

func (l lock) overlaps(other lock) bool { return l.start <= other.end && other.start <= l.end }

// without returns the parts of l that lie outside the range of hole. The two ranges must overlap.
func (l lock) without(hole lock) (parts []lock) {
	if l.start < hole.start {
		before := l
		before.end = hole.start - 1
		parts = append(parts, before)
	}
	if l.end > hole.end {
		after := l
		after.start = hole.end + 1
		parts = append(parts, after)
	}
	return parts
}

// strongest returns the strongest mode among the given locks on key. That is the mode in which the
// mount must hold the key's lock in the cluster.
func strongest(locks []lock, key string) (mode core.LockMode) {
	for _, l := range locks {
		if l.key == key {
			mode = max(mode, l.mode)
		}
	}
	return mode
}

// A lockService grants the locks of keys to hosts. [core.Client] implements it, and documents its methods.
type lockService interface {
	SetLock(ctx context.Context, key []byte, mode core.LockMode) error
	ConflictingLock(ctx context.Context, key []byte, mode core.LockMode) (core.LockMode, error)
}

// localLockService grants every lock, for a mount with Config.LocalLocks.
type localLockService struct{}

func (localLockService) SetLock(context.Context, []byte, core.LockMode) error { return nil }

func (localLockService) ConflictingLock(context.Context, []byte, core.LockMode) (core.LockMode, error) {
	return core.Unlocked, nil
}

// A lockTable holds the locks of this host's programs, and resolves conflicts among them as the
// kernel would. In the cluster, the table locks each key as a whole, in the strongest mode that any
// local lock on the key has. It is safe for concurrent use.
//
// Locks are matched by key instead of by inode, because each host and each version of a file has a
// different inode.
type lockTable struct {
	tree    tree
	service lockService
	inodes  *inodeTable
	handles *lockedHandleTable
	// changed is notified after each change to the file locks, which wakes the requests that wait
	// for a lock.
	changed syncutil.Notifier

	// updateSem is a semaphore of capacity one that is held during a change to the locks, including
	// the request to the cluster. It is a channel so that a wait for it can be canceled.
	updateSem chan struct{}

	mu    sync.Mutex
	locks []lock // replaced on each change, so readers can keep the slice without holding mu
	lost  []lock // the locks from before the latest unlock that has reported a loss
}

func newLockTable(t tree, a lockService, inodes *inodeTable) *lockTable {
	return &lockTable{tree: t, service: a, inodes: inodes, updateSem: make(chan struct{}, 1)}
}

func (t *lockTable) all() []lock {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.locks
}

// replace sets the table's list of held file locks to locks, and wakes the requests that are
// waiting for a lock. The caller must hold t.updateSem.
func (t *lockTable) replace(locks []lock) {
	t.handles.record(locks)
	t.mu.Lock()
	t.locks = locks
	t.mu.Unlock()
	t.changed.Notify()
}

func (t *lockTable) endUpdate() { <-t.updateSem }

// sameFile reports whether two locks are on the same file. Different versions of a key count as the
// same file. As on a local disk, a removed file is distinct from a new file of the same name.
func (t *lockTable) sameFile(a, b lock) bool {
	if a.node == b.node {
		return true
	}
	return a.key == b.key && !t.inodes.copyOf(a.node).unlinked && !t.inodes.copyOf(b.node).unlinked
}

// supersedes reports whether the request want replaces all or part of the existing lock l, which is
// so if they have the same owner and overlap in the same file.
func (t *lockTable) supersedes(want, l lock) bool {
	return l.owner == want.owner && l.overlaps(want) && t.sameFile(l, want)
}

// superseded returns the strongest mode among the existing locks that the request want would
// replace in whole or in part, or client.Unlocked if there are none.
func (t *lockTable) superseded(want lock) (mode core.LockMode) {
	for _, l := range t.all() {
		if t.supersedes(want, l) {
			mode = max(mode, l.mode)
		}
	}
	return mode
}

// conflict returns a lock of another owner on this host that prevents granting want, and whether
// there is one.
func (t *lockTable) conflict(want lock) (lock, bool) {
	for _, l := range t.all() {
		otherOwner := l.owner.flock == want.owner.flock && l.owner != want.owner
		exclusive := max(l.mode, want.mode) == core.Exclusive
		if want.mode != core.Unlocked && otherOwner && exclusive && l.overlaps(want) && t.sameFile(l, want) {
			return l, true
		}
	}
	return lock{}, false
}

// set applies want, which locks a range or, with the mode client.Unlocked, unlocks it. It returns
// kvd.ErrLocked without waiting if another owner on any host has a conflicting lock. Unlocking
// takes effect even if the cluster returns an error.
func (t *lockTable) set(ctx context.Context, want lock) error {
	select {
	case t.updateSem <- struct{}{}:
		defer t.endUpdate()
	case <-ctx.Done():
		return ctx.Err()
	}
	want.key = t.inodes.key(want.node)
	if _, ok := t.conflict(want); ok {
		return kvd.ErrLocked
	}
	old := t.all()
	if want.mode != core.Unlocked && !t.handles.hasRoomFor(want.handle) {
		return errTooManyLocks
	}
	next := t.withoutRange(old, want)
	if want.mode != core.Unlocked {
		next = append(next, want)
	}
	mode := strongest(next, want.key)
	weakens := want.mode == core.Unlocked || mode < strongest(old, want.key)
	if !weakens {
		if err := t.service.SetLock(ctx, []byte(want.key), mode); err != nil {
			return err
		}
	}
	return t.releaseUnneeded(old, next)
}

// withoutRange returns locks without the parts that the request want supersedes.
func (t *lockTable) withoutRange(locks []lock, want lock) (rest []lock) {
	for _, l := range locks {
		if t.supersedes(want, l) {
			rest = append(rest, l.without(want)...)
		} else {
			rest = append(rest, l)
		}
	}
	return rest
}

// undo takes back the granted request want, which must have weakened no lock. It gives the owner the
// locks in want's range that it had in previous, an earlier result of all.
func (t *lockTable) undo(want lock, previous []lock) error {
	t.updateSem <- struct{}{}
	defer t.endUpdate()
	want.key = t.inodes.key(want.node)
	old := t.all()
	next := t.withoutRange(old, want)
	// Another thread of the owner may have unlocked a part of the range, so only what is still locked
	// is restored. The result thus needs no lock in the cluster that the mount lacks.
	for _, current := range old {
		for _, l := range previous {
			if !t.supersedes(want, current) || !t.supersedes(want, l) || !l.overlaps(current) {
				continue
			}
			restored := current
			restored.start = max(want.start, current.start, l.start)
			restored.end = min(want.end, current.end, l.end)
			restored.mode = min(current.mode, l.mode)
			next = append(next, restored)
		}
	}
	return t.releaseUnneeded(old, next)
}

// drop removes the locks that were taken through a handle.
func (t *lockTable) drop(handle uint64) error {
	t.updateSem <- struct{}{}
	defer t.endUpdate()
	old := t.all()
	next := slices.DeleteFunc(slices.Clone(old), func(l lock) bool { return l.handle == handle })
	return t.releaseUnneeded(old, next)
}

// releaseUnneeded replaces the table's list of locks with next, and releases or downgrades the
// mount's locks in the cluster to what next requires. held lists the local locks for which the
// mount currently holds locks in the cluster. The only error that releaseUnneeded returns is
// kvd.ErrLockLost. The caller must hold t.updateSem.
func (t *lockTable) releaseUnneeded(held, next []lock) (err error) {
	excess := map[string]core.LockMode{}
	for _, l := range held {
		excess[l.key] = max(excess[l.key], l.mode)
	}
	for _, l := range next {
		if l.mode == excess[l.key] {
			delete(excess, l.key)
		}
	}
	for key, heldMode := range excess {
		mode := strongest(next, key)
		if mode >= heldMode {
			continue
		}
		ctx, cancel := t.tree.context()
		// This call releases or downgrades the mount's lock on key in the cluster. If the request
		// fails, the client keeps retrying it in the background, so the only error worth reporting
		// is ErrLockLost, which means that the lock was lost while programs relied on it.
		if lost := t.service.SetLock(ctx, []byte(key), mode); errors.Is(lost, kvd.ErrLockLost) {
			err = lost
		}
		cancel()
	}
	if err != nil {
		t.mu.Lock()
		t.lost = held
		t.mu.Unlock()
	}
	t.replace(next)
	return err
}

// explainLoss adds to an error that is due to lost locks which programs have held them, because
// the program that gets the error may have none. It returns other errors unchanged.
func (t *lockTable) explainLoss(err error) error {
	isLoss := errors.Is(err, kvd.ErrLockLost) || errors.Is(err, errChangedUnderLostLock)
	if !isLoss || errors.Is(err, core.ErrReservationLost) {
		return err
	}
	t.mu.Lock()
	locks := slices.Concat(t.locks, t.lost)
	t.mu.Unlock()
	var holders []string
	for _, l := range locks {
		holder := fmt.Sprintf("%s (process %d)", l.key, l.pid)
		if len(holders) < maxLoggedLocks && !slices.Contains(holders, holder) {
			holders = append(holders, holder)
		}
	}
	return fmt.Errorf("%w; the mount cannot tell which files a lock guards, so the loss fails the changes of all "+
		"its programs; to keep jobs apart, give each its own mount; the locks include %s",
		err, strings.Join(holders, ", "))
}

// move calls rename, which renames the key or prefix from to the key or prefix to, and transfers
// this host's locks to the new keys. If another host has a conflicting lock on one of the new keys,
// move returns kvd.ErrLocked without calling rename.
func (t *lockTable) move(from, to string, rename func() error) error {
	moves := func(l lock) bool {
		named := l.key == from || (strings.HasSuffix(from, "/") && strings.HasPrefix(l.key, from))
		return named && !t.inodes.copyOf(l.node).unlinked
	}
	if !slices.ContainsFunc(t.all(), moves) {
		return rename()
	}
	t.updateSem <- struct{}{}
	defer t.endUpdate()
	old := t.all()
	next := slices.Clone(old)
	held := slices.Clone(old)
	var err error
	for i := 0; i < len(next) && err == nil; i++ {
		if !moves(next[i]) {
			continue
		}
		next[i].key = to + next[i].key[len(from):]
		held = append(held, next[i])
		ctx, cancel := t.tree.context()
		err = t.service.SetLock(ctx, []byte(next[i].key), strongest(held, next[i].key))
		cancel()
	}
	if err == nil {
		err = rename()
	}
	if err != nil {
		next = old
	}
	return errors.Join(err, t.releaseUnneeded(held, next))
}

// A lockedHandleTable records which file handles have locks, in shared memory that outlives the
// serving process. The locks themselves are lost if that process crashes. The next process uses the
// table to recognize programs that wrongly believe that they still hold a lock. It is safe for
// concurrent use.
type lockedHandleTable struct {
	lostCount atomic.Int64

	mu      sync.Mutex
	slots   []uint64 // handle IDs in shared memory; zero in a free slot
	free    []int
	current map[uint64]int // the index in slots of each handle that has locks in this process
	lost    map[uint64]int
}

func newLockedHandleTable(slots []uint64) *lockedHandleTable {
	t := &lockedHandleTable{slots: slots, current: map[uint64]int{}, lost: map[uint64]int{}}
	for i, handle := range slices.Backward(slots) {
		if handle == 0 {
			t.free = append(t.free, i)
		} else {
			t.lost[handle] = i
		}
	}
	t.lostCount.Store(int64(len(t.lost)))
	return t
}

func (t *lockedHandleTable) anyLost() bool { return t.lostCount.Load() > 0 }

func (t *lockedHandleTable) hasRoomFor(handle uint64) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	_, listed := t.current[handle]
	return listed || len(t.free) > 0
}

// record updates the shared list of the file handles that have locks, which the next serving
// process reads after a crash. locks must be all the locks that this process holds. record panics
// if it has no free slot for a handle, so the caller must check hasRoomFor before it adds a lock, and
// add only one handle at a time.
func (t *lockedHandleTable) record(locks []lock) {
	t.mu.Lock()
	defer t.mu.Unlock()
	holding := map[uint64]bool{}
	for _, l := range locks {
		holding[l.handle] = true
		if _, ok := t.current[l.handle]; !ok {
			slot := t.free[len(t.free)-1]
			t.free = t.free[:len(t.free)-1]
			t.slots[slot] = l.handle
			t.current[l.handle] = slot
		}
	}
	for handle := range t.current {
		if !holding[handle] {
			t.removeLocked(t.current, handle)
		}
	}
}

func (t *lockedHandleTable) removeLocked(from map[uint64]int, handle uint64) {
	t.slots[from[handle]] = 0
	t.free = append(t.free, from[handle])
	delete(from, handle)
}

// isLost reports whether a handle had locks that were lost in a restart. If released is set, the
// program has given up those locks, and isLost also removes the handle from the table.
func (t *lockedHandleTable) isLost(handle uint64, released bool) bool {
	if !t.anyLost() {
		return false
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	_, ok := t.lost[handle]
	if ok && released {
		t.removeLocked(t.lost, handle)
		t.lostCount.Add(-1)
	}
	return ok
}

// checkLockLosses returns errChangedUnderLostLock if the mount has lost its file locks since a buffer
// was created. losses is the value that client.LockState.Losses had at that time. Committing such a
// buffer could overwrite the work of a host that has taken over a lock.
//
// Call checkLockLosses after creating the core.Writer for the commit. The cluster rejects a
// Writer only for a loss after its creation, so checking first would miss a loss between the two
// steps.
func (t tree) checkLockLosses(losses uint64) error {
	if t.client.LockState().Losses != losses {
		return errChangedUnderLostLock
	}
	return nil
}
