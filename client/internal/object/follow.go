package object

import (
	"context"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client/internal/chunk"
)

// A node can tell its clients to follow the origin. They then ignore the current revision, and treat
// descriptions as a cache: each counts only if the origin has recently confirmed its
// version, in a lookup or a listing. A key's absence is never taken on trust, because a program often
// looks for a file just before another host writes it.

// maxConfirmations limits each of a follower's two generations.
const maxConfirmations = 1 << 18

// A follower remembers which versions the origin has recently confirmed. It is safe for concurrent
// use. A nil follower remembers nothing.
type follower struct {
	now func() int64 // in nanoseconds
	ttl int64

	mu           sync.Mutex
	young, old   map[string]confirmation
	youngExpires int64
}

type confirmation struct {
	version uint64
	asked   requestStart
}

// A requestStart says when a request to the origin began.
type requestStart struct {
	nanos    int64
	sequence uint64 // of originFinder.localWrites
}

func (f *originFinder) startRequest() requestStart {
	return requestStart{nanos: f.cluster.Nanos(), sequence: f.localWrites.Sequence()}
}

// writtenSince reports whether a writer on this host has invalidated a key or directory.
func (f *originFinder) writtenSince(name string, sequence uint64) bool {
	return f.localWrites.InvalidatedSince(strings.TrimPrefix(name, f.cluster.Namespace().Prefix), sequence)
}

func newFollower(now func() int64, ttl time.Duration) *follower {
	return &follower{now: now, ttl: int64(ttl)}
}

// confirm records that a version of a key was current at some time after asked.
func (f *follower) confirm(key []byte, version uint64, asked requestStart) {
	if f == nil {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if now := f.now(); f.young == nil || now >= f.youngExpires || len(f.young) == maxConfirmations {
		f.old = f.young
		f.young = map[string]confirmation{}
		f.youngExpires = now + f.ttl
	}
	f.young[string(key)] = confirmation{version, asked}
}

// doubt withdraws a key's confirmation.
func (f *follower) doubt(key []byte) { f.confirm(key, 0, requestStart{}) }

// confirmed returns a key's confirmation if it is younger than the TTL, and otherwise the zero value.
func (f *follower) confirmed(key []byte) confirmation {
	f.mu.Lock()
	defer f.mu.Unlock()
	c, ok := f.young[string(key)]
	if !ok {
		c = f.old[string(key)]
	}
	if f.now()-c.asked.nanos >= f.ttl {
		return confirmation{}
	}
	return c
}

// confirmed returns the version of a key that a lookup may use without asking the origin, or zero.
func (f *originFinder) confirmed(key []byte) uint64 {
	c := f.follower.confirmed(key)
	if f.writtenSince(string(key), c.asked.sequence) {
		return 0
	}
	return c.version
}

// describeRecent is like chunk.Reader.Describe, but a follower accepts only descriptions that are confirmed.
func (f *originFinder) describeRecent(ctx context.Context, keys []chunk.Unlisted, invalidations uint64, willRead bool) {
	if f.follower == nil {
		f.chunks.Describe(ctx, keys, invalidations, willRead)
		return
	}
	for i := range keys {
		u := keys[i : i+1]
		if version := f.confirmed(u[0].Key); version != 0 {
			f.chunks.Describe(ctx, u, invalidations, willRead)
			if u[0].Err == nil && f.versionOf(u[0]) == version {
				continue
			}
		}
		f.revalidate(ctx, u, invalidations, willRead)
	}
}

// revalidate is like chunk.Reader.Revalidate, and records the origin's answers.
func (f *originFinder) revalidate(ctx context.Context, keys []chunk.Unlisted, invalidations uint64, willRead bool) {
	asked := f.startRequest()
	f.chunks.Revalidate(ctx, keys, invalidations, willRead)
	for _, u := range keys {
		if u.Err == nil {
			f.follower.confirm(u.Key, f.versionOf(u), asked)
		} else {
			f.follower.doubt(u.Key)
		}
	}
}

func (f *originFinder) versionOf(u chunk.Unlisted) uint64 {
	return f.chunks.Scope().Manifest(u.Key, u.Version, u.Size).ObjectVersion()
}
