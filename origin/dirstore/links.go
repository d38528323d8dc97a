package dirstore

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/origin"
)

// Whoever can write to a directory can put a symbolic link there, and a node can read more than its clients
// may. A node therefore follows only links that stay inside the origin, unless it acts for just the user who
// runs it. Then a link gives that user nothing new, and it is followed for reading. No write ever leaves the
// origin: writing or deleting a link's name replaces or removes the link.
//
// Clients see a link to a directory as that directory, so a program that means to remove or rename
// the link deletes each file below it instead. No delete therefore passes through such a link.

var (
	errEscapes = fmt.Errorf("%w: a symbolic link does not lead to a file inside the origin; "+
		"remove it, or use an origin that also contains its target", origin.ErrInvalidKey)
	errWriteThroughLink = fmt.Errorf("%w: its directory is behind a symbolic link that is absolute or leaves the "+
		"origin, which kvd follows only for reading, if at all; write to the link's target instead", origin.ErrInvalidKey)
	errBrokenLink = fmt.Errorf("%w: the target of the symbolic link does not exist; restore it, or remove the link",
		origin.ErrInvalidKey)
	errDeniedLink = fmt.Errorf("%w: the user that runs kvd may not reach the target of the symbolic link; "+
		"grant access, or remove the link", origin.ErrInvalidKey)
	errCycle = fmt.Errorf("%w: a symbolic link makes the directory contain itself; remove the link",
		origin.ErrInvalidKey)
	errDeleteThroughLink = fmt.Errorf("%w: it is behind a symbolic link to a directory, through which kvd never "+
		"deletes; delete it under the link's target, or remove or rename the link in the origin itself", origin.ErrInvalidKey)
	// Listing such a directory could need an answer from the very node that lists it.
	errKvdMount = fmt.Errorf("%w: it leads to a directory in a kvd mount; remove the link, or use that mount directly",
		origin.ErrInvalidKey)
)

// follow calls op, a method of root. os.Root rejects all absolute symbolic links, so after such an
// error follow resolves the links itself and tries again. Because the second call also goes through
// root, it cannot escape even if a link changes in between.
func follow[T any](root *os.Root, name string, op func(string) (T, error)) (T, error) {
	v, err := op(name)
	if err = classifyFileError(err); !errors.Is(err, errEscapes) {
		return v, err
	}
	resolved, err := resolve(root, name)
	if err == nil {
		v, err = op(resolved)
		return v, classifyFileError(err)
	}
	if err = classifyFileError(err); errors.Is(err, origin.ErrUnavailable) {
		return v, err
	}
	return v, errEscapes // other errors would tell what exists outside the origin
}

// resolve returns the path from root to what name leads to.
func resolve(root *os.Root, name string) (string, error) {
	base, err := filepath.EvalSymlinks(root.Name())
	if err != nil {
		return "", err
	}
	target, err := filepath.EvalSymlinks(filepath.Join(base, name))
	if err != nil {
		return "", err
	}
	return filepath.Rel(base, target)
}

// followToRead calls inside, a method of root, with a name. If that leads outside the origin and the driver
// is unconfined, it calls outside with the name's absolute path instead.
func followToRead[T any](d *dirDriver, root *os.Root, name string, inside, outside func(string) (T, error)) (T, error) {
	if !d.unconfined {
		return follow(root, name, inside)
	}
	v, err := inside(name)
	if err = classifyFileError(err); !errors.Is(err, errEscapes) {
		return v, err
	}
	absolute := d.dir() + "/" + name
	if isKvdDir(unix.AT_FDCWD, absolute, deviceOf(root)) {
		return v, errKvdMount
	}
	v, err = outside(absolute)
	return v, classifyFileError(err)
}

// deviceOf returns the device of the origin's directory, or zero if that is unknown.
func deviceOf(root *os.Root) uint64 {
	info, err := root.Stat(".")
	if err != nil {
		return 0
	}
	return idOf(info).device
}

func (d *dirDriver) statToRead(root *os.Root, name string) (fs.FileInfo, error) {
	return followToRead(d, root, name, root.Stat, os.Stat)
}

func (d *dirDriver) openToRead(root *os.Root, name string) (*os.File, error) {
	inside := func(name string) (*os.File, error) { return root.OpenFile(name, openFlags, 0) }
	outside := func(name string) (*os.File, error) { return os.OpenFile(name, openFlags, 0) }
	return followToRead(d, root, name, inside, outside)
}

// checkParent fails if a write of key would leave the origin.
func checkParent(root *os.Root, key string) error {
	_, err := follow(root, path.Dir(key), root.Stat)
	return err
}

// checkDelete returns errDeleteThroughLink if key is below a link to a directory inside the origin,
// or is the marker of such a link. It leaves links that lead outside to root, which refuses them.
func checkDelete(root *os.Root, key string) error {
	for end := range len(key) {
		if key[end] != '/' {
			continue
		}
		dir := key[:end]
		info, err := root.Lstat(dir)
		if err != nil {
			return err
		}
		if info.Mode()&fs.ModeSymlink == 0 {
			continue
		}
		target, err := follow(root, dir, root.Stat)
		if err == nil && target.IsDir() {
			return errDeleteThroughLink
		}
		return err
	}
	return nil
}

// linkForbidsWrites reports whether a link keeps the driver from writing to the directory dir.
func (d *dirDriver) linkForbidsWrites(root *os.Root, dir string) bool {
	if _, err := root.Stat(dir); !errors.Is(classifyFileError(err), errEscapes) {
		return false
	}
	// A link to a file can be deleted, and an earlier change that is not yet uploaded may do that.
	if !d.unconfined {
		target, err := follow(root, dir, root.Stat)
		return errors.Is(err, errEscapes) || (err == nil && target.IsDir())
	}
	_, err := os.Stat(d.dir() + "/" + dir + "/.")
	return !errors.Is(err, unix.ENOTDIR)
}

func (d *dirDriver) Unconfine() { d.unconfined = true }

func (d *dirDriver) CheckLinks(ctx context.Context, key string, kind origin.ChangeKind) error {
	dir := path.Dir(key)
	if dir == "." {
		return nil
	}
	_, err := inRoot(ctx, d, func(root *os.Root) (struct{}, error) {
		if kind == origin.DeleteChange && errors.Is(checkDelete(root, key), errDeleteThroughLink) {
			return struct{}{}, errDeleteThroughLink
		}
		if d.linkForbidsWrites(root, dir) {
			return struct{}{}, errWriteThroughLink
		}
		return struct{}{}, nil
	})
	if errors.Is(err, errWriteThroughLink) || errors.Is(err, errDeleteThroughLink) {
		return err
	}
	return nil
}
