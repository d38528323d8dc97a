package mount

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
)

const (
	// maxName is the length in bytes of the longest file name, as in local file systems.
	maxName = 255
	// pageSize is the number of names that are listed at a time.
	pageSize = 1000
	// parallelRenames is the number of keys of a directory that are renamed at a time.
	parallelRenames = 32
)

var hashSeed = maphash.MakeSeed()

// attr describes a directory or one version of a file.
type attr struct {
	isDir   bool
	tag     uint64 // identifies a file's contents; zero if they are not in the cluster
	size    int64
	modTime int64 // in Unix milliseconds
}

// tagOf hashes an ETag. Unlike a version, an ETag survives a rename and a change of the time.
func tagOf(etag string) uint64 { return maphash.String(hashSeed, etag) | 1 }

func fileAttr(info client.Info) attr {
	a := attr{tag: tagOf(info.ETag), size: info.Size}
	if !info.ModTime.IsZero() {
		a.modTime = info.ModTime.UnixMilli()
	}
	return a
}

// storedTime converts Unix milliseconds for the SDK, to which the epoch itself would mean "now".
func storedTime(unixMS int64) time.Time {
	if unixMS == 0 {
		return time.UnixMilli(1)
	}
	return time.UnixMilli(unixMS)
}

// An entry is a name in a directory.
type entry struct {
	name string
	attr
}

// A tree interprets the keys of a namespace as files and directories.
//
// A file is a key. A directory is a prefix that is empty or ends in a slash, and exists while some key
// starts with it. An empty directory therefore needs a marker: an empty value whose key is the prefix.
// If a name is both a key and a directory, it is a file, so that finding a file takes no listing.
type tree struct {
	client  *client.Client
	timeout time.Duration // for each request
}

func (t tree) context() (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.Background(), t.timeout)
}

func (t tree) timeoutError() error {
	return fmt.Errorf("no response within %v: %w", t.timeout, context.DeadlineExceeded)
}

// lookup describes the file with the given key or else the directory of that name.
func (t tree) lookup(key string) (attr, error) {
	info, err := t.stat(key)
	if !errors.Is(err, client.ErrNotFound) {
		return fileAttr(info), err
	}
	items, err := t.list(key+"/", "", 1)
	if err == nil && len(items) == 0 {
		return attr{}, client.ErrNotFound
	}
	return attr{isDir: true}, err
}

func (t tree) stat(key string) (client.Info, error) {
	ctx, cancel := t.context()
	defer cancel()
	return t.client.Stat(ctx, []byte(key))
}

// open returns a Reader of the key's current value.
func (t tree) open(key string) (*client.Reader, error) {
	// The context also covers the Reader's later calls, so it cannot have a deadline.
	ctx, cancel := context.WithCancel(context.Background())
	timer := time.AfterFunc(t.timeout, cancel)
	r, err := t.client.Open(ctx, []byte(key))
	if timer.Stop() {
		return r, err
	}
	if err == nil {
		_ = r.Close()
	}
	return nil, t.timeoutError()
}

// read fills p from r, which must have that many bytes at off.
func (t tree) read(r *client.Reader, p []byte, off int64) error {
	ctx, cancel := t.context()
	defer cancel()
	_, err := r.ReadAtContext(ctx, p, off)
	return err
}

// list returns up to limit keys and subdirectories of dir that follow the key after.
func (t tree) list(dir, after string, limit int) ([]client.Item, error) {
	if len(dir) > client.MaxKeySize {
		return nil, nil
	}
	ctx, cancel := t.context()
	defer cancel()
	var items []client.Item
	opts := []client.ListOption{client.KeysOnly(), client.Delimiter([]byte("/")), client.Limit(limit)}
	if after != "" {
		opts = append(opts, client.StartAfter([]byte(after)))
	}
	for item, err := range t.client.List(ctx, []byte(dir), opts...) {
		if err != nil {
			return nil, err
		}
		items = append(items, item)
	}
	return items, nil
}

// holdsOnly reports whether dir contains nothing but the given key or subdirectory, if that.
func (t tree) holdsOnly(dir, key string) (bool, error) {
	items, err := t.list(dir, "", 2)
	return len(items) == 0 || len(items) == 1 && string(items[0].Key) == key, err
}

// mark writes a directory's marker. It returns client.ErrConflict if there is one already.
func (t tree) mark(dir string) error {
	ctx, cancel := t.context()
	defer cancel()
	_, err := t.client.Put(ctx, []byte(dir), nil, client.IfAbsent())
	return err
}

// remove deletes a file or a marker, if it exists.
func (t tree) remove(key string) error {
	ctx, cancel := t.context()
	defer cancel()
	_, err := t.client.Delete(ctx, []byte(key))
	if errors.Is(err, client.ErrNotFound) {
		return nil
	}
	return err
}

// setModTime changes the modification time of a file.
func (t tree) setModTime(key string, unixMS int64) error {
	ctx, cancel := t.context()
	defer cancel()
	_, err := t.client.Copy(ctx, []byte(key), []byte(key), client.ModTime(storedTime(unixMS)))
	return err
}

func (t tree) rename(from, to string, opts ...client.WriteOption) error {
	if len(to) > client.MaxKeySize {
		return syscall.ENAMETOOLONG
	}
	ctx, cancel := t.context()
	defer cancel()
	_, err := t.client.Rename(ctx, []byte(from), []byte(to), opts...)
	return err
}

// renameDir renames each key in a directory. After an error, each key is in at least one of the two.
func (t tree) renameDir(from, to string) error {
	if t.client.WritesBack() {
		return t.renameDirInOrder(from, to)
	}
	g, ctx := errgroup.WithContext(context.Background())
	g.SetLimit(parallelRenames)
	for item, err := range t.client.List(ctx, []byte(from), client.KeysOnly()) {
		// The listing yields the rest of its page even after a rename has failed.
		if err := cmp.Or(err, ctx.Err()); err != nil {
			return cmp.Or(g.Wait(), err)
		}
		key := string(item.Key)
		g.Go(func() error {
			err := t.rename(key, to+key[len(from):])
			if errors.Is(err, client.ErrNotFound) {
				return nil // deleted since it was listed
			}
			return err
		})
	}
	return g.Wait()
}

// renameDirInOrder is like renameDir, but keeps both directories valid in the origin, where a program
// may take the file that was written last to mean that the others exist.
func (t tree) renameDirInOrder(from, to string) error {
	items, err := t.client.ListInWriteOrder(context.Background(), []byte(from))
	if err != nil {
		return err
	}
	for _, item := range items {
		if err := t.copyItem(item, to+string(item.Key[len(from):])); err != nil {
			return err
		}
	}
	for _, item := range slices.Backward(items) {
		if err := t.removeItem(item); err != nil {
			return err
		}
	}
	return nil
}

// copyItem copies a listed key with its time, unless it has been deleted since.
func (t tree) copyItem(item client.Item, to string) error {
	if len(to) > client.MaxKeySize {
		return syscall.ENAMETOOLONG
	}
	ctx, cancel := t.context()
	defer cancel()
	_, err := t.client.Copy(ctx, item.Key, []byte(to), client.ModTime(item.ModTime))
	if errors.Is(err, client.ErrNotFound) {
		return nil
	}
	return err
}

// removeItem deletes a listed key, unless it has changed since.
func (t tree) removeItem(item client.Item) error {
	ctx, cancel := t.context()
	defer cancel()
	_, err := t.client.Delete(ctx, item.Key, client.IfVersion(item.Version))
	if errors.Is(err, client.ErrNotFound) || errors.Is(err, client.ErrConflict) {
		return nil
	}
	return err
}

// A cursor reads a directory one page at a time.
type cursor struct {
	tree  tree
	dir   string
	after string // the last key that was listed
	done  bool
	// files holds the listed files whose names are prefixes of the latest name. Only those can still
	// be followed by a directory of the same name.
	files []string
}

// next returns the next entries, which may be none even if c.done is false. It also returns the keys
// and prefixes that cannot be shown.
func (c *cursor) next() (entries []entry, hidden []string, err error) {
	items, err := c.tree.list(c.dir, c.after, pageSize)
	if err != nil {
		return nil, nil, err
	}
	c.done = len(items) < pageSize
	for _, item := range items {
		c.after = string(item.Key)
		if c.after == c.dir {
			continue // the marker
		}
		// Do not let an inode's name retain the whole key.
		name := strings.Clone(strings.TrimSuffix(c.after[len(c.dir):], "/"))
		for len(c.files) > 0 && !strings.HasPrefix(name, c.files[len(c.files)-1]) {
			c.files = c.files[:len(c.files)-1]
		}
		switch {
		case !validName(name), len(c.files) > 0 && c.files[len(c.files)-1] == name:
			hidden = append(hidden, c.after)
		case item.IsPrefix:
			entries = append(entries, entry{name, attr{isDir: true}})
		default:
			c.files = append(c.files, name)
			entries = append(entries, entry{name, fileAttr(client.Info{Size: item.Size, ModTime: item.ModTime, ETag: item.ETag})})
		}
	}
	return entries, hidden, nil
}

func validName(name string) bool {
	return name != "" && name != "." && name != ".." && len(name) <= maxName && !strings.Contains(name, "\x00")
}
