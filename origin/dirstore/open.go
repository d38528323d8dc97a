package dirstore

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/origin"
)

// A grant names a directory by its path, and a tenant may be able to replace that directory, or one
// above it, with a symbolic link. Unless it is unconfined, a driver therefore follows no link between
// the store and the origin. In the store's own path, it follows only trusted links: those in a
// directory that nobody but root and the node's user can write, such as /home in /.
//
// A tenant who can write to the parent of her directory could also give its name to another user's,
// which takes no right to that directory. The driver refuses such a path too (checkRenames).
//
// Each operation opens the path anew, and each element relative to the descriptor of its parent. No
// check is thus separate from the use of its result, and there is nothing to forget in a restart.

// maxLinks limits the links in a store's path, as Linux does in any path.
const maxLinks = 40

var errReplaced = errors.New("was replaced while it was being opened; try again")

// openRoot opens the origin's directory.
func (d *dirDriver) openRoot() (*os.Root, error) { return d.openRootAt(d.path) }

// openRootAt opens the directory at a path in the store, which may be empty.
func (d *dirDriver) openRootAt(path string) (*os.Root, error) {
	if d.unconfined {
		return openThroughLinks(d.store, path)
	}
	fd, err := openDir(d.store, path)
	if err != nil {
		return nil, err
	}
	defer unix.Close(fd)
	return reopenAsRoot(fd, filepath.Join(d.store, path))
}

// reopenAsRoot returns a Root for the directory fd. A Root can be opened only by name, so it fails if
// that name now leads elsewhere.
func reopenAsRoot(fd int, name string) (*os.Root, error) {
	var want unix.Stat_t
	if err := unix.Fstat(fd, &want); err != nil {
		return nil, openError(name, err)
	}
	root, err := os.OpenRoot(name + "/.") // the suffix keeps it from opening a FIFO
	if err != nil {
		return nil, openError(name, err)
	}
	got, err := root.Stat(".")
	if err != nil {
		_ = root.Close()
		return nil, openError(name, err)
	}
	if idOf(got) != (fileID{uint64(want.Dev), want.Ino}) {
		_ = root.Close()
		return nil, notMounted(name, errReplaced)
	}
	return root, nil
}

// openThroughLinks opens the directory at a path in a store through any links that stay in the store.
func openThroughLinks(store, path string) (*os.Root, error) {
	root, err := os.OpenRoot(store + "/.")
	if err != nil {
		return nil, openError(store, err)
	}
	if path == "" {
		return root, nil
	}
	defer root.Close()
	dir := filepath.Join(store, path)
	sub, err := follow(root, path, func(name string) (*os.Root, error) { return root.OpenRoot(name + "/.") })
	if errors.Is(err, origin.ErrInvalidKey) {
		return nil, fmt.Errorf("%w: %s leads outside the store; define a store that contains its target",
			origin.ErrMisconfigured, dir)
	}
	return sub, rootError(dir, err)
}

// openDir returns a descriptor of the directory at a path in a store. It follows only trusted links,
// and only in the store's own path.
func openDir(store, path string) (int, error) {
	fd, err := openWithoutLinks(store)
	if err != nil {
		fd, err = walkPath(unix.AT_FDCWD, store, maxLinks)
	}
	if err != nil {
		return -1, openError(store, err)
	}
	for _, name := range pathElements(path) {
		parent := fd
		fd, err = openChild(parent, name)
		_ = unix.Close(parent)
		if err != nil {
			return -1, openError(filepath.Join(store, path), err)
		}
	}
	return fd, nil
}

// openChild opens one directory on the way from the store to the origin.
func openChild(parent int, name string) (int, error) {
	child, err := walkPath(parent, name, 0)
	if err != nil {
		return -1, err
	}
	if err := checkRenames(parent, child); err != nil {
		_ = unix.Close(child)
		return -1, err
	}
	return child, nil
}

var errSharedParent = errors.New("is below a directory in which users can rename each other's directories, " +
	"so it could be another user's; run chmod +t on each directory above it that a group or everyone can write, " +
	"or give the nodes a --store for this directory")

// checkRenames returns errSharedParent if users could gain access to a directory by renaming it.
func checkRenames(parentFD, childFD int) error {
	var parent, child unix.Stat_t
	if err := cmp.Or(unix.Fstat(parentFD, &parent), unix.Fstat(childFD, &child)); err != nil {
		return err
	}
	// The node creates directories itself, under any umask, and many FUSE mounts show all as its own.
	if int(child.Uid) != os.Geteuid() && renameWidensAccess(&parent, &child) {
		return errSharedParent
	}
	return nil
}

// renameWidensAccess reports whether a group or everyone can rename a directory without having all rights to it.
func renameWidensAccess(parent, child *unix.Stat_t) bool {
	groupHasAll := child.Mode&unix.S_IRWXG == unix.S_IRWXG
	othersHaveAll := child.Mode&unix.S_IRWXO == unix.S_IRWXO
	switch {
	case parent.Mode&unix.S_ISVTX != 0, groupHasAll && othersHaveAll:
		return false
	case parent.Mode&unix.S_IWOTH != 0:
		return true
	case parent.Mode&unix.S_IWGRP != 0:
		return !groupHasAll || child.Gid != parent.Gid
	}
	return false
}

var errLinkInPath = errors.New("has a symbolic link in its path, which could lead to another user's files; " +
	"name the link's target instead, or replace the link with a directory")

// walkPath opens the directory at a nonempty path, relative to the directory start, one element at a
// time. It follows up to the given number of trusted links, and returns errLinkInPath for any other.
func walkPath(start int, path string, links int) (int, error) {
	dir := start
	release := func() {
		if dir != start {
			_ = unix.Close(dir)
		}
	}
	pending := pathElements(path)
	for len(pending) > 0 {
		name := pending[0]
		next, err := unix.Openat(dir, name, searchFlags|unix.O_NOFOLLOW, 0)
		if errors.Is(err, unix.EINTR) {
			continue
		}
		pending = pending[1:]
		if err == nil {
			release()
			dir = next
			continue
		}
		target, isLink := readLink(dir, name)
		if !isLink {
			release()
			return -1, err
		}
		if links == 0 || !hasTrustedLinks(dir) {
			release()
			return -1, errLinkInPath
		}
		links--
		pending = append(pathElements(target), pending...)
	}
	return dir, nil
}

// pathElements splits a path. The first element of an absolute path is "/".
func pathElements(path string) []string {
	elements := strings.FieldsFunc(path, func(r rune) bool { return r == '/' })
	if filepath.IsAbs(path) {
		return append([]string{"/"}, elements...)
	}
	return elements
}

func readLink(dir int, name string) (target string, isLink bool) {
	buf := make([]byte, unix.PathMax)
	n, err := unix.Readlinkat(dir, name, buf)
	if err != nil {
		return "", false
	}
	return string(buf[:n]), true
}

// hasTrustedLinks reports whether only root and this process's user can write to a directory. The
// group's bits also bound what a POSIX access control list allows.
func hasTrustedLinks(dir int) bool {
	var st unix.Stat_t
	if unix.Fstat(dir, &st) != nil {
		return false
	}
	hasTrustedOwner := st.Uid == 0 || int(st.Uid) == os.Geteuid()
	return hasTrustedOwner && st.Mode&(unix.S_IWGRP|unix.S_IWOTH) == 0
}

// openError converts the error of opening a directory that contains the whole origin.
func openError(dir string, err error) error {
	if errors.Is(err, errLinkInPath) || errors.Is(err, errSharedParent) {
		return fmt.Errorf("%w: %s %w", origin.ErrMisconfigured, dir, err)
	}
	err = classifyFileError(err)
	if errors.Is(err, origin.ErrInvalidKey) {
		return notMounted(dir, origin.ErrNoDir)
	}
	return rootError(dir, err)
}

// createDir durably creates the directory name in the one at a path in the store, unless it exists.
func (d *dirDriver) createDir(path, name string, mode fs.FileMode) error {
	parent, err := d.openRootAt(path)
	if err != nil {
		return err
	}
	defer parent.Close()
	if err := parent.Mkdir(name, mode); err != nil && !errors.Is(err, fs.ErrExist) {
		return classifyWriteError(err)
	}
	return classifyWriteError(syncAncestors(parent, name))
}
