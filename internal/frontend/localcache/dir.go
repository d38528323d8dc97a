package localcache

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// The entries of a node's directory.
const (
	lockName      = "lock"
	controlSocket = "control"
	logName       = "log"
	// NodeSocket is the node's gRPC socket.
	NodeSocket = "node"
	// RecordName is the file that holds a [Record].
	RecordName = "record.json"
)

// pollInterval is the time between attempts to take a lock, or to reach its holder.
const pollInterval = 20 * time.Millisecond

// ErrLocked means that another process holds the lock of a directory.
var ErrLocked = errors.New("in use by another process")

// A Dir is an open directory that only this user can access.
type Dir struct {
	// Path is where the directory was when it was opened.
	Path string

	file *os.File
	lock *os.File // nil unless this process holds the lock
}

// CreateDir is like [OpenDir], but creates a directory that is missing.
func CreateDir(path string) (*Dir, error) {
	if err := os.MkdirAll(path, 0o700); err != nil {
		return nil, err
	}
	return OpenDir(path)
}

// OpenDir opens a directory. It fails if another user owns the directory or can access it.
func OpenDir(path string) (*Dir, error) {
	file, err := os.OpenFile(path, os.O_RDONLY|syscall.O_DIRECTORY|syscall.O_NOFOLLOW, 0)
	if err != nil {
		return nil, err
	}
	info, err := file.Stat()
	if err == nil {
		err = checkPrivate(path, info)
	}
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return &Dir{Path: path, file: file}, nil
}

func checkPrivate(path string, info fs.FileInfo) error {
	if owner := info.Sys().(*syscall.Stat_t).Uid; int(owner) != os.Geteuid() {
		return fmt.Errorf("%s belongs to user %d", path, owner)
	}
	if info.Mode().Perm()&0o077 != 0 {
		return fmt.Errorf("other users can access %s", path)
	}
	return nil
}

// Entry returns a path to an entry of the directory, which is valid in this process until Close. The path never
// leads to another directory that takes this one's place, and is short enough for a socket.
func (d *Dir) Entry(name string) string { return fmt.Sprintf("/proc/self/fd/%d/%s", d.file.Fd(), name) }

// TryLock takes the directory's lock until Close, or returns [ErrLocked]. It returns [fs.ErrNotExist] if the
// directory has been removed.
func (d *Dir) TryLock() error {
	lock, err := os.OpenFile(d.Entry(lockName), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return fmt.Errorf("lock %s: %w", d.Path, errors.Unwrap(err))
	}
	err = syscall.Flock(int(lock.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
	switch {
	case errors.Is(err, syscall.EWOULDBLOCK):
		err = ErrLocked
	case err == nil && !isAt(lock, filepath.Join(d.Path, lockName)):
		err = fs.ErrNotExist
	}
	if err != nil {
		_ = lock.Close()
		return fmt.Errorf("lock %s: %w", d.Path, err)
	}
	d.lock = lock
	return nil
}

// LockDir creates a directory if necessary, and locks it. It returns [ErrLocked] if another process holds the
// lock for longer than patience.
func LockDir(ctx context.Context, path string, patience time.Duration) (*Dir, error) {
	deadline := time.Now().Add(patience)
	for {
		d, err := tryLockDir(path)
		if err == nil {
			return d, nil
		}
		mayPass := errors.Is(err, ErrLocked) || errors.Is(err, fs.ErrNotExist)
		if !mayPass || time.Now().After(deadline) || !syncutil.Sleep(ctx, pollInterval) {
			return nil, err
		}
	}
}

// tryLockDir is one attempt of LockDir. It returns [fs.ErrNotExist] if another process removes the directory meanwhile.
func tryLockDir(path string) (*Dir, error) {
	d, err := CreateDir(path)
	if errors.Is(err, fs.ErrExist) { // MkdirAll says so if the directory is gone before it can inspect it
		d, err = OpenDir(path)
	}
	if err != nil {
		return nil, err
	}
	if err := d.TryLock(); err != nil {
		_ = d.Close()
		return nil, err
	}
	return d, nil
}

// IsLocked reports whether a process is using the directory at path. It asks for a shared lock, so that callers do
// not take each other for that process, and it writes nothing, so that it works on a full or read-only volume.
func IsLocked(path string) bool {
	dir, err := OpenDir(path)
	if err != nil {
		return false
	}
	defer func() { _ = dir.Close() }()
	lock, err := os.Open(dir.Entry(lockName))
	if err != nil {
		return false
	}
	defer func() { _ = lock.Close() }()
	err = syscall.Flock(int(lock.Fd()), syscall.LOCK_SH|syscall.LOCK_NB)
	return errors.Is(err, syscall.EWOULDBLOCK)
}

// Removed reports whether a directory that this process has locked is no longer in its place.
func (d *Dir) Removed() bool { return !isAt(d.lock, filepath.Join(d.Path, lockName)) }

func isAt(file *os.File, path string) bool {
	open, err := file.Stat()
	if err != nil {
		return false
	}
	named, err := os.Stat(path)
	return err == nil && os.SameFile(open, named)
}

// Remove deletes a directory that this process has locked. The lock goes last, so that no process starts in
// what is left of the directory.
func (d *Dir) Remove() error {
	if d.Removed() {
		return nil
	}
	entries, err := os.ReadDir(d.Entry(""))
	for _, entry := range entries {
		if entry.Name() != lockName {
			err = errors.Join(err, os.RemoveAll(d.Entry(entry.Name())))
		}
	}
	if err == nil {
		err = os.Remove(d.Entry(lockName))
	}
	if err != nil {
		return fmt.Errorf("remove %s: %w", d.Path, err)
	}
	_ = d.lock.Close()        // NFS keeps a file that is open under another name
	_ = syscall.Rmdir(d.Path) // this fails if another process has already begun to use the directory again
	return nil
}

// Close releases the directory and its lock.
func (d *Dir) Close() error {
	if d.lock != nil {
		_ = d.lock.Close()
	}
	return d.file.Close()
}

// Listen replaces a socket in a directory that this process has locked.
func (d *Dir) Listen(name string) (*net.UnixListener, error) {
	_ = os.Remove(d.Entry(name)) // an earlier process leaves its socket behind
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: d.Entry(name)})
	if err != nil {
		return nil, fmt.Errorf("listen in %s: %w", d.Path, errors.Unwrap(err))
	}
	l.SetUnlinkOnClose(false)
	return l, nil
}

// Dial connects to a socket in the directory.
func (d *Dir) Dial(ctx context.Context, name string) (net.Conn, error) {
	c, err := new(net.Dialer).DialContext(ctx, "unix", d.Entry(name))
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", filepath.Join(d.Path, name), errors.Unwrap(err))
	}
	return c, nil
}

// A Record describes the node in a directory. It holds no secrets.
type Record struct {
	// Service and View are those of the [Store] that was registered last.
	Service string `json:"service,omitempty"`
	View    View   `json:"view,omitzero"`
	// Cached lists what a cache held when the record was written.
	Cached []CachedURL `json:"cached,omitempty"`
	// Untagged means that the cache is known to have no tags, so that all of it can be fetched again.
	Untagged bool `json:"untagged,omitempty"`
}

// A CachedURL is a URL of which a cache holds data, or the name of a namespace of computed values.
type CachedURL struct {
	URL       string `json:"url"`
	DiskBytes uint64 `json:"disk_bytes"`
}

// ReadRecord returns the record in the directory at path.
func ReadRecord(path string) (Record, error) {
	var r Record
	data, err := os.ReadFile(filepath.Join(path, RecordName))
	if err == nil {
		err = json.Unmarshal(data, &r)
	}
	return r, err
}

// CachePrefix starts the name of each cache's directory in [Root].
const CachePrefix = "cache-"

// Entries returns the paths of a directory's entries whose names have a prefix. It returns none if the directory
// cannot be read.
func Entries(dir, prefix string) []string {
	var paths []string
	entries, _ := os.ReadDir(dir)
	for _, entry := range entries {
		if strings.HasPrefix(entry.Name(), prefix) {
			paths = append(paths, filepath.Join(dir, entry.Name()))
		}
	}
	return paths
}

// ShortName returns a part of a file name that depends on all of its arguments.
func ShortName(parts ...string) string {
	digest := sha256.Sum256(fmt.Appendf(nil, "%q", parts))
	return hex.EncodeToString(digest[:6])
}
