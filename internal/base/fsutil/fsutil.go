// Package fsutil provides crash-safe file operations on a Pebble file system. Pass [Private] to
// use the host's file system.
package fsutil

import (
	"bytes"
	"errors"
	"io"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// WriteFile atomically and durably replaces the file at path: after a crash it has either its old
// or its new content. The data is first written to path+".tmp", so calls for the same path must not run
// concurrently.
func WriteFile(fs vfs.FS, path string, data []byte) error {
	tmp := path + ".tmp"
	f, err := fs.Create(tmp, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	// Unlike an io.Writer, a vfs.File may modify the slice it is given.
	if _, err = f.Write(bytes.Clone(data)); err == nil {
		err = f.Sync()
	}
	if err = errors.Join(err, f.Close()); err == nil {
		err = fs.Rename(tmp, path)
	}
	if err != nil {
		_ = fs.Remove(tmp) // best effort: the next call overwrites a leftover temporary file
		return err
	}
	return SyncDir(fs, fs.PathDir(path))
}

// ReadFile returns the content of the file at path.
func ReadFile(fs vfs.FS, path string) ([]byte, error) {
	f, err := fs.Open(path)
	if err != nil {
		return nil, err
	}
	data, err := io.ReadAll(f)
	return data, errors.Join(err, f.Close())
}

// SyncDir makes the creation, renaming and removal of the entries in dir durable.
func SyncDir(fs vfs.FS, dir string) error {
	d, err := fs.OpenDir(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}
