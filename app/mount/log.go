package mount

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/backoff"
)

// A log is a file that is open for appending. Its commits only ever extend what the cluster has, so
// several hosts can append to it, and an inode can move on to a later version without mixing bytes.

const (
	// logInterval is how long appended bytes wait for their commit.
	logInterval = 2 * time.Second
	// maxLogInterval bounds the longer wait of a log whose commits are slow. Writes wait for a commit, and
	// a mount that writes through uploads the whole log each time.
	maxLogInterval = 30 * time.Second
	// maxTail is the number of appended bytes from which they are committed at once.
	maxTail = 32 << 20
	// maxAppendDelay bounds the mean pause after another host's commit has overtaken ours.
	maxAppendDelay = 100 * time.Millisecond
)

// A tail holds the bytes that were appended to a log since its last commit. Their offset is known only
// once they are committed, because another host may append first. They are therefore never read.
type tail struct {
	data   []byte
	losses uint64 // client.LockState.Losses when the tail was begun
}

// isLog reports whether an open with the given flags makes a file a log. In an immutable namespace, the
// first commit would be the last.
func (v *volume) isLog(flags uint32) bool {
	return flags&syscall.O_APPEND != 0 && flags&syscall.O_ACCMODE != syscall.O_RDONLY && !v.tree.client.Immutable()
}

// append adds p to the end of the file, and returns the size before that.
func (f *file) append(p []byte) (oldSize int64, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	n := f.inodes.snapshot(f.node)
	f.scheduleCommitLocked()
	if f.communal && f.isBlankLocked() && !n.unlinked {
		f.beginTailLocked()
	}
	if f.draft != nil || n.unlinked {
		return n.size, f.modifyLocked(true, func(d *draft) error { return d.write(p, d.size) })
	}
	if f.err != nil {
		return n.size, f.err
	}
	if f.tail == nil {
		if err := f.loadLocked(); err != nil {
			return n.size, f.discardLocked(err)
		}
		f.beginTailLocked()
	}
	f.tail.data = append(f.tail.data, p...)
	f.inodes.modified(f.node, f.baseSizeLocked()+int64(len(f.tail.data)))
	if len(f.tail.data) >= maxTail {
		return n.size, f.commitLocked()
	}
	return n.size, nil
}

// beginTailLocked starts an empty tail, which takes the place of any blank draft.
func (f *file) beginTailLocked() {
	f.tail = &tail{losses: f.tree.client.LockState().Losses}
	if f.draft != nil {
		f.tail.losses = f.draft.losses
		f.draft.close()
		f.draft = nil
	}
}

func (f *file) baseSizeLocked() int64 {
	if f.base == nil {
		return 0
	}
	return f.base.Size()
}

func (f *file) scheduleCommitLocked() {
	if f.logTimer != nil {
		return
	}
	f.logTimer = time.AfterFunc(min(max(logInterval, 10*f.logCommitTime), maxLogInterval), func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.logTimer = nil
		began := time.Now()
		f.report("commit a log", f.node, f.commitLogLocked()) // the writer's next call gets the error too
		f.logCommitTime = time.Since(began)
		if f.dirtyLocked() && f.appenders > 0 && !f.inodes.snapshot(f.node).unlinked {
			f.scheduleCommitLocked()
		}
	})
}

// commitTail commits the tail, if there is one.
func (f *file) commitTail() error {
	f.mu.Lock()
	if f.tail == nil {
		f.mu.Unlock()
		return nil
	}
	err := f.commitLocked()
	f.mu.Unlock()
	f.dropCache(f.node, attributesOnly) // other hosts may have appended too
	return err
}

// commitLog commits the changes to a log, unless some may be the unfinished work of another writer.
func (f *file) commitLog() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.commitLogLocked()
}

func (f *file) commitLogLocked() error {
	if f.tail != nil || (f.draft != nil && f.appenders == f.writers) {
		return f.commitLocked()
	}
	return nil
}

// resolveTailLocked gives the bytes of any tail their offset, so that they can be read or changed.
func (f *file) resolveTailLocked() error {
	if f.tail == nil {
		return nil
	}
	if !f.inodes.snapshot(f.node).unlinked {
		return f.commitLocked()
	}
	data := f.tail.data
	f.tail = nil
	f.draft = newDraft(f.tree, f.spool, "", f.base, always)
	if err := f.draft.write(data, f.draft.size); err != nil {
		return f.discardLocked(err)
	}
	return nil
}

// commitTailLocked appends the tail to the key's current value, and moves the inode to the result.
func (f *file) commitTailLocked(unixMS int64) error {
	key := f.inodes.key(f.node)
	var written client.Info
	var refusedAsNew bool
	delay := backoff.Backoff{Min: 500 * time.Microsecond, Max: maxAppendDelay, Jitter: rand.Float64}
	for {
		var err error
		written, err = f.tryTailLocked(key, unixMS)
		if err == nil {
			break
		}
		// A mount that writes through has discarded the change that the origin refused.
		refused := errors.Is(err, client.ErrOriginConflict)
		// If no rival's object turns up, the origin objects to the name itself.
		hopeless := refused && refusedAsNew && f.base == nil
		if hopeless || (!refused && !errors.Is(err, client.ErrConflict)) {
			return f.discardLocked(err)
		}
		refusedAsNew = refused && f.base == nil
		time.Sleep(delay.Next())
	}
	// Another host may already have appended again.
	next, _ := f.tree.open(key) // after a failure, the next use tries again
	if next != nil && next.Info().ETag != written.ETag && !f.includesTailLocked(next) {
		_ = next.Close()
		next = nil
	}
	f.closeLocked()
	f.base = next
	if next != nil {
		written = next.Info()
	}
	f.inodes.moved(f.node, attr{tag: tagOf(written.ETag), size: written.Size, modTime: unixMS})
	return nil
}

// tryTailLocked brings f.base up to date and appends the tail to it. It returns client.ErrConflict if
// the key changes in between.
func (f *file) tryTailLocked(key string, unixMS int64) (client.Info, error) {
	var current client.Info
	r, err := f.tree.revalidating().open(key)
	switch {
	case errors.Is(err, client.ErrNotFound) && f.baseSizeLocked() > 0:
		return current, errOvertaken
	case errors.Is(err, client.ErrNotFound):
	case err != nil:
		return current, err
	default:
		if err := f.rebaseLocked(r); err != nil {
			return current, err
		}
		current = r.Info()
		if len(f.tail.data) == 0 {
			return current, nil
		}
	}
	w, err := f.tree.create(key, true, f.tree.ifUnchanged(current.Version))
	if err != nil {
		return current, err
	}
	defer w.Abort()
	if err := f.tree.checkLosses(f.tail.losses); err != nil {
		return current, err
	}
	_, _ = w.Write(f.tail.data) // Close returns any error
	w.SetModTime(storedTime(unixMS))
	err = f.tree.change(key, w.Close)
	return w.Info(), err
}

// rebaseLocked makes r the base, or closes it and returns errOvertaken unless it extends the base.
func (f *file) rebaseLocked(r *client.Reader) error {
	if f.base != nil {
		ok, err := f.tree.extends(r, f.base)
		if err == nil && !ok {
			err = errOvertaken
		}
		if err != nil {
			_ = r.Close()
			return err
		}
		_ = f.base.Close()
	}
	f.base = r
	return nil
}

// includesTailLocked reports whether r is known to start with the base and the tail.
func (f *file) includesTailLocked(r *client.Reader) bool {
	off := f.baseSizeLocked()
	found := make([]byte, len(f.tail.data))
	if r.Size() < off+int64(len(found)) || f.tree.read(r, found, off) != nil || !bytes.Equal(found, f.tail.data) {
		return false
	}
	if f.base == nil {
		return true
	}
	ok, _ := f.tree.extends(r, f.base)
	return ok
}

// extends reports whether r starts with all the bytes of old.
func (t tree) extends(r, old *client.Reader) (bool, error) {
	if r.Info().ETag == old.Info().ETag {
		return true, nil
	}
	ctx, cancel := t.context()
	defer cancel()
	return r.HasPrefix(ctx, old)
}
