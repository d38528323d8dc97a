package filesystem

import (
	"errors"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/frontend/mount/fuseconn"
)

// An open that finds its inode outdated fails with ESTALE. The kernel then looks the name up and opens
// it again, which is called a retry. It retries only once, so the second open must not fail because
// of yet another commit, whether on another host or through this mount.
//
// The lookup of a retry therefore does the work of the open. It is free to return any inode, and
// keeps the one that it returns open. The second open uses that file without asking the cluster. It
// still sees all that was committed before the program called open, because the lookup came later.

const (
	// retryTimeout is how long the mount waits for the next request of a retry.
	retryTimeout = time.Second
	// maxLookupAttempts bounds the attempts of lookupAndOpen. They would never end for a key that is
	// listed although its object is gone.
	maxLookupAttempts = 8
)

// lookupAndOpen is like lookup. If l is a regular file that it can open, it also returns that file,
// which the caller must release.
func (fs *FS) lookupAndOpen(l dentry, key string) (*inode, *file, error) {
	for range maxLookupAttempts {
		started := fs.inodes.currentSeq()
		r, err := fs.tree.open(key)
		var n *inode
		switch {
		case err == nil:
			n = fs.observe(l, new(fileAttr(r.Info())), started)
		case errors.Is(err, kvd.ErrNotFound):
			n, err = fs.lookup(l, key)
		}
		if err != nil {
			return nil, nil, err
		}
		if n == nil || !fs.inodes.copyOf(n).isRegular() {
			closeReader(r)
			return n, nil, nil
		}
		f := fs.files.acquire(n)
		if fs.makeCurrent(f, r, started) {
			return n, f, nil
		}
		// The file was created, or changed through this mount, while it was being opened.
		fs.files.release(f)
		fs.inodes.forget(n.id, 1)
	}
	n, err := fs.lookup(l, key)
	return n, nil, err
}

// A retryTable holds the retries in progress. It is safe for concurrent use.
type retryTable struct {
	files *fileTable

	mu      sync.Mutex
	pending map[retryID]*retry
}

// A retryID identifies a retry. The threads of other PID namespaces are all the same caller, so
// requests with one ID can be concurrent.
type retryID struct {
	caller fuseconn.Thread
	key    string
}

type retry struct {
	file   *file // what the latest lookup has opened; nil before the first
	expiry *time.Timer
}

// begin records that an open has failed with ESTALE.
func (t *retryTable) begin(id retryID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.pending[id] == nil {
		t.pending[id] = &retry{expiry: time.AfterFunc(retryTimeout, func() { t.end(id) })}
	}
}

// resume reports whether a retry is waiting for its next request. If so, the caller must call hold or
// end, and the retry does not expire before that.
func (t *retryTable) resume(id retryID) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	r := t.pending[id]
	if r == nil {
		return false
	}
	return r.expiry.Stop()
}

// hold keeps f open until the retry ends. It takes over the caller's reference.
func (t *retryTable) hold(id retryID, f *file) {
	unneeded := f
	t.mu.Lock()
	if r := t.pending[id]; r != nil {
		unneeded = r.file
		r.file = f
		r.expiry.Reset(retryTimeout)
	}
	t.mu.Unlock()
	if unneeded != nil {
		t.files.release(unneeded)
	}
}

// end ends a retry if it is in progress. It releases the file that was held, if any, and returns it.
func (t *retryTable) end(id retryID) (held *file) {
	t.mu.Lock()
	if r := t.pending[id]; r != nil {
		held = r.file
		r.expiry.Stop()
		delete(t.pending, id)
	}
	t.mu.Unlock()
	if held != nil {
		t.files.release(held)
	}
	return held
}
