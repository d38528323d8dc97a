// Package invalidation lets a process that has changed an object invalidate what the other
// processes on its host remember about it.
//
// The local cache stores bytes by version, so they are never out of date. What can be is a client's
// memory of which version is current. A new client has none and asks the origin, so only running
// clients need to learn of a write. They share a table with the writers, in a mapped file:
//
//  1. A client reads the table's sequence number before it asks the origin, and keeps that number
//     with the metadata that it caches.
//  2. After its request to the origin, a writer increments the sequence number. It stores the
//     result in the slots to which the object's URL and those of its directories hash.
//  3. The client uses cached metadata only while the slot of its URL is not above its number.
//
// Metadata that misses a write was requested before step 2, so its number is lower. A hash
// collision only costs a request to the origin. No process waits for another, and the table has a
// fixed size. If a writer dies before step 2, its write was never acknowledged, and clients notice
// it within their TTL, like that of any other program.
//
// The file needs no sync, because its numbers mean nothing once the clients have ended.
//
// The layout and the hash never change, because a writer updates the tables of all caches, whichever
// versions of kvd they belong to. A better table would have to be a second file.
package invalidation

import (
	"crypto/rand"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"
	"runtime"
	"strings"
	"sync/atomic"
	"syscall"
	"unsafe"
)

// shared is the layout of the file. With this many slots, 1,000 writes invalidate 1.5% of the
// other keys.
type shared struct {
	sequence atomic.Uint64
	slots    [1<<16 - 1]atomic.Uint64
}

const fileSize = int(unsafe.Sizeof(shared{}))

func (s *shared) slot(url string) *atomic.Uint64 {
	return &s.slots[crc32.ChecksumIEEE([]byte(url))%uint32(len(s.slots))]
}

// raise sets the slot of a URL to seq, unless a concurrent writer has stored a higher number.
func (s *shared) raise(url string, seq uint64) {
	slot := s.slot(url)
	for {
		old := slot.Load()
		if old >= seq || slot.CompareAndSwap(old, seq) {
			return
		}
	}
}

// A Table is a client's view of the invalidations under its URL. It is safe for concurrent use. A
// nil Table has no invalidations.
type Table struct {
	shared *shared
	dirURL string
}

// Open maps the table at path, which it creates if necessary, for the keys under the canonical URL
// of a directory. The mapping lasts until the Table is unreachable.
func Open(path, dirURL string) (*Table, error) {
	s, err := mapFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		if err := create(path); err != nil {
			return nil, err
		}
		s, err = mapFile(path)
	}
	if err != nil {
		return nil, err
	}
	t := &Table{shared: s, dirURL: dirURL}
	runtime.AddCleanup(t, (*shared).unmap, s)
	return t, nil
}

// Sequence returns the number to keep with the result of a request that is about to be sent.
func (t *Table) Sequence() uint64 {
	if t == nil {
		return 0
	}
	defer runtime.KeepAlive(t)
	return t.shared.sequence.Load()
}

// InvalidatedSince reports whether a key may have been written since Sequence returned seq. A name
// that is empty or ends in a slash stands for all keys with that prefix.
func (t *Table) InvalidatedSince(name string, seq uint64) bool {
	if t == nil || t.Sequence() == seq {
		return false
	}
	defer runtime.KeepAlive(t)
	return t.shared.slot(t.dirURL+name).Load() > seq
}

// Invalidate records in the table at path that the object at a canonical URL may have changed. It
// does nothing if there is no table, and thus no client.
func Invalidate(path, url string) error {
	s, err := mapFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer s.unmap()
	seq := s.sequence.Add(1)
	end := 0
	for element := range strings.SplitAfterSeq(url, "/") {
		end += len(element)
		s.raise(url[:end], seq)
	}
	return nil
}

// create creates the table at path, unless another process does so first. It writes all blocks,
// because on a full volume, touching a hole in a mapping raises SIGBUS.
func create(path string) error {
	temporary := path + "." + rand.Text()
	defer func() { _ = os.Remove(temporary) }()
	if err := os.WriteFile(temporary, make([]byte, fileSize), 0o600); err != nil {
		return err
	}
	if err := os.Link(temporary, path); !errors.Is(err, fs.ErrExist) {
		return err
	}
	return nil
}

func mapFile(path string) (*shared, error) {
	f, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }()
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	if info.Size() < int64(fileSize) { // the host crashed before the file reached the disk
		if err := f.Truncate(int64(fileSize)); err != nil {
			return nil, err
		}
	}
	data, err := syscall.Mmap(int(f.Fd()), 0, fileSize, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_SHARED)
	if err != nil {
		return nil, fmt.Errorf("map %s: %w", path, err)
	}
	return (*shared)(unsafe.Pointer(&data[0])), nil
}

func (s *shared) unmap() {
	_ = syscall.Munmap(unsafe.Slice((*byte)(unsafe.Pointer(s)), fileSize)) // this fails only for a wrong address
}
