package kv

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// This is the leader's part in refusing path conflicts. paths.go in package fsm has the overview.

var errPathConflict = errors.New("a file and a directory cannot have the same name; remove the one that exists")

// checkPathConflict refuses a put of a write-back key that conflicts with the queue or the file system.
func (s *Service) checkPathConflict(ctx context.Context, ns *kvdv1.NamespaceInfo, key []byte) error {
	if !origin.IsHierarchical(ns.GetOrigin()) {
		return nil
	}
	r, err := s.replica(s.ShardOf(key))
	if err != nil {
		return err
	}
	if _, err := leaderTerm(r); err != nil {
		return err // a follower's queue may lack a delete
	}
	name := string(layout.WriteBackName(key))
	queue := r.Queue(ns.GetId())
	queued, err := queue.HasPathConflict(name)
	if err != nil {
		return readError(r, err)
	}
	if queued || s.cfg.WriteBack.HasPathConflict(ctx, ns, name, queue) {
		return errInvalidName(ns, key, errPathConflict)
	}
	return nil
}

// latchRetryDelay is about the time that a put takes.
const latchRetryDelay = 10 * time.Millisecond

// pathLatches keeps two puts that conflict from being in progress at once. One could otherwise be committed
// and uploaded between the other's check and its commit.
type pathLatches struct {
	mu sync.Mutex
	// These count the puts that need a path, to which a slash is appended, as a file and as a directory.
	files, dirs counters[string]
}

func newPathLatches() *pathLatches {
	return &pathLatches{files: counters[string]{}, dirs: counters[string]{}}
}

// acquire admits a put of the file at a URL, or returns a status error that makes the client retry. On
// success, the caller must call release.
func (l *pathLatches) acquire(url string) (release func(), err error) {
	file := url + "/"
	dirs := dirset.Ancestors(url)
	add := func(delta int64) {
		l.files.add(file, delta)
		for _, dir := range dirs {
			l.dirs.add(dir, delta)
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.dirs[file] > 0 || slices.ContainsFunc(dirs, func(dir string) bool { return l.files[dir] > 0 }) {
		return nil, rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, latchRetryDelay,
			"a file and a directory of the same name are being written; retry later")
	}
	add(+1)
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		add(-1)
	}, nil
}
