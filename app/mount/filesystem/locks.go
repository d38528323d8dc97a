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

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/syncutil"
)

// MaxLockedHandles is the number of open files that can have locks at a time.
const MaxLockedHandles = 7 << 10

var (
	errTooManyLocks      = fmt.Errorf("%w: %d open files have locks; mount datasets read-only", syscall.ENOLCK, MaxLockedHandles)
	errLockLostInRestart = errors.New("lock lost: the mount restarted while a program held it; end that program")
)

// An owner is what the kernel says a lock belongs to: an open file or a table of descriptors.
type lockOwner struct {
	id    uint64
	flock bool // locks of flock and of fcntl do not see each other on one host
}

// A lock is a range of a file that a program on this host holds or asks for.
type lock struct {
	owner      lockOwner
	handle     uint64 // the number of the handle through which it was taken
	node       *inode
	key        string
	start, end uint64 // inclusive
	mode       client.LockMode
	pid        uint32
}

func (l lock) overlaps(other lock) bool { return l.start <= other.end && other.start <= l.end }

// without returns the parts of l that lie outside of hole, which overlaps it.
func (l lock) without(hole lock) (parts []lock) {
	if before := l; l.start < hole.start {
		before.end = hole.start - 1
		parts = append(parts, before)
	}
	if after := l; l.end > hole.end {
		after.start = hole.end + 1
		parts = append(parts, after)
	}
	return parts
}

// strongest returns the mode in which the mount must hold a key for the given locks.
func strongest(locks []lock, key string) (mode client.LockMode) {
	for _, l := range locks {
		if l.key == key {
			mode = max(mode, l.mode)
		}
	}
	return mode
}

// An arbiter decides which hosts hold the lock of a key. [client.Client] documents the methods.
type lockService interface {
	Lock(ctx context.Context, key []byte, mode client.LockMode) error
	ConflictingLock(ctx context.Context, key []byte, mode client.LockMode) (client.LockMode, error)
}

// soleHost is the arbiter of a mount that knows of no other.
type noopLockService struct{}

func (noopLockService) Lock(context.Context, []byte, client.LockMode) error { return nil }

func (noopLockService) ConflictingLock(context.Context, []byte, client.LockMode) (client.LockMode, error) {
	return client.Unlocked, nil
}

// A lockTable holds the locks of this host's programs, and arbitrates among them as the kernel would.
// In the cluster, it holds each key as a whole, in the strongest mode that any of them has. It is safe
// for concurrent use.
//
// A lock belongs to a key, because each host and each version of a file have different inodes.
type lockTable struct {
	tree    tree
	service lockService
	inodes  *inodeTable
	handles *lockedHandleTable
	// released is notified after the locks have changed.
	changed syncutil.Notifier

	// turn is full while the locks are being changed, which includes a request to the cluster.
	updateSem chan struct{}

	mu    sync.Mutex
	locks []lock // never modified in place
}

func newLockTable(t tree, a lockService, inodes *inodeTable) *lockTable {
	return &lockTable{tree: t, service: a, inodes: inodes, updateSem: make(chan struct{}, 1)}
}

func (t *lockTable) all() []lock {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.locks
}

// replace sets the locks. The caller must have the turn.
func (t *lockTable) replace(locks []lock) {
	t.handles.record(locks)
	t.mu.Lock()
	t.locks = locks
	t.mu.Unlock()
	t.changed.Notify()
}

func (t *lockTable) endUpdate() { <-t.updateSem }

// sameFile reports whether two locks are on one file. As on a local disk, a file that has been removed
// is not the one that has its name now.
func (t *lockTable) sameFile(a, b lock) bool {
	if a.node == b.node {
		return true
	}
	return a.key == b.key && !t.inodes.copyOf(a.node).unlinked && !t.inodes.copyOf(b.node).unlinked
}

// supersedes reports whether want takes the place of part of l.
func (t *lockTable) supersedes(want, l lock) bool {
	return l.owner == want.owner && l.overlaps(want) && t.sameFile(l, want)
}

// superseded returns the strongest mode among the locks that want would take the place of.
func (t *lockTable) superseded(want lock) (mode client.LockMode) {
	for _, l := range t.all() {
		if t.supersedes(want, l) {
			mode = max(mode, l.mode)
		}
	}
	return mode
}

// conflict returns a lock on this host that excludes want.
func (t *lockTable) conflict(want lock) (lock, bool) {
	for _, l := range t.all() {
		otherOwner := l.owner.flock == want.owner.flock && l.owner != want.owner
		exclusive := max(l.mode, want.mode) == client.Exclusive
		if want.mode != client.Unlocked && otherOwner && exclusive && l.overlaps(want) && t.sameFile(l, want) {
			return l, true
		}
	}
	return lock{}, false
}

// set gives a range the mode of want, which may be client.Unlocked. It returns client.ErrLocked if
// another owner on any host is in the way. Unlocking takes effect even if it fails.
func (t *lockTable) set(ctx context.Context, want lock) error {
	select {
	case t.updateSem <- struct{}{}:
		defer t.endUpdate()
	case <-ctx.Done():
		return ctx.Err()
	}
	want.key = t.inodes.key(want.node)
	if _, ok := t.conflict(want); ok {
		return client.ErrLocked
	}
	old := t.all()
	if want.mode != client.Unlocked && t.handles.full() {
		return errTooManyLocks
	}
	var next []lock
	for _, l := range old {
		if t.supersedes(want, l) {
			next = append(next, l.without(want)...)
		} else {
			next = append(next, l)
		}
	}
	if want.mode != client.Unlocked {
		next = append(next, want)
	}
	if mode := strongest(next, want.key); want.mode != client.Unlocked && mode >= strongest(old, want.key) {
		if err := t.service.Lock(ctx, []byte(want.key), mode); err != nil {
			return err
		}
	}
	return t.releaseUnneeded(old, next)
}

// drop removes the locks that were taken through a handle.
func (t *lockTable) drop(handle uint64) error {
	t.updateSem <- struct{}{}
	defer t.endUpdate()
	old := t.all()
	return t.releaseUnneeded(old, slices.DeleteFunc(slices.Clone(old), func(l lock) bool { return l.handle == handle }))
}

// shrink makes next the locks, and gives up in the cluster what only those in held need. It returns an
// error only if they had been lost. The caller must have the turn.
func (t *lockTable) releaseUnneeded(held, next []lock) (err error) {
	excess := map[string]client.LockMode{}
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
		// After any other error, the SDK tells the cluster later.
		if lost := t.service.Lock(ctx, []byte(key), mode); errors.Is(lost, client.ErrLockLost) {
			err = lost
		}
		cancel()
	}
	t.replace(next)
	return err
}

// move calls rename, which changes a key or prefix, and takes the locks along. It returns
// client.ErrLocked instead if another host holds one of the new keys.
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
		err = t.service.Lock(ctx, []byte(next[i].key), strongest(held, next[i].key))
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

// A holderTable keeps the numbers of the handles that have locks in the state file. Those that an earlier
// serving process has left there are orphans: their programs rely on locks that nothing renews. It is
// safe for concurrent use.
type lockedHandleTable struct {
	lostCount atomic.Int64

	mu      sync.Mutex
	slots   []uint64 // zero if free
	free    []int
	current map[uint64]int // the slot of each handle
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

func (t *lockedHandleTable) full() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.free) == 0
}

// record notes the handles of this process's locks. At most one may be new, and none if t is full.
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

// orphaned reports whether a handle is an orphan. If released is set, it no longer is afterwards.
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

// checkLosses returns client.ErrLockLost if the mount has lost locks since client.LockState.Losses had
// the given value. The cluster checks the rest for a Writer that was created before the call.
func (t tree) checkLockLosses(losses uint64) error {
	if t.client.LockState().Losses != losses {
		return client.ErrLockLost
	}
	return nil
}
