package datadir

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/fsutil"
)

var (
	// ErrLocked indicates that another process is using the data directory.
	ErrLocked = errors.New("data directory is in use")
	// ErrInvalid indicates that the data directory is inaccessible, corrupt or in an unknown
	// format.
	ErrInvalid = errors.New("unusable data directory")
	// ErrDamaged indicates that the data directory may have lost acknowledged data, so the node must
	// not continue under its current ID. It wraps ErrInvalid.
	ErrDamaged = fmt.Errorf("%w: damaged", ErrInvalid)
	// ErrFormat is the case of ErrInvalid in which the directory was written by another version of kvd,
	// or by another program.
	ErrFormat = fmt.Errorf("%w", ErrInvalid)
)

const lockFile = "LOCK"

// Dir is a locked data directory.
type Dir struct {
	path    string
	lock    *os.File
	claimed bool // this process has recorded itself as the directory's user in ownerFile
}

// Open creates the directory if necessary and locks it. It returns ErrLocked if another process
// holds the lock.
func Open(path string) (*Dir, error) {
	if err := os.MkdirAll(path, 0o700); err != nil {
		return nil, invalid(err)
	}
	denyWritesByOthers(path)
	lock, err := os.OpenFile(filepath.Join(path, lockFile), os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, fmt.Errorf("%w; check that this user can write to the directory", invalid(err))
	}
	if err := unix.Flock(int(lock.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		pid, _ := io.ReadAll(io.LimitReader(lock, 64))
		_ = lock.Close()
		if errors.Is(err, unix.EWOULDBLOCK) {
			return nil, fmt.Errorf("%w: %s is locked by process %s; stop it first or use another directory",
				ErrLocked, path, strings.TrimSpace(string(pid)))
		}
		return nil, fmt.Errorf("%w: lock %s: %w", ErrInvalid, path, err)
	}
	if err = lock.Truncate(0); err == nil {
		_, err = fmt.Fprintln(lock, os.Getpid())
	}
	if err != nil {
		return nil, errors.Join(invalid(err), lock.Close())
	}
	return &Dir{path: path, lock: lock}, nil
}

// denyWritesByOthers keeps other users from replacing the files in a directory of this user. It
// leaves alone a sticky directory, in which they cannot, and one with another owner, such as a
// Kubernetes volume. It does not restrict reading, because the node's files are private themselves,
// and operators keep others there.
func denyWritesByOthers(dir string) {
	const writableByOthers = unix.S_IWGRP | unix.S_IWOTH
	var st unix.Stat_t
	if unix.Stat(dir, &st) != nil || int(st.Uid) != os.Geteuid() {
		return
	}
	if st.Mode&writableByOthers != 0 && st.Mode&unix.S_ISVTX == 0 {
		mode := st.Mode &^ (unix.S_IFMT | writableByOthers)
		_ = unix.Chmod(dir, uint32(mode)) // some file systems have one mode for all files
	}
}

// Path returns the path that was passed to Open.
func (d *Dir) Path() string { return d.path }

// Close releases the lock.
func (d *Dir) Close() error { return d.lock.Close() }

// exists reports whether the named file exists, or returns an error if that is unknown.
func (d *Dir) exists(name string) (bool, error) {
	_, err := os.Stat(filepath.Join(d.path, name))
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return err == nil, invalid(err)
}

// ReadJSON decodes the named file into v and reports whether the file exists.
func (d *Dir) ReadJSON(name string, v any) (found bool, err error) {
	path := filepath.Join(d.path, name)
	b, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	if err != nil {
		return false, invalid(err)
	}
	if err := json.Unmarshal(b, v); err != nil {
		return true, fmt.Errorf("%w: %s is corrupt: %w", ErrDamaged, path, err)
	}
	return true, nil
}

// WriteJSON atomically and durably replaces the named file with the encoding of v. Calls for the
// same file must not run concurrently.
func (d *Dir) WriteJSON(name string, v any) error {
	path := filepath.Join(d.path, name)
	b, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		return fmt.Errorf("encode %s: %w", path, err)
	}
	return invalid(fsutil.WriteFile(fsutil.Private, path, append(b, '\n')))
}

// Remove durably removes the named file.
func (d *Dir) Remove(name string) error {
	if err := os.Remove(filepath.Join(d.path, name)); err != nil {
		return invalid(err)
	}
	return invalid(fsutil.SyncDir(fsutil.Private, d.path))
}

// CheckFormat returns ErrFormat if the JSON document b, read from path, declares a format version
// that is not supported. It decodes only the format field, because other versions may change
// the rest. Detecting corruption, including a missing format field, is left to the caller.
func CheckFormat(path string, b []byte, format compat.Format) error {
	var header struct {
		Format uint32 `json:"format"`
	}
	if json.Unmarshal(b, &header) != nil || header.Format == 0 {
		return nil
	}
	if err := format.Check(path, header.Format); err != nil {
		return fmt.Errorf("%w: %w", ErrFormat, err)
	}
	return nil
}

// invalid wraps a non-nil error in ErrInvalid.
func invalid(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w: %w", ErrInvalid, err)
}
