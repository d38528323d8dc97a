package filesystem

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
	maxAppendBuffer = 32 << 20
	// maxAppendDelay bounds the mean pause after another host's commit has overtaken ours.
	maxAppendDelay = 100 * time.Millisecond
)

// A tail holds the bytes that were appended to a log since its last commit. Their offset is known only
// once they are committed, because another host may append first. They are therefore never read.
type appendBuffer struct {
	data       []byte
	lockLosses uint64 // client.LockState.Losses when the tail was begun
}

// isLog reports whether an open with the given flags makes a file a log. In an immutable namespace, the
// first commit would be the last.
func (e *fileEnv) isLog(flags uint32) bool {
	return flags&syscall.O_APPEND != 0 && flags&syscall.O_ACCMODE != syscall.O_RDONLY && !e.tree.client.Immutable()
}

// append adds p to the end of the file, and returns the size before that.
func (f *file) append(p []byte) (oldSize int64, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	n := f.inodes.copyOf(f.node)
	f.scheduleCommitLocked()
	if f.sharedAppend && f.isNewAndEmptyLocked() && !n.unlinked {
		f.beginAppendsLocked()
	}
	if f.writeBuf != nil || n.unlinked {
		return n.size, f.modifyLocked(true, func(b *writeBuffer) error { return b.write(p, b.size) })
	}
	if f.err != nil {
		return n.size, f.err
	}
	if f.appendBuf == nil {
		if err := f.loadLocked(); err != nil {
			return n.size, f.discardLocked(err)
		}
		f.beginAppendsLocked()
	}
	f.appendBuf.data = append(f.appendBuf.data, p...)
	f.inodes.markDirty(f.node, f.baseSizeLocked()+int64(len(f.appendBuf.data)))
	if len(f.appendBuf.data) >= maxAppendBuffer {
		return n.size, f.commitLocked()
	}
	return n.size, nil
}

// beginTailLocked starts an empty tail, which takes the place of any blank draft.
func (f *file) beginAppendsLocked() {
	f.appendBuf = &appendBuffer{lockLosses: f.tree.client.LockState().Losses}
	if f.writeBuf != nil {
		f.appendBuf.lockLosses = f.writeBuf.lockLosses
		f.writeBuf.close()
		f.writeBuf = nil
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
		f.logError("commit a log", f.node, f.commitLogLocked()) // the writer's next call gets the error too
		f.logCommitTime = time.Since(began)
		if f.dirtyLocked() && f.appenders > 0 && !f.inodes.copyOf(f.node).unlinked {
			f.scheduleCommitLocked()
		}
	})
}

// commitTail commits the tail, if there is one.
func (f *file) commitAppends() error {
	f.mu.Lock()
	if f.appendBuf == nil {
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
	if f.appendBuf != nil || (f.writeBuf != nil && f.appenders == f.writers) {
		return f.commitLocked()
	}
	return nil
}

// resolveTailLocked gives the bytes of any tail their offset, so that they can be read or changed.
func (f *file) resolveAppendsLocked() error {
	if f.appendBuf == nil {
		return nil
	}
	if !f.inodes.copyOf(f.node).unlinked {
		return f.commitLocked()
	}
	data := f.appendBuf.data
	f.appendBuf = nil
	f.writeBuf = newWriteBuffer(f.tree, f.spool, "", f.base, always)
	if err := f.writeBuf.write(data, f.writeBuf.size); err != nil {
		return f.discardLocked(err)
	}
	return nil
}

// commitTailLocked appends the tail to the key's current value, and moves the inode to the result.
func (f *file) commitAppendsLocked(unixMS int64) error {
	key := f.inodes.key(f.node)
	var written client.Info
	var refusedAsNew bool
	delay := backoff.Backoff{Min: 500 * time.Microsecond, Max: maxAppendDelay, Jitter: rand.Float64}
	for {
		var err error
		written, err = f.tryAppendLocked(key, unixMS)
		if err == nil {
			break
		}
		// A mount that writes through has discarded the change that the origin refused.
		refused := errors.Is(err, client.ErrOriginConflict)
		// If no rival's object turns up, the origin objects to the name itself.
		permanent := refused && refusedAsNew && f.base == nil
		if permanent || (!refused && !errors.Is(err, client.ErrConflict)) {
			return f.discardLocked(err)
		}
		refusedAsNew = refused && f.base == nil
		time.Sleep(delay.Next())
	}
	// Another host may already have appended again.
	next, _ := f.tree.open(key) // after a failure, the next use tries again
	if next != nil && next.Info().ETag != written.ETag && !f.includesAppendsLocked(next) {
		_ = next.Close()
		next = nil
	}
	f.closeLocked()
	f.base = next
	if next != nil {
		written = next.Info()
	}
	f.inodes.setVersion(f.node, attr{tag: tagOf(written.ETag), size: written.Size, modTime: unixMS})
	return nil
}

// tryTailLocked brings f.base up to date and appends the tail to it. It returns client.ErrConflict if
// the key changes in between.
func (f *file) tryAppendLocked(key string, unixMS int64) (client.Info, error) {
	var current client.Info
	r, err := f.tree.revalidating().open(key)
	switch {
	case errors.Is(err, client.ErrNotFound) && f.baseSizeLocked() > 0:
		return current, errWriteConflict
	case errors.Is(err, client.ErrNotFound):
	case err != nil:
		return current, err
	default:
		if err := f.rebaseLocked(r); err != nil {
			return current, err
		}
		current = r.Info()
		if len(f.appendBuf.data) == 0 {
			return current, nil
		}
	}
	w, err := f.tree.create(key, true, f.tree.ifUnchanged(current.Version))
	if err != nil {
		return current, err
	}
	defer w.Abort()
	if err := f.tree.checkLockLosses(f.appendBuf.lockLosses); err != nil {
		return current, err
	}
	_, _ = w.Write(f.appendBuf.data) // Close returns any error
	w.SetModTime(storedTime(unixMS))
	err = f.tree.change(key, w.Close)
	return w.Info(), err
}

// rebaseLocked makes r the base, or closes it and returns errOvertaken unless it extends the base.
func (f *file) rebaseLocked(r *client.Reader) error {
	if f.base != nil {
		ok, err := f.tree.extends(r, f.base)
		if err == nil && !ok {
			err = errWriteConflict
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
func (f *file) includesAppendsLocked(r *client.Reader) bool {
	off := f.baseSizeLocked()
	found := make([]byte, len(f.appendBuf.data))
	if r.Size() < off+int64(len(found)) || f.tree.read(r, found, off) != nil || !bytes.Equal(found, f.appendBuf.data) {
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
