package fsutil

import (
	"errors"
	"io"
	"io/fs"
	"os"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// Private is the host's file system, like vfs.Default, except that other users have no access to the
// files and directories that it creates, whatever the umask.
//
// A umask would also hide the files that jobs write to a file:// store. A private data directory is
// not enough, because a node cannot change the mode of a Kubernetes volume.
var Private vfs.FS = privateFS{vfs.Default}

// privateFS creates each file before vfs.Default opens it. Changing the mode afterwards would be too
// late, because another user could have opened the file by then.
type privateFS struct{ vfs.FS }

func (p privateFS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	err := createPrivate(name)
	// An existing file is not truncated, because it may have other links or a wider mode.
	for errors.Is(err, fs.ErrExist) {
		if err := os.Remove(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
		err = createPrivate(name)
	}
	if err != nil {
		return nil, err
	}
	return p.FS.OpenReadWrite(name, category)
}

func (p privateFS) OpenReadWrite(name string, c vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	if err := createPrivate(name); err != nil && !errors.Is(err, fs.ErrExist) {
		return nil, err
	}
	return p.FS.OpenReadWrite(name, c, opts...)
}

func (p privateFS) Lock(name string) (io.Closer, error) {
	if err := createPrivate(name); err != nil && !errors.Is(err, fs.ErrExist) {
		return nil, err
	}
	return p.FS.Lock(name)
}

func (p privateFS) MkdirAll(dir string, mode fs.FileMode) error {
	return p.FS.MkdirAll(dir, mode&0o700)
}

func (p privateFS) Unwrap() vfs.FS { return p.FS }

// createPrivate creates an empty file. It never opens an existing one, since closing that would
// release this process's locks on it.
func createPrivate(name string) error {
	f, err := os.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	return f.Close()
}
