package plugin

import (
	"errors"
	"fmt"
	"io/fs"
	"os"

	"golang.org/x/sys/unix"
)

// Nothing in this file sends a request to a mount, which might wait for a mounter or a cluster that is gone.

// A device identifies a file system.
type device struct{ major, minor uint32 }

// A fileID identifies a file.
type fileID struct {
	device
	inode uint64
}

// identify returns the zero value if there is no such file.
func identify(path string) fileID {
	var stat unix.Statx_t
	if unix.Statx(unix.AT_FDCWD, path, unix.AT_STATX_DONT_SYNC|unix.AT_SYMLINK_NOFOLLOW, 0, &stat) != nil {
		return fileID{}
	}
	return fileID{device{stat.Dev_major, stat.Dev_minor}, stat.Ino}
}

// bind makes target show the directory source, unless it does already. It replaces any other mount there.
//
// The mount is prepared at stage, because only a new mount reaches the kubelet's mount namespace. Making
// target read-only afterwards would leave it writable for the pod.
func bind(source, stage, target string, readOnly bool) (err error) {
	if id := identify(source); id != (fileID{}) && id == identify(target) {
		return nil
	}
	if err := prepare(stage); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, unmount(stage)) }()
	flags := uintptr(unix.MS_REMOUNT | unix.MS_BIND | unix.MS_NOSUID | unix.MS_NODEV)
	if readOnly {
		flags |= unix.MS_RDONLY
	}
	err = unix.Mount(source, stage, "", unix.MS_BIND, "")
	if err == nil { // what is later mounted below target must not appear below source
		err = unix.Mount("", stage, "", unix.MS_PRIVATE, "")
	}
	if err == nil {
		err = unix.Mount("", stage, "", flags, "")
	}
	if err == nil {
		err = prepare(target)
	}
	if err == nil {
		err = unix.Mount(stage, target, "", unix.MS_BIND, "")
	}
	if err != nil {
		return fmt.Errorf("bind %s to %s: %w", source, target, err)
	}
	return nil
}

// prepare makes path a directory on which nothing is mounted.
func prepare(path string) error {
	if err := unmount(path); err != nil {
		return err
	}
	return os.MkdirAll(path, 0o750)
}

// unmount detaches all mounts on and below path, even if they are in use.
func unmount(path string) error {
	for {
		err := unix.Unmount(path, unix.MNT_DETACH|unix.UMOUNT_NOFOLLOW)
		if errors.Is(err, unix.EINVAL) || errors.Is(err, unix.ENOENT) {
			return nil
		}
		if err != nil {
			return &fs.PathError{Op: "unmount", Path: path, Err: err}
		}
	}
}

// removePoint unmounts and removes a directory. It never deletes what a mount shows.
func removePoint(path string) error {
	if err := unmount(path); err != nil {
		return err
	}
	if err := unix.Rmdir(path); err != nil && !errors.Is(err, unix.ENOENT) {
		return &fs.PathError{Op: "remove", Path: path, Err: err}
	}
	return nil
}
