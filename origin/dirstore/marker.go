package dirstore

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"path"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/origin"
)

// markerAttribute is the extended attribute of a directory whose marker was written. Such a directory
// stays when its last object is deleted. Without extended attributes, it disappears.
const markerAttribute = "user.kvd.marker"

const markerVersion = "directory"

func markerVersionOf(dir *os.File) string {
	if hasMarkerAttribute(dir) {
		return markerVersion
	}
	return origin.ImplicitMarkerVersion
}

func dirMarker(key string, dir *os.File, info fs.FileInfo) origin.Object {
	return origin.Object{Key: key, Version: markerVersionOf(dir), ModTime: info.ModTime()}
}

func hasMarkerAttribute(dir *os.File) bool {
	_, err := unix.Fgetxattr(int(dir.Fd()), markerAttribute, nil)
	return err == nil
}

func (d *dirDriver) statMarker(ctx context.Context, key string) (origin.Object, error) {
	return inRoot(ctx, d, func(root *os.Root) (origin.Object, error) {
		dir, err := openFile(root, key+".")
		if err != nil {
			return origin.Object{}, err
		}
		defer dir.Close()
		_, err = dir.Readdirnames(1)
		switch {
		case errors.Is(err, io.EOF):
		case err != nil:
			return origin.Object{}, err
		case !hasMarkerAttribute(dir):
			return origin.Object{}, origin.ErrNotFound
		}
		info, err := dir.Stat()
		if err != nil {
			return origin.Object{}, err
		}
		return dirMarker(key, dir, info), nil
	})
}

func isMarked(root *os.Root, name string) bool {
	dir, err := openFile(root, name+"/.")
	if err != nil {
		return false
	}
	defer dir.Close()
	return hasMarkerAttribute(dir)
}

func (d *dirDriver) putMarker(ctx context.Context, key, source string) (version string, err error) {
	return inRoot(ctx, d, func(root *os.Root) (string, error) {
		if err := d.makeDir(root, path.Dir(key), path.Dir(source)); err != nil {
			return "", err
		}
		dir, err := openFile(root, key+".")
		if err != nil {
			return "", err
		}
		defer dir.Close()
		_ = unix.Fsetxattr(int(dir.Fd()), markerAttribute, []byte("1"), 0) // see markerAttribute
		return markerVersionOf(dir), settle(root, key)
	})
}

// deleteMarker removes a directory now if it is empty, and otherwise lets it go with its last object.
func (d *dirDriver) deleteMarker(ctx context.Context, key string) error {
	_, err := inRoot(ctx, d, func(root *os.Root) (struct{}, error) {
		if err := checkDelete(root, key); err != nil {
			return struct{}{}, err
		}
		dir, err := openFile(root, key+".")
		if err != nil {
			return struct{}{}, err
		}
		defer dir.Close()
		_ = unix.Fremovexattr(int(dir.Fd()), markerAttribute) // it may have none
		if _, err := dir.Readdirnames(1); !errors.Is(err, io.EOF) {
			return struct{}{}, err
		}
		name := path.Dir(key)
		if err := root.Remove(name); err != nil && !errors.Is(err, unix.ENOTEMPTY) {
			return struct{}{}, err
		}
		removeEmptyAncestors(root, name)
		return struct{}{}, settle(root, name)
	})
	return err
}
