package filesystem

import (
	"errors"
	"syscall"

	lru "github.com/hashicorp/golang-lru/v2"

	"github.com/kvd-io/kvd/internal/frontend/mount/fuseconn"
)

// maxLockRefusals is the number of refusals that a mount remembers. A program whose refusal is forgotten only makes
// one more attempt.
const maxLockRefusals = 1024

// lockRefusals remembers which threads have been told that the bucket cannot lock a file. It is safe for concurrent
// use.
//
// Older versions of Python's filelock take ENOLCK from flock to mean that the lock is held, and try again forever.
// But they open the lock file for each attempt, and raise the error of that open. The mount therefore repeats the
// refusal there, once. So that a program which goes on without its lock can still use the file, this applies only to
// the calls that filelock makes: a non-blocking flock, and then an open of the empty file with O_RDWR and O_TRUNC.
//
// Failing flock with ENOSYS would be simpler, but some libraries then go on without a lock, or with a lock file that
// they create with O_EXCL, which excludes nobody in such a bucket.
type lockRefusals struct {
	causes *lru.Cache[lockAttempt, error]
}

type lockAttempt struct {
	caller fuseconn.Thread
	key    string
}

func newLockRefusals() *lockRefusals {
	causes, _ := lru.New[lockAttempt, error](maxLockRefusals) // the size is valid
	return &lockRefusals{causes: causes}
}

// record takes the error of a non-blocking flock. It ignores errors that a later attempt may not have.
func (r *lockRefusals) record(a lockAttempt, err error) {
	if errors.Is(err, syscall.ENOLCK) && !errors.Is(err, errTooManyLocks) {
		r.causes.Add(a, err)
	}
}

// checkOpen returns the error for an open of an empty file with the given flags, or nil.
func (r *lockRefusals) checkOpen(a lockAttempt, flags uint32) error {
	if flags&(syscall.O_ACCMODE|syscall.O_TRUNC) != syscall.O_RDWR|syscall.O_TRUNC {
		return nil
	}
	cause, _ := r.causes.Peek(a)
	r.causes.Remove(a)
	return cause
}
