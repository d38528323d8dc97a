package dirstore

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// An object is written to a temporary file, synced, and renamed into place. An upload is such a
// file, and its parts are written at their offsets. A file system has no conditional rename, so the
// version is checked just before.

// writeIDAttribute is the extended attribute that holds a file's stamp and the ID of its write.
// Without extended attributes, a write that is repeated after it took effect is a conflict.
const writeIDAttribute = "user.kvd.write"

// stamp identifies a file's contents. It invalidates the attribute, which survives if another program
// overwrites the file in place.
func stamp(f *os.File) (string, error) {
	info, err := f.Stat()
	if err != nil {
		return "", err
	}
	return formatStamp(info.Size(), info.ModTime()), nil
}

func formatStamp(size int64, modTime time.Time) string {
	return fmt.Sprintf("%d %d.%09d ", size, modTime.Unix(), modTime.Nanosecond())
}

// inRoot runs f like call, with the origin's directory, and converts the errors of the file system.
func inRoot[T any](ctx context.Context, d *dirDriver, f func(*os.Root) (T, error)) (T, error) {
	return call(ctx, d, func() (result T, err error) {
		root, err := d.openRoot()
		if err != nil {
			return result, err
		}
		defer root.Close()
		if err := d.checkMounted(root); err != nil {
			return result, err
		}
		result, err = f(root)
		return result, classifyWriteError(err)
	})
}

// classifyWriteError converts an error of package os, and returns others unchanged.
func classifyWriteError(err error) error {
	_, isPathError := errors.AsType[*fs.PathError](err)
	_, isLinkError := errors.AsType[*os.LinkError](err)
	errno, _ := errors.AsType[unix.Errno](err)
	switch {
	case !isPathError && !isLinkError:
		return err
	case errno == unix.ENOSPC, errno == unix.EDQUOT, errno == unix.EFBIG:
		return fmt.Errorf("%w: %w; free some space or raise the quota", origin.ErrFull, errno)
	case errno == unix.EROFS, errors.Is(errno, fs.ErrPermission):
		return fmt.Errorf("%w: %w; grant write access to the user that runs kvd", origin.ErrDenied, errno)
	case errno == unix.ENOTDIR, errno == unix.EISDIR, errors.Is(errno, fs.ErrExist):
		return fmt.Errorf("%w: a file and a directory cannot have the same name; remove one of them", origin.ErrInvalidKey)
	case errno == unix.EXDEV:
		return fmt.Errorf("%w: the path is on another file system than the origin; give it its own namespace",
			origin.ErrInvalidKey)
	}
	return classifyFileError(err)
}

func (d *dirDriver) Prepare(ctx context.Context) error {
	_, err := call(ctx, d, func() (struct{}, error) {
		parent := ""
		for _, name := range pathElements(d.path) {
			dir := path.Join(parent, name)
			mode := fs.ModePerm // other origins share the directories above this one
			if dir == d.path {
				mode = d.dirMode()
			}
			if err := d.createDir(parent, name, mode); err != nil {
				return struct{}{}, err
			}
			parent = dir
		}
		// The directory stays, so that an origin without objects differs from a missing mount.
		return struct{}{}, d.createDir(d.path, origin.UploadDir, d.dirMode())
	})
	return err
}

// syncAncestors makes the presence or absence of name durable. It skips directories that are gone.
func syncAncestors(root *os.Root, name string) error {
	for name != "." {
		name = path.Dir(name)
		dir, err := root.Open(name + "/.")
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return err
		}
		err = dir.Sync()
		_ = dir.Close()
		// Some network file systems cannot sync a directory, and do not need to.
		if err != nil && !errors.Is(err, unix.EINVAL) && !errors.Is(err, errors.ErrUnsupported) {
			return err
		}
	}
	return nil
}

// settle syncs a change that is already visible, so any failure leaves its outcome unknown.
func settle(root *os.Root, key string) error {
	if err := syncAncestors(root, key); err != nil {
		return fmt.Errorf("%w: %v; check the mount where kvd runs", origin.ErrUnavailable, err)
	}
	return nil
}

func (d *dirDriver) Inspect(ctx context.Context, key string) (origin.Object, string, error) {
	if origin.IsMarker(key) {
		obj, err := d.statMarker(ctx, key)
		return obj, "", err
	}
	type inspection struct {
		object  origin.Object
		writeID string
	}
	found, err := inRoot(ctx, d, func(root *os.Root) (inspection, error) {
		f, err := d.openRegular(root, key)
		if err != nil {
			return inspection{}, err
		}
		defer f.Close()
		obj, err := d.statFile(int(f.Fd()), key)
		if err != nil {
			return inspection{}, err
		}
		current, err := stamp(f)
		if err != nil {
			return inspection{}, err
		}
		var attribute [256]byte
		n, err := unix.Fgetxattr(int(f.Fd()), writeIDAttribute, attribute[:])
		if err != nil {
			return inspection{object: obj}, nil
		}
		id, valid := strings.CutPrefix(string(attribute[:n]), current)
		// A file outside the origin can be the source of a copy, but not the result of a write to
		// this origin.
		if !valid || errors.Is(checkParent(root, key), errEscapes) {
			return inspection{object: obj}, nil
		}
		// The writer may have crashed before it synced the name.
		return inspection{obj, id}, settle(root, key)
	})
	return found.object, found.writeID, err
}

// ifVersion calls change if checkVersion succeeds.
//
// A cluster changes each key from one goroutine, but direct writers know nothing of each other. They
// lock the key's directory, as lock.go describes.
func (d *dirDriver) ifVersion(root *os.Root, key, version string, change func() error) error {
	if d.direct {
		lock, err := d.lockDir(root, path.Dir(key))
		if err != nil {
			return err
		}
		defer lock.release()
	}
	if err := d.checkVersion(root, key, version); err != nil {
		return err
	}
	return change()
}

// checkVersion returns ErrChanged unless key has the version, or is absent and the version is empty.
func (d *dirDriver) checkVersion(root *os.Root, key, version string) error {
	var current origin.Object
	f, err := d.openRegular(root, key)
	if err == nil {
		defer f.Close()
		current, err = d.statFile(int(f.Fd()), key)
	}
	if err != nil && !errors.Is(err, origin.ErrNotFound) {
		return err
	}
	if current.Version != version {
		return origin.ErrChanged
	}
	return nil
}

// tempDir returns the private directory that holds the file of an upload. The file's own mode would
// not protect it, because it is that of the result, which may rely on a private directory too.
func (d *dirDriver) tempDir(uploadID string) string {
	if d.direct {
		return layout.TempPrefix + path.Base(uploadID)
	}
	return path.Join(path.Dir(uploadID), origin.UploadDir, path.Base(uploadID))
}

func (d *dirDriver) tempName(uploadID string) string { return d.tempDir(uploadID) + "/data" }

// removeTemp removes the file of an upload, and its directory even if the file is gone.
func (d *dirDriver) removeTemp(root *os.Root, uploadID string) error {
	err := root.Remove(d.tempName(uploadID))
	_ = root.Remove(d.tempDir(uploadID)) // one that remains is hidden
	return err
}

// createTemp creates the file of an upload, with a mode no wider than the result of w will have.
func (d *dirDriver) createTemp(root *os.Root, uploadID string, w origin.Write) (*os.File, error) {
	if err := root.MkdirAll(path.Dir(d.tempDir(uploadID)), d.dirMode()); err != nil {
		return nil, err
	}
	p, err := d.permissionsFor(root, w)
	if err != nil {
		return nil, err
	}
	mode := 0o666 &^ d.umask
	if p != nil {
		mode = p.Mode | 0o600
	}
	if err := root.Mkdir(d.tempDir(uploadID), 0o700); err != nil {
		return nil, err
	}
	f, err := root.OpenFile(d.tempName(uploadID), os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
	if err != nil {
		_ = d.removeTemp(root, uploadID)
	}
	return f, err
}

func (d *dirDriver) openTemp(root *os.Root, uploadID string, flag int) (*os.File, error) {
	f, err := root.OpenFile(d.tempName(uploadID), flag, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, origin.ErrNoUpload
	}
	return f, err
}

// writeAt writes a payload to f and syncs it.
func writeAt(f *os.File, data *origin.Payload, off int64) error {
	buf := pieceBuffers.Get().(*[layout.ChunkSize]byte)
	defer pieceBuffers.Put(buf)
	if _, err := io.CopyBuffer(io.NewOffsetWriter(f, off), data.Open(), buf[:]); err != nil {
		return err
	}
	return f.Sync()
}

// install renames f, the synced file of an upload, to w.Key, and returns its version.
func (d *dirDriver) install(
	ctx context.Context, root *os.Root, f *os.File, uploadID string, w origin.Write,
) (string, error) {
	if d.direct {
		advanceModTime(root, d.tempName(uploadID), w.Key)
	}
	contents, err := stamp(f)
	if err != nil {
		return "", err
	}
	_ = unix.Fsetxattr(int(f.Fd()), writeIDAttribute, []byte(contents+w.ID), 0) // see writeIDAttribute
	storeMetadata(f, contents, w)
	p, err := d.permissionsFor(root, w)
	if err == nil && p != nil {
		err = p.Apply(f)
	}
	if err != nil {
		return "", err
	}
	if err := f.Sync(); err != nil {
		return "", err
	}
	if err := d.makeDir(root, path.Dir(w.Key), path.Dir(w.Source)); err != nil {
		return "", err
	}
	move := func() error {
		if err := origin.Expired(ctx); err != nil {
			return err
		}
		return d.moveIntoPlace(root, d.tempName(uploadID), w)
	}
	if err := d.ifVersion(root, w.Key, w.Replaces, move); err != nil {
		return "", err
	}
	if err := settle(root, w.Key); err != nil {
		return "", err
	}
	obj, err := d.statFile(int(f.Fd()), w.Key)
	return obj.Version, err
}

// advanceModTime gives the file temp another version than the files that key has had. A version
// depends on the modification time, which the kernel rounds to a tick and some file systems to a second,
// so a cache could take a quick rewrite for the previous contents. A file system that refuses to set
// times keeps its own.
func advanceModTime(root *os.Root, temp, key string) {
	_ = root.Chtimes(temp, time.Time{}, time.Now())
	replaced, err := root.Stat(key)
	if err != nil {
		return
	}
	written, err := root.Stat(temp)
	if err == nil && written.ModTime().Nanosecond() == 0 && !written.ModTime().After(replaced.ModTime()) {
		_ = root.Chtimes(temp, time.Time{}, replaced.ModTime().Add(time.Second))
	}
}

// moveIntoPlace is like rename. Other programs do not lock the directory, so a direct writer creates
// a key exclusively if the file system can.
func (d *dirDriver) moveIntoPlace(root *os.Root, from string, w origin.Write) error {
	if !d.direct || w.Replaces != "" {
		return rename(root, from, w)
	}
	if root.Link(from, w.Key) == nil {
		_ = root.Remove(from) // the write has succeeded in any case
		return nil
	}
	if err := d.checkVersion(root, w.Key, ""); err != nil {
		return err
	}
	return root.Rename(from, w.Key)
}

// rename moves a file to w.Key. An exclusive write makes a hard link instead, which fails if the name
// exists, even on NFS.
func rename(root *os.Root, from string, w origin.Write) error {
	if !w.Exclusive {
		return root.Rename(from, w.Key)
	}
	err := root.Link(from, w.Key)
	switch {
	case errors.Is(err, fs.ErrExist):
		return origin.ErrChanged
	case errors.Is(err, unix.EPERM), errors.Is(err, errors.ErrUnsupported):
		return fmt.Errorf("%w: the file system has no hard links", origin.ErrNotAtomic)
	}
	return err
}

func (d *dirDriver) Put(ctx context.Context, w origin.Write, data *origin.Payload) (string, error) {
	if origin.IsMarker(w.Key) {
		return d.putMarker(ctx, w.Key, w.Source)
	}
	return inRoot(ctx, d, func(root *os.Root) (string, error) {
		id := w.TempDir + rand.Text()
		f, err := d.createTemp(root, id, w)
		if err != nil {
			return "", err
		}
		defer func() { _ = d.removeTemp(root, id) }()
		defer f.Close()
		if err := writeAt(f, data, 0); err != nil {
			return "", err
		}
		return d.install(ctx, root, f, id, w)
	})
}

func (d *dirDriver) Delete(ctx context.Context, w origin.Write) error {
	key := w.Key
	if origin.IsMarker(key) {
		return d.deleteMarker(ctx, key)
	}
	_, err := inRoot(ctx, d, func(root *os.Root) (struct{}, error) {
		remove := func() error {
			if err := checkDelete(root, key); err != nil {
				return err
			}
			if err := origin.Expired(ctx); err != nil {
				return err
			}
			return root.Remove(key)
		}
		err := d.ifVersion(root, key, w.Replaces, remove)
		// Another writer may have deleted the key first. This writer's lock file may then have kept it
		// from removing the directory.
		if err == nil || (d.direct && errors.Is(err, origin.ErrChanged)) {
			removeEmptyAncestors(root, key)
		}
		if err != nil {
			return struct{}{}, err
		}
		return struct{}{}, settle(root, key)
	})
	return err
}

// removeEmptyAncestors makes a directory disappear with its last object or marker, as in a bucket.
func removeEmptyAncestors(root *os.Root, key string) {
	for dir := path.Dir(key); dir != "." && path.Base(dir) != origin.UploadDir; dir = path.Dir(dir) {
		info, err := root.Lstat(dir)
		if err != nil || !info.IsDir() || isMarked(root, dir) || root.Remove(dir) != nil {
			return
		}
	}
}

func (d *dirDriver) CreateUpload(ctx context.Context, w origin.Write) (string, error) {
	return inRoot(ctx, d, func(root *os.Root) (string, error) {
		id := w.TempDir + rand.Text()
		f, err := d.createTemp(root, id, w)
		if err != nil {
			return "", err
		}
		return id, f.Close()
	})
}

// PutPart returns the offset of the part's end as its tag.
func (d *dirDriver) PutPart(ctx context.Context, u origin.Upload, p origin.Part, data *origin.Payload) (string, error) {
	return inRoot(ctx, d, func(root *os.Root) (string, error) {
		f, err := d.openTemp(root, u.ID, os.O_WRONLY)
		if err != nil {
			return "", err
		}
		defer f.Close()
		return strconv.FormatInt(p.Offset+data.Size(), 10), writeAt(f, data, p.Offset)
	})
}

func (d *dirDriver) CopyPart(ctx context.Context, u origin.Upload, _ origin.Part, source origin.Range) (string, error) {
	return inRoot(ctx, d, func(root *os.Root) (string, error) {
		from, err := d.openRegular(root, source.Key)
		if err != nil {
			return "", err
		}
		defer from.Close()
		to, err := d.openTemp(root, u.ID, os.O_WRONLY)
		if err != nil {
			return "", err
		}
		defer to.Close()
		// The kernel copies, and shares the blocks where the file system can.
		for rest := source.Length; rest > 0; rest -= origin.PartSize(0) {
			_, err := io.CopyN(to, from, min(rest, origin.PartSize(0)))
			if errors.Is(err, io.EOF) {
				return "", origin.ErrChanged
			}
			if err != nil {
				return "", err
			}
			if err := to.Sync(); err != nil {
				return "", err
			}
			if err := origin.Expired(ctx); err != nil {
				return "", err
			}
			origin.Progress(ctx)
		}
		copied, err := d.statFile(int(from.Fd()), source.Key)
		if err == nil && copied.Version != source.Version {
			err = origin.ErrChanged
		}
		return strconv.FormatInt(source.Length, 10), err
	})
}

func (d *dirDriver) Complete(
	ctx context.Context, w origin.Write, u origin.Upload, parts []origin.Part,
) (string, error) {
	// A missing part would leave a hole that reads as zeros.
	var end int64
	for _, p := range parts {
		next, err := strconv.ParseInt(p.Tag, 10, 64)
		if err != nil || p.Offset != end {
			return "", origin.ErrNoUpload
		}
		end = next
	}
	return inRoot(ctx, d, func(root *os.Root) (string, error) {
		// This fails while the file is there for another attempt.
		defer func() { _ = root.Remove(d.tempDir(u.ID)) }()
		f, err := d.openTemp(root, u.ID, os.O_RDONLY) // an earlier attempt may have made it read-only
		if err != nil {
			return "", err
		}
		defer f.Close()
		info, err := f.Stat()
		if err != nil {
			return "", err
		}
		if info.Size() != end {
			return "", origin.ErrNoUpload
		}
		return d.install(ctx, root, f, u.ID, w)
	})
}

func (d *dirDriver) Abort(ctx context.Context, u origin.Upload) error {
	_, err := inRoot(ctx, d, func(root *os.Root) (struct{}, error) {
		return struct{}{}, d.removeTemp(root, u.ID)
	})
	if errors.Is(err, origin.ErrNotFound) {
		return origin.ErrNoUpload
	}
	return err
}
