package origin

import (
	"context"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/zeebo/xxh3"
	"golang.org/x/sys/unix"
)

// dirDriver opens its directory for each operation, so that it follows a file system that is
// remounted or a directory that is replaced while the node runs.
type dirDriver struct{ path string }

// OpenDir returns a driver for the regular files under a directory, which need not exist yet. It
// follows only symbolic links that stay inside the directory.
//
// A file's version is derived from its inode number, size, mtime and ctime. Change detection is
// therefore only as good as the file system's timestamps and, on NFS, its attribute cache.
func OpenDir(dir string) (Driver, error) {
	abs, err := filepath.Abs(dir)
	if err != nil {
		return nil, err
	}
	return dirDriver{abs}, nil
}

func (dirDriver) Close() error { return nil }

func (d dirDriver) openRoot() (*os.Root, error) {
	root, err := os.OpenRoot(d.path)
	if err = classifyFileError(err); errors.Is(err, ErrNotFound) || errors.Is(err, ErrInvalidKey) {
		err = fmt.Errorf("%w: %s is not a directory; mount it on every node", ErrMisconfigured, d.path)
	}
	return root, err
}

func (d dirDriver) Stat(_ context.Context, key string) (Object, error) {
	root, err := d.openRoot()
	if err != nil {
		return Object{}, err
	}
	defer root.Close()
	return statPath(root, key)
}

// open opens the file at key. It tries openBeneath first and falls back to os.Root if that fails,
// so that errors are the same on all systems.
func (d dirDriver) open(key string) (*os.File, error) {
	if fd, err := openBeneath(d.path, key); err == nil {
		return os.NewFile(uintptr(fd), key), nil
	}
	root, err := d.openRoot()
	if err != nil {
		return nil, err
	}
	defer root.Close()
	return openFile(root, key)
}

func (d dirDriver) ReadFirst(_ context.Context, key string, n int) (Object, []byte, error) {
	f, err := d.open(key)
	if err != nil {
		return Object{}, nil, err
	}
	defer f.Close()
	obj, err := statFile(f, key)
	if err != nil {
		return Object{}, nil, err
	}
	data := make([]byte, min(int64(n), obj.Size))
	return obj, data, readVersion(f, obj, data, 0)
}

func (d dirDriver) ReadAt(_ context.Context, obj Object, p []byte, off int64) error {
	f, err := d.open(obj.Key)
	if errors.Is(err, ErrNotFound) && d.isEmpty() {
		// This is what a mount point looks like without its file system.
		return fmt.Errorf("%w: %s is empty; mount it on every node", ErrMisconfigured, d.path)
	}
	if err != nil {
		return err
	}
	defer f.Close()
	if err := checkVersion(f, obj); err != nil {
		return err
	}
	return readVersion(f, obj, p, off)
}

func (d dirDriver) isEmpty() bool {
	root, err := os.Open(d.path)
	if err != nil {
		return false
	}
	defer root.Close()
	_, err = root.Readdirnames(1)
	return errors.Is(err, io.EOF)
}

// readVersion reads from a file that had obj's version when it was last checked.
func readVersion(f *os.File, obj Object, p []byte, off int64) error {
	if _, err := f.ReadAt(p, off); errors.Is(err, io.EOF) {
		return ErrChanged
	} else if err != nil {
		return classifyFileError(err)
	}
	return checkVersion(f, obj) // a writer may have modified the file in place during the read
}

// follow calls op, a method of root. os.Root rejects all absolute symbolic links, so after such an
// error follow resolves the links itself and tries again. Because the second call also goes through
// root, it cannot escape even if a link changes in between.
func follow[T any](root *os.Root, name string, op func(string) (T, error)) (T, error) {
	v, err := op(name)
	if errors.Is(classifyFileError(err), errEscapes) {
		base, baseErr := filepath.EvalSymlinks(root.Name())
		target, targetErr := filepath.EvalSymlinks(filepath.Join(base, name))
		if rel, relErr := filepath.Rel(base, target); errors.Join(baseErr, targetErr, relErr) == nil {
			v, err = op(rel)
		}
	}
	return v, classifyFileError(err)
}

// openFlags keep an open from blocking if the file has been replaced by a FIFO.
const openFlags = unix.O_RDONLY | unix.O_NONBLOCK | unix.O_NOCTTY

func openFile(root *os.Root, name string) (*os.File, error) {
	return follow(root, name, func(name string) (*os.File, error) {
		return root.OpenFile(name, openFlags, 0)
	})
}

var (
	errNotRegular = fmt.Errorf("%w: not a regular file", ErrNotFound)
	errEscapes    = fmt.Errorf("%w: a symbolic link does not lead to a file inside the origin; "+
		"remove it, or define an origin that also contains its target", ErrInvalidKey)
)

func statPath(root *os.Root, key string) (Object, error) {
	// Check the type first, because opening a device can have side effects.
	if info, err := follow(root, key, root.Stat); err != nil {
		return Object{}, err
	} else if !info.Mode().IsRegular() {
		return Object{}, errNotRegular
	}
	// Opening the file makes an NFS client revalidate its cached attributes.
	f, err := openFile(root, key)
	if err != nil {
		return Object{}, err
	}
	defer f.Close()
	return statFile(f, key)
}

func statFile(f *os.File, key string) (Object, error) {
	var st unix.Stat_t
	if err := unix.Fstat(int(f.Fd()), &st); err != nil {
		return Object{}, classifyFileError(err)
	}
	return fileObject(key, &st)
}

func checkVersion(f *os.File, want Object) error {
	got, err := statFile(f, want.Key)
	if err == nil && (got.Version != want.Version || got.Size != want.Size) {
		return ErrChanged
	}
	return err
}

func fileObject(key string, st *unix.Stat_t) (Object, error) {
	if st.Mode&unix.S_IFMT != unix.S_IFREG {
		return Object{}, errNotRegular
	}
	// The version omits the device number, because it differs between the clients of a network file
	// system. The fields are hashed to keep the version short, since every manifest stores it.
	b := make([]byte, 0, 32)
	for _, v := range [...]int64{int64(st.Ino), st.Size, st.Mtim.Nano(), st.Ctim.Nano()} {
		b = binary.LittleEndian.AppendUint64(b, uint64(v))
	}
	sum := xxh3.Hash128(b).Bytes()
	return Object{
		Key: key, Size: st.Size, ModTime: time.Unix(st.Mtim.Unix()),
		Version: base64.RawURLEncoding.EncodeToString(sum[:12]),
	}, nil
}

func classifyFileError(err error) error {
	if err == nil {
		return nil
	}
	errno, ok := errors.AsType[unix.Errno](err)
	switch {
	case !ok: // os.Root returns an unexported error for a path outside the root
		return errEscapes
	case errno == unix.ENOENT, errno == unix.ENOTDIR:
		return ErrNotFound
	case errno == unix.ELOOP, errno == unix.ENAMETOOLONG:
		return fmt.Errorf("%w: %w", ErrInvalidKey, errno)
	case errors.Is(errno, fs.ErrPermission):
		return fmt.Errorf("%w: grant read access to the user that runs kvd", ErrDenied)
	}
	return fmt.Errorf("%w: %w", ErrUnavailable, errno)
}

func (d dirDriver) List(ctx context.Context, prefix, after string) iter.Seq2[Object, error] {
	return d.list(ctx, walker{prefix: prefix, after: after, recursive: true})
}

func (d dirDriver) ListDir(ctx context.Context, prefix, after string) iter.Seq2[Object, error] {
	return d.list(ctx, walker{prefix: prefix, after: after})
}

func (d dirDriver) list(ctx context.Context, template walker) iter.Seq2[Object, error] {
	return func(yield func(Object, error) bool) {
		root, err := d.openRoot()
		if err == nil {
			defer root.Close()
			w := template
			w.root = root
			w.yield = yield
			dir, _ := path.Split(w.prefix)
			err = w.walk(ctx, dir, w.ancestors(dir))
		}
		if err != nil && !errors.Is(err, fs.SkipAll) && !errors.Is(err, ErrNotFound) {
			yield(Object{}, err)
		}
	}
}

// A walker lists a tree in key order. That differs from the order of fs.WalkDir, which visits "a/b"
// before "a.txt".
type walker struct {
	root          *os.Root
	prefix, after string
	recursive     bool
	yield         func(Object, error) bool
}

// ancestors describes the directories above dir, so that a cycle of symbolic links is cut at the
// same place wherever a walk starts.
func (w *walker) ancestors(dir string) []fs.FileInfo {
	var infos []fs.FileInfo
	parent := ""
	for element := range strings.SplitAfterSeq(dir, "/") {
		if element == "" {
			break
		}
		if info, err := follow(w.root, parent+".", w.root.Stat); err == nil {
			infos = append(infos, info)
		}
		parent += element
	}
	return infos
}

// walk lists the files under dir, a path that is either "" or ends in a slash. It returns
// fs.SkipAll if the consumer stops.
func (w *walker) walk(ctx context.Context, dir string, ancestors []fs.FileInfo) error {
	f, err := openFile(w.root, dir+".")
	if err != nil {
		return fmt.Errorf("list directory %q: %w", dir, err)
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return classifyFileError(err)
	}
	if slices.ContainsFunc(ancestors, func(a fs.FileInfo) bool { return os.SameFile(a, info) }) {
		return nil // a cycle of symbolic links
	}
	children, err := w.children(ctx, f, dir)
	if err != nil {
		return err
	}
	for _, child := range children {
		if child.IsDir && w.recursive {
			if err := w.walk(ctx, child.Key, append(ancestors, info)); err != nil && !errors.Is(err, ErrNotFound) {
				return err
			}
		} else if child.Key > w.after && !w.yield(child, nil) {
			return fs.SkipAll
		}
	}
	return nil
}

// children returns the sorted entries of dir that may belong to the listing.
func (w *walker) children(ctx context.Context, f *os.File, dir string) ([]Object, error) {
	names, err := f.Readdirnames(0)
	if err != nil {
		return nil, classifyFileError(err)
	}
	var children []Object
	for _, name := range names {
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		key := dir + name
		// Skip entries outside the requested range. '0' follows '/' in ASCII, so key+"0" sorts
		// after every path below key. Also skip lost+found, which only root can read.
		if !strings.HasPrefix(key, w.prefix) || key+"0" <= w.after || key == "lost+found" {
			continue
		}
		if child, err := w.stat(f, name, key); err == nil {
			children = append(children, child)
		} else if errors.Is(err, ErrInvalidKey) {
			children = append(children, Object{Key: key, Err: err})
		} else if !errors.Is(err, ErrNotFound) {
			return nil, fmt.Errorf("file %q: %w", key, err)
		}
	}
	slices.SortFunc(children, func(a, b Object) int { return strings.Compare(a.Key, b.Key) })
	return children, nil
}

// stat describes an entry of dir. The key of a subdirectory ends in a slash.
func (w *walker) stat(dir *os.File, name, key string) (Object, error) {
	var st unix.Stat_t
	if err := unix.Fstatat(int(dir.Fd()), name, &st, unix.AT_SYMLINK_NOFOLLOW); err != nil {
		return Object{}, classifyFileError(err)
	}
	switch st.Mode & unix.S_IFMT {
	case unix.S_IFDIR:
		return Object{Key: key + "/", IsDir: true}, nil
	case unix.S_IFLNK:
		if info, err := follow(w.root, key, w.root.Stat); err == nil && info.IsDir() {
			return Object{Key: key + "/", IsDir: true}, nil
		}
		return statPath(w.root, key)
	}
	return fileObject(key, &st)
}
