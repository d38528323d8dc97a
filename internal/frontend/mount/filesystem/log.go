package filesystem

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Logs
//
// Logs need other rules than the files that are committed at close. A job keeps its log open for
// days, and people want to read it meanwhile and after a crash. Several hosts may append to one
// log, and none may overwrite the lines of another. Readers such as tail -f expect their open file
// to grow, although each version of a file normally has an inode of its own.
//
// One version extends another if it starts with all the bytes of that other version. Committing
// appended bytes only ever extends the key's value, and an open inode may switch to a version that
// extends its own, because every byte that the kernel has cached stays correct.
//
// Appending has these steps:
//
//  1. A write adds its bytes to the file's appendBuffer in memory and returns. The handle uses
//     direct I/O, so the bytes bypass the page cache.
//  2. The buffer is committed after logInterval, or later if commits are slow. It is also committed
//     at maxAppendedBytes, at close and fsync, before its bytes are read or
//     overwritten, before an exclusive lock is released, and before the mount stops or restarts.
//  3. The commit opens the key's current version and checks that it extends the version that the
//     inode represents. It then appends the buffer, on the condition that the key has not changed
//     again.
//  4. If another host has appended first, the condition fails, and the commit repeats step 3 after
//     a random pause.
//  5. The inode switches to the resulting version, which includes the other hosts' bytes.
//
// If the file already has a writeBuffer, appends go there instead, and the periodic commit waits
// until all of the file's writers are appenders.
//
// Readers poll, and the cluster pushes nothing. When a read reaches the end of the file and the
// cached attributes have expired, the kernel asks for the size. If the key then has a longer
// version that extends the inode's, file.follow switches the inode to it. An open file that nobody
// reads causes no requests.
//
// For example, hosts A and B both have a log of 100 bytes open, and each buffers a line of 10
// bytes. Both commit on the condition that the log is unchanged, and A wins. B's commit fails,
// finds that the 110 bytes extend its 100, and appends again, so its line lands at offset 110. Had
// A replaced the log with other contents instead, B's check would have failed. B would then discard
// its line, and its writer would get ESTALE and have to open the log again.
//
// The invariants are:
//
//   - Buffered bytes have no offset, and so are never read from the buffer or put in the page
//     cache. In the example, B's kernel would otherwise have cached B's line where A's belongs.
//   - A buffer is committed as a whole, so the writes of one host stay in order, and no other
//     host's bytes end up inside a write request.
//   - The kernel drops its last cached page before it learns a larger size, because it has padded
//     that page with zeros.
//   - Committing a new, empty log succeeds even if the key exists by then, unless it was created
//     with O_EXCL. Hosts that create a log at the same time thus neither fail nor erase each
//     other's lines.
//   - The bytes that a killed writer has appended are committed, because they cannot damage the
//     earlier contents. A crash of the serving process does lose the buffer.
//
// The mount compares contents to tell whether one version extends another, which is cheap because
// an append shares the earlier chunks. An ID of the log in the value's metadata would be cheaper
// still. It was rejected because any writer that changed the bytes but kept the metadata would make
// the ID lie.
//
// Without a cluster, the bucket copies the old bytes of a large log, and keeps only the latest
// version. The mount has then seen only the end of the log, and can compare no more than that.
// Appending is right whatever the earlier bytes are, so it goes on. But a program that has read the
// first half of the old version must not get the second half of a rewritten one. The handles that
// are open at such a switch therefore become stale: they can append, but get ESTALE if they read or
// overwrite. Later handles bypass the inode's page cache, which they would share with the stale ones.

const (
	// logInterval is how long the bytes appended to a file normally stay in memory before they are
	// committed.
	logInterval = 2 * time.Second
	// maxLogInterval is the longest interval between the periodic commits of a log. The interval
	// grows from logInterval when commits are slow, because appends block during a commit. Commits
	// can be slow if the mount waits for the bucket, since each one then replaces the whole object.
	maxLogInterval = 30 * time.Second
	// maxAppendedBytes limits the append buffers of all files together. A write that reaches it
	// commits its file immediately.
	maxAppendedBytes = 32 << 20
	// maxAppendDelay bounds the mean pause before an append is retried because another host has
	// appended to the same file first.
	maxAppendDelay = 100 * time.Millisecond
)

// An appendBuffer holds the bytes that were appended to a log since its last commit. Their offset
// in the file is unknown until they are committed, because another host may append first. A read
// therefore commits the buffer instead of reading from it.
type appendBuffer struct {
	data       []byte
	lockLosses uint64 // how often the mount had lost its file locks when the buffer was created
}

// isLog reports whether an open with the given flags appends to the file and should have its
// appends committed periodically. That is never so in a namespace that forbids overwriting keys,
// which would reject every commit after the first.
func (e *fileEnv) isLog(flags uint32) bool {
	return flags&syscall.O_APPEND != 0 && flags&syscall.O_ACCMODE != syscall.O_RDONLY && !e.tree.client.Immutable()
}

// append adds p to the end of the file, and returns the file's previous size.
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
	if total := f.appendedBytes.Add(int64(len(p))); total >= maxAppendedBytes {
		return n.size, f.commitLocked()
	}
	return n.size, nil
}

// beginAppendsLocked starts an empty append buffer. If the file is new and empty, the append buffer
// replaces its write buffer.
func (f *file) beginAppendsLocked() {
	f.appendBuf = &appendBuffer{lockLosses: f.tree.client.LockState().Losses}
	if f.writeBuf != nil {
		f.appendBuf.lockLosses = f.writeBuf.lockLosses
		f.writeBuf.close()
		f.writeBuf = nil
	}
}

// endAppendsLocked releases the append buffer, if there is one.
func (f *file) endAppendsLocked() {
	if f.appendBuf != nil {
		f.appendedBytes.Add(-int64(len(f.appendBuf.data)))
		f.appendBuf = nil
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
	// Appends block while a commit runs. Wait ten times as long as the previous commit took, so
	// that the writing program is blocked for only about a tenth of the time.
	interval := min(max(logInterval, 10*f.logCommitTime), maxLogInterval)
	f.logTimer = time.AfterFunc(interval, func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.logTimer = nil
		began := time.Now()
		// No program waits for this periodic commit, so its error is logged. A failed commit also
		// sets f.err, which the writing program gets from its next write or close.
		f.logError("commit a log", f.node, f.commitLogLocked())
		f.logCommitTime = time.Since(began)
		if f.dirtyLocked() && f.appenders > 0 && !f.inodes.copyOf(f.node).unlinked {
			f.scheduleCommitLocked()
		}
	})
}

// commitAppends commits the bytes appended to the file since its last commit, if any. The caller
// must not hold f.mu.
func (f *file) commitAppends() error {
	f.mu.Lock()
	if f.appendBuf == nil {
		f.mu.Unlock()
		return nil
	}
	err := f.commitLocked()
	f.mu.Unlock()
	// Committing also adds to the inode whatever other hosts have appended to the file. Drop the
	// kernel's cached attributes, because the size in them may now be too small.
	f.dropCache(f.node, attributesOnly)
	return err
}

// commitLog commits the changes to a log. It does nothing if the file has a write buffer and is
// also open for writing without O_APPEND, because that writer's changes may be incomplete.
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

// resolveAppendsLocked gives the bytes in the append buffer a fixed offset, so that they can be
// read or overwritten. It normally does so by committing them. A removed file cannot be committed,
// so its appended bytes move to a write buffer instead.
func (f *file) resolveAppendsLocked() error {
	if f.appendBuf == nil {
		return nil
	}
	if !f.inodes.copyOf(f.node).unlinked {
		return f.commitLocked()
	}
	data := f.appendBuf.data
	f.endAppendsLocked()
	f.writeBuf = newWriteBuffer(f.tree, f.spool, "", f.base, always)
	if err := f.writeBuf.write(data, f.writeBuf.size); err != nil {
		return f.discardLocked(err)
	}
	return nil
}

// commitAppendsLocked appends the append buffer to the key's current value, and switches the inode
// to the resulting version. It retries for as long as other hosts append first.
func (f *file) commitAppendsLocked(unixMS int64) error {
	key := f.inodes.key(f.node)
	var written kvd.Info
	delay := backoff.Backoff{Min: 500 * time.Microsecond, Max: maxAppendDelay, Jitter: rand.Float64}
	for {
		var err error
		written, err = f.tryAppendLocked(key, unixMS)
		if err == nil {
			break
		}
		if !errors.Is(err, kvd.ErrConflict) && !errors.Is(err, core.ErrOvertaken) {
			return f.discardLocked(err)
		}
		time.Sleep(delay.Next())
	}
	// Open the file again for later reads. Another host may have changed it since the commit. Keep
	// the Reader only if it starts with the committed bytes, because the inode would otherwise mix
	// the kernel's cached pages with unrelated contents. If no Reader is kept, the next use of the
	// file tries to open one.
	next, _ := f.tree.open(key)
	if next != nil && next.Info().ETag != written.ETag {
		if f.includesAppendsLocked(next) {
			f.expireIfUnverifiedLocked()
		} else {
			_ = next.Close()
			next = nil
		}
	}
	f.closeLocked()
	f.base = next
	if next != nil {
		written = next.Info()
	}
	f.inodes.setVersion(f.node, attr{tag: tagOf(written.ETag), size: written.Size, modTime: unixMS})
	return nil
}

// tryAppendLocked makes one attempt to commit the append buffer. It updates f.base to the key's
// current version, and appends on the condition that the key still has that version. It returns
// kvd.ErrConflict if another host changes the key in between.
func (f *file) tryAppendLocked(key string, unixMS int64) (kvd.Info, error) {
	var current kvd.Info
	r, err := f.openLogLocked(key)
	switch {
	case errors.Is(err, kvd.ErrNotFound) && f.baseSizeLocked() > 0:
		return current, errWriteConflict
	case errors.Is(err, kvd.ErrNotFound):
	case err != nil:
		return current, err
	default:
		err := f.rebaseLocked(r)
		if errors.Is(err, kvd.ErrChanged) && f.tree.hasReplaced(key, r.Info()) {
			return current, kvd.ErrConflict // Another host has appended during the comparison.
		}
		if err != nil {
			return current, err
		}
		current = r.Info()
		if len(f.appendBuf.data) == 0 {
			return current, nil
		}
	}
	w, err := f.tree.create(key, true, core.IfUnchanged(current.Version))
	if err != nil {
		return current, err
	}
	defer w.Abort()
	if err := f.tree.checkLockLosses(f.appendBuf.lockLosses); err != nil {
		return current, err
	}
	_, _ = w.Write(f.appendBuf.data) // Close also returns any error of Write.
	w.SetModTime(storedTime(unixMS))
	err = w.Close()
	return w.Info(), err
}

// openLogLocked opens the key's current version. A direct mount first creates a new log empty, because
// an append whose request is lost can be repeated only if an object shows that it had no effect.
func (f *file) openLogLocked(key string) (*core.Reader, error) {
	r, err := f.tree.open(key)
	isNew := errors.Is(err, kvd.ErrNotFound) && f.baseSizeLocked() == 0
	if !isNew || !f.tree.direct {
		return r, err
	}
	ctx, cancel := f.tree.context()
	defer cancel()
	if _, err := f.tree.client.Put(ctx, []byte(key), nil, f.tree.ifAbsent()); err != nil {
		return nil, err
	}
	return f.tree.open(key)
}

// rebaseLocked makes r the Reader of the file's committed contents (f.base), and takes ownership of
// r. It returns errWriteConflict and keeps f.base if r does not start with the bytes of f.base.
func (f *file) rebaseLocked(r *core.Reader) error {
	if f.base != nil {
		ok, err := f.tree.extends(r, f.base)
		if err == nil && !ok {
			err = errWriteConflict
		}
		if err != nil {
			_ = r.Close()
			return err
		}
		if r.Info().ETag != f.base.Info().ETag {
			f.expireIfUnverifiedLocked()
		}
		_ = f.base.Close()
	}
	f.base = r
	return nil
}

// includesAppendsLocked reports whether r starts with the bytes of f.base followed by those of the
// append buffer. It returns false if r cannot be read.
func (f *file) includesAppendsLocked(r *core.Reader) bool {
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
func (t tree) extends(r, old *core.Reader) (bool, error) {
	if r.Info().ETag == old.Info().ETag {
		return true, nil
	}
	ctx, cancel := t.context()
	defer cancel()
	return r.HasPrefix(ctx, old)
}

// expireIfUnverifiedLocked must be called before f.base is replaced with another host's version that
// extends it. If extends has compared only the end of f.base, it makes the file's open handles stale.
func (f *file) expireIfUnverifiedLocked() {
	if f.base != nil && f.base.HasPartialDigest() {
		f.inodes.expireHandles(f.node, f.nextHandle())
	}
}

// hasReplaced reports whether key is known to have another version than old.
func (t tree) hasReplaced(key string, old kvd.Info) bool {
	current, err := t.stat(key)
	return err == nil && current.Version != old.Version
}
