package dirstore

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

const dirPageSize = 1000

// A level is a directory on the path of a walk.
type level struct {
	id      fileID          // to detect cycles of symbolic links
	pending []origin.Object // its sorted entries that are still to be listed; never modified
}

// A fileID identifies a file while it exists.
type fileID struct{ device, inode uint64 }

func idOf(info fs.FileInfo) fileID {
	st := info.Sys().(*syscall.Stat_t)
	return fileID{uint64(st.Dev), st.Ino}
}

// statOf returns the fields of info that a listing uses.
func statOf(info fs.FileInfo) unix.Stat_t {
	st := info.Sys().(*syscall.Stat_t)
	mtime, ctime := timesOf(st)
	return unix.Stat_t{Dev: st.Dev, Ino: st.Ino, Mode: st.Mode, Size: st.Size, Mtim: mtime, Ctim: ctime}
}

var errSpecialFile = fmt.Errorf("%w: it is a named pipe, a socket or a device; remove it", origin.ErrInvalidKey)

// A walker fills one page. It lists a tree in key order, which differs from the order of fs.WalkDir:
// that visits "a/b" before "a.txt".
type walker struct {
	driver   *dirDriver
	query    origin.Query
	root     *os.Root
	progress func()
	levels   []level // from the origin's directory down
}

func (d *dirDriver) List(ctx context.Context, q origin.Query) (origin.Page, error) {
	return d.listPage(ctx, q, nil)
}

// listPage continues a walk at the given levels, or starts one if there are none.
func (d *dirDriver) listPage(ctx context.Context, q origin.Query, levels []level) (origin.Page, error) {
	return call(ctx, d, func() (origin.Page, error) {
		root, err := d.openRoot()
		if err != nil {
			return origin.Page{}, err
		}
		defer root.Close()
		progress := func() { origin.Progress(ctx) }
		w := &walker{driver: d, query: q, root: root, progress: progress, levels: slices.Clone(levels)}
		objects, err := w.walk(ctx)
		if err != nil {
			return origin.Page{}, err
		}
		// Entries that vanish are skipped, which is right only if the file system is still there.
		if err := d.checkMounted(root); err != nil {
			return origin.Page{}, err
		}
		page := origin.Page{Objects: objects}
		if len(w.levels) > 0 {
			page.Next = func(ctx context.Context) (origin.Page, error) { return d.listPage(ctx, q, w.levels) }
		}
		return page, nil
	})
}

func (w *walker) walk(ctx context.Context) ([]origin.Object, error) {
	if len(w.levels) == 0 {
		dir, _ := path.Split(w.query.Prefix)
		w.addAncestors(dir)
		if err := w.enter(ctx, dir); err != nil {
			return nil, err
		}
	}
	var objects []origin.Object
	for len(w.levels) > 0 {
		top := &w.levels[len(w.levels)-1]
		if len(top.pending) == 0 {
			w.levels = w.levels[:len(w.levels)-1]
			continue
		}
		if len(objects) == dirPageSize {
			break
		}
		child := top.pending[0]
		top.pending = top.pending[1:]
		if child.IsDir && !w.query.Shallow {
			if err := w.enter(ctx, child.Key); err != nil {
				return nil, err
			}
		} else if child.Key > w.query.After {
			objects = append(objects, child)
		}
	}
	return objects, nil
}

// addAncestors adds the directories above dir, so that a cycle of symbolic links is cut at the same
// place wherever a walk starts.
func (w *walker) addAncestors(dir string) {
	parent := ""
	for element := range strings.SplitAfterSeq(dir, "/") {
		if element == "" {
			break
		}
		if info, err := w.driver.statToRead(w.root, parent+"."); err == nil {
			w.levels = append(w.levels, level{id: idOf(info)})
		}
		parent += element
	}
}

// enter adds a level for dir, a path that is either "" or ends in a slash, if it exists.
func (w *walker) enter(ctx context.Context, dir string) error {
	f, err := w.driver.openToRead(w.root, dir+".")
	if errors.Is(err, origin.ErrNotFound) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("list directory %q: %w", dir, err)
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return classifyFileError(err)
	}
	if w.isInside(idOf(info)) {
		return nil // the listing of its parent reports the cycle
	}
	w.levels = append(w.levels, level{id: idOf(info)})
	var children []origin.Object
	empty := true
	for {
		if err := ctx.Err(); err != nil {
			return err
		}
		names, err := f.Readdirnames(128)
		if errors.Is(err, io.EOF) || errors.Is(err, fs.ErrNotExist) {
			break
		}
		if err != nil {
			return classifyFileError(err)
		}
		empty = false
		if children, err = w.appendChildren(children, f, dir, names); err != nil {
			return err
		}
		w.progress()
	}
	if empty && dir != "" && strings.HasPrefix(dir, w.query.Prefix) {
		children = []origin.Object{dirMarker(dir, f, info)}
	}
	slices.SortFunc(children, func(a, b origin.Object) int { return strings.Compare(a.Key, b.Key) })
	w.levels[len(w.levels)-1].pending = children
	return nil
}

// isInside reports whether a directory is on the path of the walk.
func (w *walker) isInside(dir fileID) bool {
	return slices.ContainsFunc(w.levels, func(l level) bool { return l.id == dir })
}

// appendChildren appends the named entries of dir that may belong to the listing.
func (w *walker) appendChildren(
	children []origin.Object, f *os.File, dir string, names []string,
) ([]origin.Object, error) {
	for _, name := range names {
		key := dir + name
		// Skip entries outside the requested range. '0' follows '/' in ASCII, so key+"0" sorts
		// after every path below key. Also skip lost+found, which only root can read.
		if !strings.HasPrefix(key, w.query.Prefix) || key+"0" <= w.query.After || key == "lost+found" {
			continue
		}
		// Uploads are not objects, and those of another user cannot be entered.
		if (strings.HasPrefix(name, layout.TempPrefix) && !origin.IsLease(name)) || path.Base(dir) == origin.UploadDir {
			continue
		}
		if child, err := w.stat(f, name, key); err == nil {
			children = append(children, child)
		} else if errors.Is(err, origin.ErrInvalidKey) {
			children = append(children, origin.Object{Key: key, Err: err})
		} else if !errors.Is(err, origin.ErrNotFound) {
			return nil, fmt.Errorf("file %q: %w", key, err)
		}
	}
	return children, nil
}

// stat describes an entry of dir, the directory of the deepest level. The key of a subdirectory ends in a
// slash. It returns ErrNotFound only if the entry has vanished, and ErrInvalidKey if it cannot be served.
func (w *walker) stat(dir *os.File, name, key string) (origin.Object, error) {
	fd := int(dir.Fd())
	if w.driver.unconfined && isKvdDir(fd, name, w.levels[len(w.levels)-1].id.device) {
		return origin.Object{}, errKvdMount
	}
	var st unix.Stat_t
	if err := unix.Fstatat(fd, name, &st, unix.AT_SYMLINK_NOFOLLOW); err != nil {
		return origin.Object{}, classifyFileError(err)
	}
	if st.Mode&unix.S_IFMT == unix.S_IFLNK {
		if err := w.statLink(fd, name, key, &st); err != nil {
			return origin.Object{}, err
		}
	}
	switch st.Mode & unix.S_IFMT {
	case unix.S_IFREG:
		return w.driver.object(key, &st)
	case unix.S_IFDIR:
		if w.isInside(fileID{uint64(st.Dev), st.Ino}) {
			return origin.Object{}, errCycle
		}
		return origin.Object{Key: key + "/", IsDir: true}, nil
	}
	return origin.Object{}, errSpecialFile
}

// statLink sets st to describe the target of a symbolic link in a directory.
func (w *walker) statLink(dirfd int, name, key string, st *unix.Stat_t) error {
	target, err := w.driver.statToRead(w.root, key)
	switch {
	case err == nil:
		*st = statOf(target)
	case errors.Is(err, origin.ErrDenied):
		return errDeniedLink
	case errors.Is(err, origin.ErrNotFound):
		if err := unix.Fstatat(dirfd, name, st, unix.AT_SYMLINK_NOFOLLOW); err != nil {
			return classifyFileError(err)
		}
		return errBrokenLink
	}
	return err
}
