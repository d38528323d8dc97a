package main

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/kvd-io/kvd/internal/base/fileperm"
)

// kvctl replaces a local file by renaming a new one over it. The result has the permissions that
// writing in place would give: those of the replaced file, or else those that the umask allows.
//
// A user may delete a key as soon as the command that copied it has succeeded, so the file must survive
// a power failure from then on.

// checkFile validates the output path, so that a mistake is reported before the value is fetched.
func checkFile(path string) error {
	if meansURL(path) {
		return usagef("--file %s: is a URL; name a local file", withoutQuery(path))
	}
	dir := filepath.Dir(path)
	switch info, err := os.Stat(dir); {
	case errors.Is(err, fs.ErrNotExist):
		return usagef("--file %s: directory %s does not exist", path, dir)
	case err != nil:
		return usagef("--file %s: %w", path, err)
	case !info.IsDir():
		return usagef("--file %s: %s is not a directory", path, dir)
	}
	switch info, err := os.Lstat(path); {
	case err != nil:
	case info.IsDir():
		return usagef("--file %s: is a directory", path)
	case !info.Mode().IsRegular(): // writeFile would replace the device, pipe or symbolic link
		return usagef("--file %s: not a regular file; redirect standard output instead", path)
	}
	return nil
}

// permissionsOf returns the permissions of the regular file that name refers to, or nil if there is
// none. The functions are those of package os, or of an [os.Root].
func permissionsOf(
	name string, lstat func(string) (fs.FileInfo, error), open func(string) (*os.File, error),
) (*fileperm.Permissions, error) {
	info, err := lstat(name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil || !info.Mode().IsRegular() {
		return nil, err
	}
	f, err := open(name)
	if err != nil {
		return nil, fmt.Errorf("read the permissions of the file to replace: %w", err)
	}
	defer func() { _ = f.Close() }()
	return fileperm.Read(f)
}

// creationMode returns the mode with which to create a file that is to get perm, which may be nil.
// The file is private until then, because whoever has opened it keeps that access.
func creationMode(perm *fileperm.Permissions) fs.FileMode {
	if perm == nil {
		return 0o666
	}
	return 0o600
}

// writeFile creates or replaces the file at path atomically and durably.
func writeFile(path string, write func(*os.File) error) error {
	perm, err := permissionsOf(path, os.Lstat, os.Open)
	if err != nil {
		return err
	}
	return writeFileWith(path, perm, write)
}

// writeFileWith is like writeFile, but gives the file perm, or if that is nil, the permissions of
// any new file.
func writeFileWith(path string, perm *fileperm.Permissions, write func(*os.File) error) error {
	name := filepath.Join(filepath.Dir(path), ".kvctl-"+rand.Text())
	tmp, err := os.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, creationMode(perm))
	if err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	defer func() { _ = os.Remove(name) }()
	err = write(tmp)
	if err == nil && perm != nil {
		err = perm.Apply(tmp)
	}
	if err == nil {
		err = tmp.Sync()
	}
	if err := errors.Join(err, tmp.Close()); err != nil {
		return err
	}
	if err := os.Rename(name, path); err != nil {
		return err
	}
	return syncDir(filepath.Dir(path))
}

// syncDir makes the entries of a directory durable. Like PostgreSQL, it skips a directory that cannot
// be synced at all, because the user may not read it or its file system has no such operation.
func syncDir(name string) error {
	dir, err := os.Open(name)
	if errors.Is(err, fs.ErrPermission) {
		return nil
	}
	if err != nil {
		return err
	}
	defer func() { _ = dir.Close() }()
	err = dir.Sync()
	if errors.Is(err, syscall.EINVAL) || errors.Is(err, errors.ErrUnsupported) {
		return nil
	}
	return err
}
