package filesystem

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/zeebo/xxh3"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/app/writethrough"
	"github.com/kvd-io/kvd/client"
)

const (
	// maxName is the length in bytes of the longest file name, as in local file systems.
	maxName = 255
	// pageSize is the number of names that are listed at a time.
	pageSize = 1000
	// parallelRenames is the number of keys of a directory that are renamed at a time.
	parallelRenames = 32
	// timeSample is the number of keys of a listing that determine a directory's time.
	dirTimeKeys = 256

	// linkSuffix ends the key of a symbolic link, whose value is the target. rclone uses the same.
	symlinkSuffix = ".rclonelink"
	// maxTarget is the length in bytes of the longest target that Linux accepts.
	maxTarget = 4095
	// aliasSuffix marks an alias of a directory, under which it is listed if a file has its name.
	aliasSuffix = ".kvd-dir"
)

// attr describes a directory, or one version of a file or a symbolic link.
type attr struct {
	isDir     bool
	isAlias   bool // the directory is known by an alias
	isSymlink bool
	tag       uint64 // identifies a file's contents; zero if they are not in the cluster
	size      int64
	modTime   int64 // in Unix milliseconds
}

// sameKind reports whether a and b map a name to the same key.
func (a attr) sameKind(b attr) bool {
	return a.isDir == b.isDir && a.isAlias == b.isAlias && a.isSymlink == b.isSymlink
}

// appendKey appends the part of a key or prefix that stands for a name with these attributes.
func (a attr) appendKey(key []byte, name string) []byte {
	if a.isAlias {
		name, _ = cutAlias(name)
	}
	key = append(key, name...)
	switch {
	case a.isDir:
		return append(key, '/')
	case a.isSymlink:
		return append(key, symlinkSuffix...)
	}
	return key
}

// aliasOf returns the nth alias of a directory: a.kvd-dir, a.kvd-dir2, a.kvd-dir3 and so on.
func aliasOf(name string, n int) string {
	if n == 1 {
		return name + aliasSuffix
	}
	return name + aliasSuffix + strconv.Itoa(n)
}

// cutAlias returns the name of the directory that an alias stands for, and whether it is an alias.
func cutAlias(alias string) (name string, ok bool) {
	name, ok = strings.CutSuffix(strings.TrimRight(alias, "0123456789"), aliasSuffix)
	return name, ok && validName(name)
}

// tagOf hashes an ETag. Unlike a version, an ETag survives a rename and a change of the time.
func tagOf(etag string) uint64 { return xxh3.HashString(etag) | 1 }

func fileAttr(info client.Info) attr {
	a := attr{tag: tagOf(info.ETag), size: info.Size}
	if !info.ModTime.IsZero() {
		a.modTime = info.ModTime.UnixMilli()
	}
	return a
}

func itemAttr(item client.Item) attr {
	return fileAttr(client.Info{Size: item.Size, ModTime: item.ModTime, ETag: item.ETag})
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
// A symbolic link is a key that ends in linkSuffix, so that a listing reveals it.
//
// Several keys can claim one name. It goes to the file, or else to the directory, so that finding a file
// takes no listing. The others stay visible: a directory under the first alias that no key claims,
// and a link as a regular file that is named like its key.
type tree struct {
	client  *client.Client
	timeout time.Duration        // for each request
	uploads *writethrough.Waiter // nil unless changes wait for the origin
	// revalidates makes stat, open and readLink ask the origin of a URL mount, whatever the TTL.
	revalidates bool
}

// revalidating returns the tree in which to read the version that a change derives from. An outdated one
// would undo another host's write.
func (t tree) revalidating() tree {
	t.revalidates = true
	return t
}

// reader returns the client that looks up keys.
func (t tree) lookupClient() *client.Client {
	if t.revalidates {
		return t.client.Revalidating()
	}
	return t.client
}

func (t tree) context() (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.Background(), t.timeout)
}

func (t tree) timeoutError() error {
	return fmt.Errorf("no response within %v: %w", t.timeout, context.DeadlineExceeded)
}

// lookup describes what a path refers to.
func (t tree) lookup(path string) (attr, error) {
	info, err := t.stat(path)
	if !errors.Is(err, client.ErrNotFound) {
		return fileAttr(info), err
	}
	if found, err := t.hasDir(path + "/"); found || err != nil {
		return attr{isDir: true}, err
	}
	name := path[strings.LastIndexByte(path, '/')+1:]
	info, err = t.stat(path + symlinkSuffix)
	if err == nil && validSymlink(name, info.Size) {
		link := fileAttr(info)
		link.isSymlink = true
		return link, nil
	}
	if err != nil && !errors.Is(err, client.ErrNotFound) && !errors.Is(err, client.ErrInvalid) {
		return attr{}, err
	}
	if first, ok := cutAlias(name); ok {
		if found, err := t.hasDir(strings.TrimSuffix(path, name) + first + "/"); found || err != nil {
			return attr{isDir: true, isAlias: true}, err
		}
	}
	return attr{}, client.ErrNotFound
}

func (t tree) hasDir(dir string) (bool, error) {
	items, err := t.list(dir, "", 1)
	return len(items) > 0, err
}

// dirTime returns the newest modification time among the first entries of a directory and the first keys
// below it, in Unix milliseconds. It returns zero if there are none.
func (t tree) dirTime(dir string) (int64, error) {
	items, err := t.list(dir, "", dirTimeKeys)
	if err != nil {
		return 0, err
	}
	if slices.ContainsFunc(items, func(item client.Item) bool { return item.IsPrefix }) {
		nested, err := t.listKeys(dir, client.Limit(dirTimeKeys))
		if err != nil {
			return 0, err
		}
		items = append(items, nested...)
	}
	newest := slices.MaxFunc(append(items, client.Item{}), func(a, b client.Item) int {
		return a.ModTime.Compare(b.ModTime)
	})
	return itemAttr(newest).modTime, nil
}

func (t tree) stat(key string) (client.Info, error) {
	ctx, cancel := t.context()
	defer cancel()
	return t.lookupClient().Stat(ctx, []byte(key))
}

// open returns a Reader of the key's current value.
func (t tree) open(key string) (*client.Reader, error) {
	// The context also covers the Reader's later calls, so it cannot have a deadline.
	ctx, cancel := context.WithCancel(context.Background())
	timer := time.AfterFunc(t.timeout, cancel)
	r, err := t.lookupClient().Open(ctx, []byte(key))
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
	opts := []client.ListOption{client.Delimiter([]byte("/")), client.Limit(limit)}
	if after != "" {
		opts = append(opts, client.StartAfter([]byte(after)))
	}
	return t.listKeys(dir, opts...)
}

func (t tree) listKeys(dir string, opts ...client.ListOption) ([]client.Item, error) {
	if len(dir) > client.MaxKeySize {
		return nil, nil
	}
	ctx, cancel := t.context()
	defer cancel()
	var items []client.Item
	for item, err := range t.client.List(ctx, []byte(dir), append(opts, client.KeysOnly())...) {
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
	return len(items) == 0 || (len(items) == 1 && string(items[0].Key) == key), err
}

// mark writes a directory's marker. It returns client.ErrConflict if there is one already.
func (t tree) writeMarker(dir string) error {
	ctx, cancel := t.context()
	defer cancel()
	return t.change(dir, func() error {
		_, err := t.client.Put(ctx, []byte(dir), nil, client.IfUnchanged(0))
		return err
	})
}

// remove deletes a key, and reports whether it existed.
func (t tree) remove(key string) (found bool, err error) {
	ctx, cancel := t.context()
	defer cancel()
	err = t.change(key, func() error {
		_, err := t.client.Delete(ctx, []byte(key))
		return err
	})
	if errors.Is(err, client.ErrNotFound) {
		return false, nil
	}
	return err == nil, err
}

// writeLink stores a symbolic link. It returns client.ErrConflict if there is one already.
func (t tree) writeSymlink(key, target string) (attr, error) {
	w, err := t.create(key, false, t.ifUnchanged(0))
	if err != nil {
		return attr{}, err
	}
	defer w.Abort()
	now := time.Now()
	w.SetModTime(now)
	_, _ = w.Write([]byte(target)) // Close returns any error
	if err := t.change(key, w.Close); err != nil {
		return attr{}, err
	}
	return attr{isSymlink: true, tag: tagOf(w.Info().ETag), size: int64(len(target)), modTime: now.UnixMilli()}, nil
}

// readLink returns the current target of a symbolic link.
func (t tree) readSymlink(key string) ([]byte, error) {
	ctx, cancel := t.context()
	defer cancel()
	v, err := t.lookupClient().Get(ctx, []byte(key))
	if err == nil && !validTarget(int64(len(v.Data))) {
		return nil, client.ErrNotFound // the key is a regular file now
	}
	return v.Data, err
}

// setModTime changes the modification time of a file.
func (t tree) setModTime(key string, unixMS int64) error {
	ctx, cancel := t.context()
	defer cancel()
	return t.change(key, func() error {
		_, err := t.client.Copy(ctx, []byte(key), []byte(key), client.ModTime(storedTime(unixMS)))
		return err
	})
}

func (t tree) rename(from, to string, opts ...client.WriteOption) error {
	if len(to) > client.MaxKeySize {
		return syscall.ENAMETOOLONG
	}
	if t.uploads != nil {
		return t.renameThrough(from, to, opts...)
	}
	ctx, cancel := t.context()
	defer cancel()
	_, err := t.client.Revalidating().Rename(ctx, []byte(from), []byte(to), opts...)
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
	if len(items) == 0 {
		return client.ErrNotFound // another host has removed or renamed the directory
	}
	for _, item := range items {
		err := t.copyItem(item, to+string(item.Key[len(from):]))
		if err != nil && !errors.Is(err, client.ErrNotFound) { // or deleted since it was listed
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

// copyItem copies a listed key with its time.
func (t tree) copyItem(item client.Item, to string, opts ...client.WriteOption) error {
	if len(to) > client.MaxKeySize {
		return syscall.ENAMETOOLONG
	}
	ctx, cancel := t.context()
	defer cancel()
	return t.change(to, func() error {
		_, err := t.client.Copy(ctx, item.Key, []byte(to), append(opts, client.ModTime(item.ModTime))...)
		return err
	})
}

// removeItem deletes a listed key, unless it has changed since.
func (t tree) removeItem(item client.Item) error {
	ctx, cancel := t.context()
	defer cancel()
	err := t.change(string(item.Key), func() error {
		_, err := t.client.Delete(ctx, item.Key, t.ifUnchanged(item.Version))
		return err
	})
	changed := errors.Is(err, client.ErrConflict) || errors.Is(err, client.ErrOriginConflict)
	if changed || errors.Is(err, client.ErrNotFound) {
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
	// files holds the listed keys that are prefixes of the latest one. Only those can still be followed
	// by a directory or a link of the same name.
	files []string
}

// next returns the next entries, which may be none even if c.done is false. It also returns the keys
// and prefixes that cannot be shown. After an error, it can be called again.
func (c *cursor) next() (entries []entry, hidden []string, err error) {
	items, err := c.tree.list(c.dir, c.after, pageSize)
	if err != nil {
		return nil, nil, err
	}
	advanced := *c
	advanced.files = slices.Clone(c.files)
	advanced.done = len(items) < pageSize
	for i, item := range items {
		key := string(item.Key)
		advanced.after = key
		if key == c.dir {
			continue // the marker
		}
		e, err := advanced.entryOf(item, items[i:])
		switch {
		case err != nil:
			return nil, nil, err
		case validName(e.name):
			e.name = strings.Clone(e.name) // do not let an inode's name retain the whole key
			entries = append(entries, e)
		default:
			hidden = append(hidden, key)
		}
	}
	*c = advanced
	return entries, hidden, nil
}

// entryOf names the item c.after as tree.lookup would, or returns an invalid name. rest holds the page
// from that item on.
func (c *cursor) entryOf(item client.Item, rest []client.Item) (entry, error) {
	key := c.after
	for len(c.files) > 0 && !strings.HasPrefix(key, c.files[len(c.files)-1]) {
		c.files = c.files[:len(c.files)-1]
	}
	if item.IsPrefix {
		return c.dirEntry(strings.TrimSuffix(key, "/"))
	}
	c.files = append(c.files, key)
	file := entry{key[len(c.dir):], itemAttr(item)}
	name, isLink := strings.CutSuffix(file.name, symlinkSuffix)
	if !isLink || !validSymlink(name, item.Size) || slices.Contains(c.files, c.dir+name) {
		return file, nil
	}
	if taken, err := c.dirFollows(c.dir+name+"/", rest); taken || err != nil {
		return file, err
	}
	link := entry{name, file.attr}
	link.isSymlink = true
	return link, nil
}

func (c *cursor) dirEntry(path string) (entry, error) {
	name := path[len(c.dir):]
	if !slices.Contains(c.files, path) || !validName(name) {
		return entry{name, attr{isDir: true}}, nil
	}
	for n := 1; ; n++ {
		alias := aliasOf(name, n)
		if len(alias) > maxName || len(c.dir+alias) > client.MaxKeySize {
			return entry{}, fmt.Errorf("%q is both a file and a directory, and too long to show the directory "+
				"with the suffix %s; rename the file with kvctl mv", path, aliasSuffix)
		}
		found, err := c.tree.lookup(c.dir + alias)
		switch {
		case errors.Is(err, client.ErrNotFound):
			return entry{}, nil // the directory has been removed
		case err != nil:
			return entry{}, err
		case found.isAlias:
			return entry{alias, found}, nil
		}
	}
}

// dirFollows reports whether the rest of the listing has a directory. It makes a request only if the
// page ends too early to tell.
func (c *cursor) dirFollows(dir string, rest []client.Item) (bool, error) {
	i, found := slices.BinarySearchFunc(rest, dir, func(item client.Item, dir string) int {
		return strings.Compare(string(item.Key), dir)
	})
	if i < len(rest) || c.done {
		return found, nil
	}
	return c.tree.hasDir(dir)
}

func validName(name string) bool {
	return name != "" && name != "." && name != ".." && len(name) <= maxName && !strings.Contains(name, "\x00")
}

// validLink reports whether a value of the given size can be a symbolic link with that name.
func validSymlink(name string, size int64) bool {
	return validName(name) && !strings.HasSuffix(name, symlinkSuffix) && validTarget(size)
}

func validTarget(size int64) bool { return size > 0 && size <= maxTarget }
