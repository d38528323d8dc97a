// Package written tells the caches of a reader which of its keys other processes on the host are writing. It is
// for hosts without a cluster, where readers and writers share nothing but the origin. Package app/local keeps a
// [Set] up to date, and the SDK and the mount consult it.
package written

import (
	"strings"
	"sync/atomic"
	"time"
)

// A Part is a directory of the reader's URL that has a writer, or recently had one.
type Part struct {
	// Prefix is relative to the reader's URL. It is empty or ends in a slash.
	Prefix string
	// Ended is a time by which the last writer had ended. It is zero while one is running.
	Ended time.Time
	// Refusal is set if the origin may lack acknowledged writes. It says why the part cannot be read, and what to do.
	Refusal func() string
}

// Affects reports whether writes to the part can change what a key holds, or what a listing of a prefix shows.
func (p Part) Affects(name string) bool {
	isDirectory := name == "" || strings.HasSuffix(name, "/")
	return strings.HasPrefix(name, p.Prefix) || (isDirectory && strings.HasPrefix(p.Prefix, name))
}

// A Set holds the parts of one reader. It is safe for concurrent use. A nil Set is empty.
type Set struct {
	parts      atomic.Pointer[[]Part]
	invalidate atomic.Pointer[func(Part)]
}

// Parts returns the parts, which the caller must not modify.
func (s *Set) Parts() []Part {
	if s == nil || s.parts.Load() == nil {
		return nil
	}
	return *s.parts.Load()
}

// Replace replaces the parts.
func (s *Set) Replace(parts []Part) { s.parts.Store(&parts) }

// MaxAge returns the age below which the origin's answer about a key or prefix may be reused, which is at most ttl.
// No answer may be older than a writer's last change, so it is zero while a writer is running.
func (s *Set) MaxAge(name string, ttl time.Duration) time.Duration {
	for _, p := range s.Parts() {
		switch {
		case !p.Affects(name):
		case p.Ended.IsZero():
			return 0
		default:
			ttl = min(ttl, time.Since(p.Ended))
		}
	}
	return ttl
}

// OnInvalidate sets the function that empties a cache which cannot call MaxAge before each use, like the kernel's.
func (s *Set) OnInvalidate(f func(Part)) { s.invalidate.Store(&f) }

// Invalidate calls that function, if any, for a part that has just been added.
func (s *Set) Invalidate(p Part) {
	if f := s.invalidate.Load(); f != nil {
		(*f)(p)
	}
}
