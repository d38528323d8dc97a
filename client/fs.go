package client

import (
	"cmp"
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
	"time"
)

// FS returns a read-only file system of the Client's keys. Each key is a file. A directory exists
// as long as some key begins with the directory's name and a slash. For example, the key "a/b.txt"
// implies the directory "a". The file system of a view from [Client.At] never changes. ctx applies
// to all operations of the file system, including reads of open files.
//
// The file system implements [fs.StatFS], [fs.ReadDirFS] and [fs.GlobFS]. Unlike on other file
// systems, [fs.Glob] fails if it cannot read a directory. Files implement [io.ReaderAt],
// [io.Seeker] and [io.WriterTo] as a [Reader] does, and the Sys method of their FileInfo returns an
// [Info].
//
// Two kinds of keys cannot be files: keys that [fs.ValidPath] rejects, such as "a//b", and keys
// below another key, such as "a/b" if the key "a" exists. Reading a directory that would contain
// such a key returns the other entries together with [ErrInvalid], so that a walk does not silently
// miss the key.
func (c *Client) FS(ctx context.Context) fs.FS { return &fileSystem{ctx: ctx, client: c} }

// The file system's methods take no context, so it keeps one.
type fileSystem struct {
	ctx    context.Context
	client *Client
}

// These match the errors of package os too.
var (
	errIsDirectory  = fmt.Errorf("%w: %w", ErrInvalid, syscall.EISDIR)
	errNotDirectory = fmt.Errorf("%w: %w", ErrInvalid, syscall.ENOTDIR)
)

func (f *fileSystem) Open(name string) (fs.File, error) {
	if mayBeFile(name) {
		r, err := f.client.Open(f.ctx, []byte(name))
		if err == nil {
			return file{r, name}, nil
		}
		if !mayBeDirectory(err) {
			return nil, pathError("open", name, err)
		}
	}
	if err := f.checkDirectory(name); err != nil {
		return nil, pathError("open", name, err)
	}
	return &directory{fsys: f, name: name}, nil
}

func (f *fileSystem) Stat(name string) (fs.FileInfo, error) {
	if mayBeFile(name) {
		info, err := f.client.Stat(f.ctx, []byte(name))
		if err == nil {
			return fileInfo{name: path.Base(name), info: info}, nil
		}
		if !mayBeDirectory(err) {
			return nil, pathError("stat", name, err)
		}
	}
	if err := f.checkDirectory(name); err != nil {
		return nil, pathError("stat", name, err)
	}
	return fileInfo{name: path.Base(name), isDir: true}, nil
}

func mayBeFile(name string) bool { return fs.ValidPath(name) && name != "." }

// mayBeDirectory reports whether a name can be a directory, given the error of reading it as a key. A revision of
// the prefix "a/" lists that directory, but not the key "a".
func mayBeDirectory(err error) bool {
	return errors.Is(err, ErrNotFound) || errors.Is(err, ErrNotListed)
}

// keyPrefix returns the prefix of the keys in a directory.
func keyPrefix(dir string) []byte {
	if dir == "." {
		return nil
	}
	return []byte(dir + "/")
}

// checkDirectory returns nil if a directory exists.
func (f *fileSystem) checkDirectory(name string) error {
	switch {
	case !fs.ValidPath(name):
		return fs.ErrInvalid
	case name == ".":
		return nil
	}
	for _, err := range f.client.List(f.ctx, keyPrefix(name), Delimiter([]byte("/")), KeysOnly(), Limit(1)) {
		return err
	}
	return ErrNotFound
}

func (f *fileSystem) ReadDir(name string) ([]fs.DirEntry, error) {
	if !fs.ValidPath(name) {
		return nil, pathError("readdir", name, fs.ErrInvalid)
	}
	prefix := keyPrefix(name)
	exists := name == "."
	var entries []fs.DirEntry
	var omitted []byte // the first key or prefix that has no entry
	files := map[string]bool{}
	for item, err := range f.client.List(f.ctx, prefix, Delimiter([]byte("/")), KeysOnly()) {
		if err != nil {
			return nil, pathError("readdir", name, err)
		}
		exists = true
		base := strings.TrimSuffix(string(item.Key[len(prefix):]), "/")
		switch {
		case len(item.Key) == len(prefix) && item.Size == 0: // the directory's marker
		case !mayBeFile(base) || files[base]: // a key precedes those below it
			if omitted == nil {
				omitted = item.Key
			}
		default:
			files[base] = !item.IsPrefix
			entries = append(entries, fs.FileInfoToDirEntry(fileInfo{name: base, isDir: item.IsPrefix, info: item.Info}))
		}
	}
	// The order of keys differs from that of names, because a slash follows the name of a directory.
	slices.SortFunc(entries, func(a, b fs.DirEntry) int { return cmp.Compare(a.Name(), b.Name()) })
	switch {
	case !exists:
		_, err := f.client.Stat(f.ctx, []byte(name))
		return nil, pathError("readdir", name, cmp.Or(err, errNotDirectory))
	case omitted != nil:
		cause := fmt.Errorf("%w: %q is not a valid path, or is also a file; rename it, or use List", ErrInvalid, omitted)
		return entries, pathError("readdir", name, cause)
	}
	return entries, nil
}

func (f *fileSystem) Glob(pattern string) ([]string, error) {
	recorder := &errorRecorder{FS: f}
	matches, err := fs.Glob(recorder, pattern)
	if err := cmp.Or(err, recorder.err); err != nil {
		return nil, err
	}
	return matches, nil
}

// An errorRecorder keeps the first failure of the calls that fs.Glob makes, which ignores them.
type errorRecorder struct {
	fs.FS
	err error
}

func (r *errorRecorder) Stat(name string) (fs.FileInfo, error) {
	info, err := fs.Stat(r.FS, name)
	r.record(err)
	return info, err
}

func (r *errorRecorder) ReadDir(name string) ([]fs.DirEntry, error) {
	if r.err != nil {
		return nil, r.err // each further directory could take a whole timeout
	}
	entries, err := fs.ReadDir(r.FS, name)
	r.record(err)
	return entries, err
}

func (r *errorRecorder) record(err error) {
	// A failure may wrap fs.ErrNotExist too, such as that of a missing token file, but os.IsNotExist ignores that.
	if !os.IsNotExist(err) && !errors.Is(err, errNotDirectory) {
		r.err = cmp.Or(r.err, err)
	}
}

// pathError reports an absent key with fs.ErrNotExist itself, which is all that os.IsNotExist accepts.
func pathError(op, name string, err error) error {
	if errors.Is(err, ErrNotFound) {
		err = fs.ErrNotExist
	}
	return &fs.PathError{Op: op, Path: name, Err: err}
}

type file struct {
	*Reader
	name string
}

func (f file) Stat() (fs.FileInfo, error) {
	return fileInfo{name: path.Base(f.name), info: f.Info()}, nil
}

// A directory is listed by its first ReadDir.
type directory struct {
	fsys *fileSystem
	name string

	listed  bool
	entries []fs.DirEntry // not yet returned
	err     error         // follows the entries
}

func (d *directory) Stat() (fs.FileInfo, error) {
	return fileInfo{name: path.Base(d.name), isDir: true}, nil
}

func (d *directory) Read([]byte) (int, error) { return 0, pathError("read", d.name, errIsDirectory) }
func (*directory) Close() error               { return nil }

func (d *directory) ReadDir(n int) ([]fs.DirEntry, error) {
	if !d.listed {
		d.entries, d.err = d.fsys.ReadDir(d.name)
		d.listed = true
	}
	left := d.entries
	switch {
	case n <= 0:
		d.entries = nil
		return left, d.err
	case len(left) == 0:
		return nil, cmp.Or(d.err, io.EOF)
	}
	n = min(n, len(left))
	d.entries = left[n:]
	return left[:n:n], nil
}

type fileInfo struct {
	name  string
	isDir bool
	info  Info // zero for a directory
}

func (i fileInfo) Name() string       { return i.name }
func (i fileInfo) IsDir() bool        { return i.isDir }
func (i fileInfo) Size() int64        { return i.info.Size }
func (i fileInfo) ModTime() time.Time { return i.info.ModTime }
func (i fileInfo) Sys() any           { return i.info }

func (i fileInfo) Mode() fs.FileMode {
	if i.isDir {
		return fs.ModeDir | 0o555
	}
	return 0o444
}
