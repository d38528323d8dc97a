package dirstore

import (
	"context"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/zeebo/xxh3"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// maxFileCalls limits the threads that one origin's file system can block.
const maxFileCalls = 128

// New returns a store of the regular files under a directory, which need not exist yet. An
// origin in it cannot be behind a symbolic link, and follows only links that stay inside the origin;
// see [origin.Store.Unconfined].
//
// A file's version is derived from its size and mtime, which are the same in every mount of a network
// file system. Its [origin.Object.Stamp] is derived from its inode number and ctime. Change detection is only as
// good as those and the mount's attribute cache.
func New(dir string) origin.Store { return newStore(dir, false) }

// NewStrict is like New, but versions also depend on the inode number and ctime. They then
// change even if a file is replaced by one with the same size and mtime. All nodes must see the same
// values, which rules out most FUSE file systems.
func NewStrict(dir string) origin.Store { return newStore(dir, true) }

func newStore(dir string, strict bool) origin.Store {
	abs, err := filepath.Abs(dir)
	return origin.Store{URL: origin.DirURL(abs), Open: func(path string) (origin.Driver, error) {
		if err != nil {
			return nil, err
		}
		return &dirDriver{store: abs, path: path, strict: strict, calls: make(chan struct{}, maxFileCalls)}, nil
	}}
}

// dirDriver opens its directory for each operation, so that it follows a file system that is
// remounted or a directory that is replaced while the node runs.
type dirDriver struct {
	store  string // absolute
	path   string // of the origin in the store; may be empty
	strict bool
	calls  chan struct{} // a semaphore
	// unconfined lets the origin be behind symbolic links, and reads follow those that leave it.
	unconfined bool
	// direct is set for a direct.Direct, which leaves nothing of its own in the directory. The directory may
	// therefore be empty, and has no UploadDir.
	direct bool
	// umask has the permissions that new files and directories lack, besides the process's umask.
	umask fs.FileMode

	classifier origin.Classifier
}

var _ origin.FileSystem = (*dirDriver)(nil)

func (d *dirDriver) UseWithoutCluster() { d.direct = true }

func (*dirDriver) Close() error { return nil }

// call runs f on another goroutine, and abandons it if ctx is done first, because file system calls
// cannot be canceled. f must therefore own everything that it changes.
func call[T any](ctx context.Context, d *dirDriver, f func() (T, error)) (T, error) {
	var none, result T
	select {
	case d.calls <- struct{}{}:
	case <-ctx.Done():
		return none, ctx.Err()
	}
	done := make(chan error, 1)
	go func() {
		defer func() { <-d.calls }()
		done <- syncutil.Catch(func() (err error) {
			result, err = f()
			return err
		})
	}()
	select {
	case err := <-done:
		return result, d.classifier.Classify(err)
	case <-ctx.Done():
		return none, ctx.Err()
	}
}

func (d *dirDriver) dir() string { return filepath.Join(d.store, d.path) }

func (d *dirDriver) RealPath(ctx context.Context) (string, error) {
	return call(ctx, d, func() (string, error) { return origin.EvalExisting(d.dir()), nil })
}

// notMounted returns the error for a directory that may lack its file system.
func notMounted(dir string, cause error) error {
	return origin.MaybeTransient(fmt.Errorf("%w: %s %w", origin.ErrMisconfigured, dir, cause))
}

// rootError converts the classified error of opening a directory that contains the whole origin.
func rootError(dir string, err error) error {
	switch {
	case errors.Is(err, origin.ErrNotFound):
		return notMounted(dir, origin.ErrNoDir)
	case errors.Is(err, origin.ErrDenied):
		return origin.BadCredentials(err) // NFS answers so while a Kerberos ticket has expired
	}
	return err
}

// checkMounted fails if the origin's directory is empty, as a mount point is without its file
// system. Call it before reporting that something does not exist in root. Opening the directory
// again would not do, because the mount may have returned in the meantime.
func (d *dirDriver) checkMounted(root *os.Root) error {
	if d.direct {
		return nil
	}
	dir, err := root.Open(".")
	if err == nil {
		defer dir.Close()
		_, err = dir.Readdirnames(1)
	}
	if errors.Is(err, io.EOF) || errors.Is(err, fs.ErrNotExist) {
		return notMounted(d.dir(), origin.ErrEmptyDir)
	}
	return rootError(d.dir(), classifyFileError(err))
}

// open returns a descriptor of the file at key. It tries a direct call first and falls back to os.Root
// if that fails, so that errors are the same on all systems. It avoids os.File where it can, because
// registering a FUSE file with the runtime's poller is a call that can hang the whole process.
func (d *dirDriver) open(key string) (fd int, err error) {
	fd, err = d.openInKernel(key)
	if err == nil {
		return fd, nil
	}
	root, err := d.openRoot()
	if err != nil {
		return -1, err
	}
	defer root.Close()
	f, err := d.openRegular(root, key)
	if errors.Is(err, origin.ErrNotFound) {
		if err := d.checkMounted(root); err != nil {
			return -1, err
		}
	}
	if err != nil {
		return -1, err
	}
	defer f.Close()
	fd, err = unix.FcntlInt(f.Fd(), unix.F_DUPFD_CLOEXEC, 0)
	return fd, classifyFileError(err)
}

// openInKernel opens the file at key, and leaves its confinement to the kernel.
func (d *dirDriver) openInKernel(key string) (fd int, err error) {
	if d.unconfined {
		return unix.Open(d.dir()+"/"+key, openFlags|unix.O_CLOEXEC, 0)
	}
	dir, err := openDir(d.store, d.path)
	if err != nil {
		return -1, err
	}
	defer unix.Close(dir)
	return openBeneath(dir, key)
}

func (d *dirDriver) Stat(ctx context.Context, key string) (origin.Object, error) {
	if origin.IsMarker(key) {
		return d.statMarker(ctx, key)
	}
	return call(ctx, d, func() (origin.Object, error) {
		// Opening the file makes an NFS client revalidate its cached attributes.
		fd, err := d.open(key)
		if err != nil {
			return origin.Object{}, err
		}
		defer unix.Close(fd)
		return d.describeFile(fd, key)
	})
}

func (d *dirDriver) Read(ctx context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	reader := &fileReader{ctx: ctx, driver: d, rest: r}
	if err := reader.advance(); err != nil {
		return origin.Object{}, nil, err
	}
	return reader.piece.object, reader, nil
}

// A piece is a part of one version of a file. It is not read into the caller's buffer, because an
// abandoned read may complete at any time.
type piece struct {
	object origin.Object
	buf    *[layout.ChunkSize]byte
	data   []byte // in buf
}

var pieceBuffers = sync.Pool{New: func() any { return new([layout.ChunkSize]byte) }}

// readPiece reads the start of a range.
func (d *dirDriver) readPiece(r origin.Range) (piece, error) {
	fd, err := d.open(r.Key)
	if err != nil {
		return piece{}, err
	}
	defer unix.Close(fd)
	obj, err := d.describeFile(fd, r.Key)
	if err != nil {
		return piece{}, err
	}
	if r.Version != "" && r.Version != obj.Version {
		return piece{}, origin.ErrChanged
	}
	buf := pieceBuffers.Get().(*[layout.ChunkSize]byte)
	data := buf[:max(min(layout.ChunkSize, r.Length, obj.Size-r.Offset), 0)]
	for done := 0; done < len(data); {
		n, err := unix.Pread(fd, data[done:], r.Offset+int64(done))
		switch {
		case errors.Is(err, unix.EINTR):
		case err != nil:
			return piece{}, classifyFileError(err)
		case n == 0:
			return piece{}, origin.ErrChanged
		default:
			done += n
		}
	}
	// A writer may have modified the file in place during the read.
	after, err := d.statFile(fd, r.Key)
	if err == nil && after.Version != obj.Version {
		err = origin.ErrChanged
	}
	return piece{obj, buf, data}, err
}

// fileReader reads a range piece by piece. It holds no descriptor, since closing one can hang too.
type fileReader struct {
	ctx    context.Context
	driver *dirDriver
	piece  piece
	rest   origin.Range // follows the piece
}

func (r *fileReader) advance() error {
	rest := r.rest
	next, err := call(r.ctx, r.driver, func() (piece, error) { return r.driver.readPiece(rest) })
	if errors.Is(err, origin.ErrNotFound) && rest.Version != "" {
		return fmt.Errorf("%w: the object was deleted", origin.ErrChanged)
	}
	if err != nil {
		return err
	}
	r.piece = next
	r.rest.Version = next.object.Version
	r.rest.Offset += int64(len(next.data))
	r.rest.Length = min(rest.Length-int64(len(next.data)), next.object.Size-r.rest.Offset)
	return nil
}

func (r *fileReader) Read(p []byte) (int, error) {
	if len(r.piece.data) == 0 {
		if r.rest.Length <= 0 {
			return 0, io.EOF
		}
		r.releasePiece()
		if err := r.advance(); err != nil {
			return 0, err
		}
	}
	n := copy(p, r.piece.data)
	r.piece.data = r.piece.data[n:]
	return n, nil
}

func (r *fileReader) releasePiece() {
	if r.piece.buf != nil {
		pieceBuffers.Put(r.piece.buf)
	}
	r.piece = piece{}
}

func (r *fileReader) Close() error {
	r.releasePiece()
	return nil
}

// openFlags keep an open from blocking if the file has been replaced by a FIFO.
const openFlags = unix.O_RDONLY | unix.O_NONBLOCK | unix.O_NOCTTY

func openFile(root *os.Root, name string) (*os.File, error) {
	return follow(root, name, func(name string) (*os.File, error) {
		return root.OpenFile(name, openFlags, 0)
	})
}

var errNotRegular = fmt.Errorf("%w: not a regular file", origin.ErrNotFound)

func (d *dirDriver) openRegular(root *os.Root, key string) (*os.File, error) {
	info, err := d.statToRead(root, key)
	if err != nil {
		return nil, err
	}
	if !info.Mode().IsRegular() {
		return nil, errNotRegular
	}
	return d.openToRead(root, key)
}

func (d *dirDriver) statFile(fd int, key string) (origin.Object, error) {
	var st unix.Stat_t
	if err := unix.Fstat(fd, &st); err != nil {
		return origin.Object{}, classifyFileError(err)
	}
	return d.object(key, &st)
}

func (d *dirDriver) object(key string, st *unix.Stat_t) (origin.Object, error) {
	if st.Mode&unix.S_IFMT != unix.S_IFREG {
		return origin.Object{}, errNotRegular
	}
	fields := []int64{st.Size, st.Mtim.Nano(), int64(st.Ino), st.Ctim.Nano()}
	// The fields are hashed to keep the version short, since every entry of an index stores it.
	b := make([]byte, 0, 32)
	for _, v := range fields {
		b = binary.LittleEndian.AppendUint64(b, uint64(v))
	}
	var stamp uint32
	if !d.strict {
		const sizeAndTime = 16
		stamp = max(uint32(xxh3.Hash(b[sizeAndTime:])), 1)
		b = b[:sizeAndTime]
	}
	sum := xxh3.Hash128(b).Bytes()
	return origin.Object{
		Key:     key,
		Size:    st.Size,
		ModTime: time.Unix(st.Mtim.Unix()),
		Version: base64.RawURLEncoding.EncodeToString(sum[:12]),
		Stamp:   stamp,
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
		return origin.ErrNotFound
	case errno == unix.ELOOP, errno == unix.ENAMETOOLONG:
		return fmt.Errorf("%w: %w", origin.ErrInvalidKey, errno)
	case errors.Is(errno, fs.ErrPermission):
		return fmt.Errorf("%w: grant read access to the user that runs kvd", origin.ErrDenied)
	}
	return fmt.Errorf("%w: %w; check the mount where kvd runs", origin.ErrUnavailable, errno)
}
