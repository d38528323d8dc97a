package filesystem

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

const (
	// maxName is the length in bytes of the longest file name, as in local file systems.
	maxName = 255
	// pageSize is the number of names that are listed at a time.
	pageSize = 1000
	// dirTimeKeys is the number of a directory's keys that are listed to derive its modification
	// time.
	dirTimeKeys = 256

	// symlinkSuffix ends the key of a symbolic link, whose value is the link's target. rclone uses
	// the same convention.
	symlinkSuffix = ".rclonelink"
	// maxTarget is the length in bytes of the longest target of a symbolic link that Linux accepts.
	maxTarget = 4095
	// aliasSuffix is added to the name of a directory if a file has the same name, as when the keys
	// "a" and "a/b" both exist. The resulting name is the directory's alias.
	aliasSuffix = ".kvd-dir"
)

// attr describes a directory, or one version of a file or a symbolic link.
type attr struct {
	isDir     bool
	isAlias   bool // the directory's name carries aliasSuffix, because a file has its real name
	isSymlink bool
	tag       uint64 // a hash of the version's ETag; zero if the contents are not in the cluster
	size      int64
	modTime   int64 // in Unix milliseconds
}

func (a attr) isRegular() bool { return !a.isDir && !a.isSymlink }

// sameKind reports whether a and b describe the same kind of entry: a file, a symbolic link, a
// directory or a directory's alias. Entries of one name and kind have the same key.
func (a attr) sameKind(b attr) bool {
	return a.isDir == b.isDir && a.isAlias == b.isAlias && a.isSymlink == b.isSymlink
}

// appendKey appends name to key, the prefix of the parent directory, in the form that the kind of
// entry requires: with a slash for a directory, and with symlinkSuffix for a symbolic link.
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

// cutAlias reports whether alias has the form of a directory's alias, such as a.kvd-dir2, and if so
// returns the directory's real name.
func cutAlias(alias string) (name string, ok bool) {
	name, ok = strings.CutSuffix(strings.TrimRight(alias, "0123456789"), aliasSuffix)
	return name, ok && validName(name)
}

// tagOf hashes an ETag to the nonzero tag that identifies a file's contents. The mount uses ETags
// instead of the keys' version numbers, because an ETag survives a rename and a change of the
// modification time.
func tagOf(etag string) uint64 { return xxh3.HashString(etag) | 1 }

func fileAttr(info kvd.Info) attr {
	a := attr{tag: tagOf(info.ETag), size: info.Size}
	if !info.ModTime.IsZero() {
		a.modTime = info.ModTime.UnixMilli()
	}
	return a
}

func itemAttr(item kvd.Item) attr {
	return fileAttr(kvd.Info{Size: item.Size, ModTime: item.ModTime, ETag: item.ETag})
}

// storedTime converts Unix milliseconds to a modification time for package client. Zero becomes one
// millisecond, because the client would take the start of 1970 to mean the current time.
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

// A tree interprets the keys of a namespace as files and directories. It caches nothing itself.
//
// A file is a key. A directory is a prefix that is empty or ends in a slash, and exists while some
// key starts with it. An empty directory therefore needs a marker: an empty value whose key is the
// prefix. A symbolic link is a key that ends in symlinkSuffix, because listings carry no metadata
// that could identify it.
//
// Several keys can map to one name. The name then refers to the file, or else to the directory, so
// that looking up a file takes no listing. The other entries stay visible under other names: a
// directory under its first alias that is not taken, and a symbolic link as a regular file that is
// named like its key.
type tree struct {
	client  *core.Client
	timeout time.Duration // bounds each request to the cluster
	direct  bool          // see Config.Direct
}

func (t tree) context() (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.Background(), t.timeout)
}

// listContext is like context for a listing. An origin that does not list in order must be scanned to the end
// before the first key is known, so the timeout then limits only the time without progress.
func (t tree) listContext() (context.Context, context.CancelFunc) {
	if !t.client.IsUnsorted() {
		return t.context()
	}
	ctx, cancel := context.WithCancel(context.Background())
	timer := time.AfterFunc(t.timeout, cancel)
	return core.WithScanProgress(ctx, func() { timer.Reset(t.timeout) }), func() {
		timer.Stop()
		cancel()
	}
}

// ifAbsent returns the option of a write that must not replace a file. Logs, temporary files and mv
// all need it, and must also work in a bucket that rejects conditions. A direct client then only looks
// before it writes, and logs a warning. It also repeats a lost request, which core.IfAbsent forbids.
func (t tree) ifAbsent() core.WriteOption {
	if t.direct {
		return core.IfUnchanged(0)
	}
	return core.IfAbsent()
}

// transferTimeout bounds a call that writes or copies a file. On a direct mount that takes as long as
// the bucket does, and the client itself fails a call that makes no progress.
func (t tree) transferTimeout() time.Duration {
	if t.direct {
		return forever
	}
	return t.timeout
}

func (t tree) timeoutError() error {
	return fmt.Errorf("no response within %v: %w", t.timeout, context.DeadlineExceeded)
}

// lookup returns the attributes of the file, directory or symbolic link at path, which is a key
// without any suffix. It returns kvd.ErrNotFound if there is none. It tries a file first, because
// any other order would add requests for every sample.
func (t tree) lookup(path string) (attr, error) {
	info, err := t.stat(path)
	if !errors.Is(err, kvd.ErrNotFound) {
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
	if err != nil && !errors.Is(err, kvd.ErrNotFound) && !errors.Is(err, kvd.ErrInvalid) {
		return attr{}, err
	}
	if first, ok := cutAlias(name); ok {
		if found, err := t.hasDir(strings.TrimSuffix(path, name) + first + "/"); found || err != nil {
			return attr{isDir: true, isAlias: true}, err
		}
	}
	return attr{}, kvd.ErrNotFound
}

// lookupByListing is like lookup, but lists the keys that start with path.
func (t tree) lookupByListing(path string) (attr, error) {
	name := path[strings.LastIndexByte(path, '/')+1:]
	// An origin that does not list in order may have to scan the whole parent for such a listing.
	if _, isAlias := cutAlias(name); isAlias || t.client.CheckKey([]byte(path)) != nil || t.client.IsUnsorted() {
		return t.lookup(path)
	}
	items, err := t.list(path, "", pageSize)
	if err != nil {
		return attr{}, err
	}
	if len(items) == pageSize {
		return t.lookup(path)
	}
	bySuffix := map[string]kvd.Item{}
	for _, item := range items {
		bySuffix[string(item.Key[len(path):])] = item
	}
	if item, ok := bySuffix[""]; ok {
		return itemAttr(item), nil
	}
	if _, ok := bySuffix["/"]; ok {
		return attr{isDir: true}, nil
	}
	if item, ok := bySuffix[symlinkSuffix]; ok && validSymlink(name, item.Size) {
		link := itemAttr(item)
		link.isSymlink = true
		return link, nil
	}
	return attr{}, kvd.ErrNotFound
}

func (t tree) hasDir(dir string) (bool, error) {
	var skipped kvd.Skipped
	items, err := t.list(dir, "", 1, core.CountSkipped(&skipped))
	return len(items) > 0 || skipped.Count > 0, err
}

// dirTime returns the newest modification time among the first entries of a directory and the first
// keys below it, in Unix milliseconds. It returns zero if there are none.
func (t tree) dirTime(dir string) (int64, error) {
	items, err := t.list(dir, "", dirTimeKeys)
	if err != nil {
		return 0, err
	}
	if slices.ContainsFunc(items, func(item kvd.Item) bool { return item.IsPrefix }) {
		nested, err := t.listKeys(dir, core.Limit(dirTimeKeys))
		if err != nil {
			return 0, err
		}
		items = append(items, nested...)
	}
	newest := slices.MaxFunc(append(items, kvd.Item{}), func(a, b kvd.Item) int {
		return a.ModTime.Compare(b.ModTime)
	})
	return itemAttr(newest).modTime, nil
}

func (t tree) stat(key string) (kvd.Info, error) {
	ctx, cancel := t.context()
	defer cancel()
	return t.client.Stat(ctx, []byte(key))
}

// open returns a Reader of the key's current value.
func (t tree) open(key string) (*core.Reader, error) {
	// The Reader keeps using this context after Open returns, so the context cannot have a
	// deadline. A timer cancels it only if Open itself takes too long.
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
func (t tree) read(r *core.Reader, p []byte, off int64) error {
	ctx, cancel := t.context()
	defer cancel()
	_, err := r.ReadAtContext(ctx, p, off)
	return err
}

// borrow returns up to n bytes at off, without copying them out of the client's memory.
func (t tree) borrow(r *core.Reader, off int64, n int) (readResult, error) {
	ctx, cancel := t.context()
	defer cancel()
	data, release, err := r.Borrow(ctx, off, n)
	return readResult{data: data, release: release}, err
}

// list returns up to limit keys and subdirectories of dir that follow the key after.
func (t tree) list(dir, after string, limit int, opts ...core.ListOption) ([]kvd.Item, error) {
	opts = append(opts, core.Delimiter([]byte("/")), core.Limit(limit))
	if after != "" {
		opts = append(opts, core.StartAfter([]byte(after)))
	}
	return t.listKeys(dir, opts...)
}

func (t tree) listKeys(dir string, opts ...core.ListOption) ([]kvd.Item, error) {
	if len(dir) > kvd.MaxKeySize {
		return nil, nil
	}
	ctx, cancel := t.listContext()
	defer cancel()
	var items []kvd.Item
	for item, err := range t.client.List(ctx, []byte(dir), append(opts, core.KeysOnly())...) {
		if errors.Is(err, context.Canceled) && ctx.Err() != nil {
			return nil, t.timeoutError()
		}
		if err != nil {
			return nil, err
		}
		items = append(items, item)
	}
	return items, nil
}

// holdsOnly reports whether dir is empty or has key, a file or a subdirectory, as its only entry.
func (t tree) holdsOnly(dir, key string) (bool, error) {
	var skipped kvd.Skipped
	items, err := t.list(dir, "", 2, core.CountSkipped(&skipped))
	hasOthers := len(items) > 1 || (len(items) == 1 && string(items[0].Key) != key)
	return !hasOthers && skipped.Count == 0, err
}

// isEmpty reports whether dir has no entries. A subdirectory that has only the hidden lease of a lock does not
// count: it has been removed, but the bucket lists it until the lease ends.
func (t tree) isEmpty(dir string) (bool, error) {
	empty, err := t.holdsOnly(dir, dir)
	if empty || err != nil || !t.direct {
		return empty, err
	}
	var skipped kvd.Skipped
	items, err := t.listKeys(dir, core.Limit(2), core.CountSkipped(&skipped))
	hasOthers := slices.ContainsFunc(items, func(item kvd.Item) bool { return string(item.Key) != dir })
	return !hasOthers && skipped.Count == 0, err
}

// clearLeases is called after dir was removed or renamed, so that the leases of earlier locks do not keep it listed.
func (t tree) clearLeases(dir string) {
	ctx, cancel := t.context()
	defer cancel()
	t.client.ClearLeases(ctx, []byte(dir))
}

// writeMarker writes the empty key that represents the directory dir while it has no entries. It
// returns kvd.ErrConflict if that key exists.
func (t tree) writeMarker(dir string) error {
	ctx, cancel := t.context()
	defer cancel()
	_, err := t.client.Put(ctx, []byte(dir), nil, core.IfUnchanged(0))
	return err
}

// remove deletes a key, and reports whether it existed.
func (t tree) remove(key string) (found bool, err error) {
	ctx, cancel := t.context()
	defer cancel()
	_, err = t.client.Delete(ctx, []byte(key))
	if errors.Is(err, kvd.ErrNotFound) {
		return false, nil
	}
	return err == nil, err
}

// reserve claims the right to create key. It returns kvd.ErrConflict if the key exists or is being
// created.
func (t tree) reserve(key string) (*core.Reservation, error) {
	ctx, cancel := t.context()
	defer cancel()
	return t.client.Reserve(ctx, []byte(key))
}

// writeNew stores a small value under key, and describes it as a file. It returns kvd.ErrConflict if the key exists.
func (t tree) writeNew(key, value string) (attr, error) {
	w, err := t.create(key, false, core.IfUnchanged(0))
	if err != nil {
		return attr{}, err
	}
	defer w.Abort()
	now := time.Now()
	w.SetModTime(now)
	_, _ = w.Write([]byte(value)) // Close also returns any error of Write.
	if err := w.Close(); err != nil {
		return attr{}, err
	}
	return attr{tag: tagOf(w.Info().ETag), size: int64(len(value)), modTime: now.UnixMilli()}, nil
}

// readSymlink returns the current target of the symbolic link that is stored under key.
func (t tree) readSymlink(key string) ([]byte, error) {
	ctx, cancel := t.context()
	defer cancel()
	v, err := t.client.Get(ctx, []byte(key))
	if err == nil && !validTarget(int64(len(v.Data))) {
		// The stored value is empty or too long to be a link's target. The mount shows such a key
		// as a regular file with symlinkSuffix in its name, so the link no longer exists.
		return nil, kvd.ErrNotFound
	}
	return v.Data, err
}

// setModTime changes the modification time of a file.
func (t tree) setModTime(key string, unixMS int64) error {
	ctx, cancel := t.context()
	defer cancel()
	_, err := t.client.Copy(ctx, []byte(key), []byte(key), core.ModTime(storedTime(unixMS)))
	return err
}

func (t tree) rename(from, to string, opts ...core.WriteOption) error {
	if len(to) > kvd.MaxKeySize {
		return syscall.ENAMETOOLONG
	}
	ctx := context.Background()
	if !t.client.WritesBack() { // otherwise the call can take as long as the bucket needs for a copy
		var cancel context.CancelFunc
		ctx, cancel = t.context()
		defer cancel()
	}
	_, err := t.client.Rename(ctx, []byte(from), []byte(to), opts...)
	return err
}

// renameDir renames each key under the prefix from to the prefix to. The rename is not atomic:
// after an error, each file is in at least one of the two directories, and log says how to finish it.
func (t tree) renameDir(from, to string, log *slog.Logger) error {
	// A copy takes as long as the bucket does, and the client itself fails one that makes no progress. A
	// directory can have any number of files, so the timeout limits only the time between two deletes.
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	timer := time.AfterFunc(forever, cancel)
	defer timer.Stop()
	var begun, deleting bool
	renamed, err := t.client.RenameTree(ctx, t.client, core.Tree{Source: from, Target: to}, core.TreeOptions{
		BeforeDelete: func() error {
			deleting = true
			timer.Reset(t.timeout)
			return nil
		},
		Finished: func(core.FileResult) {
			begun = true
			if deleting {
				timer.Reset(t.timeout)
			}
		},
	})
	if err != nil && ctx.Err() != nil {
		err = t.timeoutError()
	}
	if err != nil && (begun || deleting) {
		log.Error(partlyRenamed, "command", t.finishCommand(from, to))
	}
	// These causes are not wrapped, so that the program gets EIO. It would take EEXIST, ENOENT or EACCES
	// to mean that the source is intact.
	switch {
	case err != nil && deleting:
		return fmt.Errorf("some files may now be only in the destination: %v", err)
	case errors.Is(err, core.ErrInvalidNames), errors.Is(err, kvd.ErrConflict):
		return errors.New(err.Error())
	case err == nil && renamed == 0 && !deleting && t.client.WritesBack():
		return kvd.ErrNotFound // Another host has removed or renamed the directory.
	}
	return err
}

const partlyRenamed = "a directory is partly renamed; delete neither it nor its destination, " +
	"and run the command to finish"

// finishCommand returns the command line that finishes the rename of a directory.
func (t tree) finishCommand(from, to string) string {
	namespace := cmp.Or(t.client.Origin()+t.client.Prefix(), t.client.Namespace())
	return fmt.Sprintf("kvctl -n %s mv --prefix -- %s %s",
		shellword.Quote(namespace), shellword.Quote(from), shellword.Quote(to))
}

// A cursor reads a directory one page at a time.
type cursor struct {
	tree  tree
	dir   string
	after string    // the last key that was listed
	began time.Time // when the first page was requested
	scan  *core.KeptScan
	done  bool
	// files holds the keys of the files already listed whose names a later entry could still
	// collide with. For example, the file "a" collides with the directory "a/" and with the link
	// "a.rclonelink". Keys are listed in order, so a file is dropped once its key is no longer a
	// prefix of the latest key.
	files []string
}

// next returns the next page of entries, which may be empty even if c.done is false. skipped
// describes the names that the origin cannot serve, and the keys that are not valid file names.
// After an error, the cursor is unchanged and next can be called again.
func (c *cursor) next() (entries []entry, skipped kvd.Skipped, err error) {
	if c.after == "" {
		c.began = time.Now()
		c.scan = &core.KeptScan{}
	}
	items, err := c.tree.list(c.dir, c.after, pageSize,
		core.CountSkipped(&skipped), core.Continues(c.began), core.KeepScan(c.scan))
	if err != nil {
		return nil, skipped, err
	}
	advanced := *c
	advanced.files = slices.Clone(c.files)
	advanced.done = len(items) < pageSize
	for i, item := range items {
		key := string(item.Key)
		advanced.after = key
		if key == c.dir {
			// This key is a directory marker, which only keeps the listed directory in existence.
			// Skip it, because it is not an entry of that directory.
			continue
		}
		e, err := advanced.entryOf(item, items[i:])
		switch {
		case err != nil:
			return nil, skipped, err
		case validName(e.name):
			// Copy the name, so that an inode that keeps it does not keep the whole key in memory.
			e.name = strings.Clone(e.name)
			entries = append(entries, e)
		default:
			skipped.Count++
			skipped.Example = fmt.Sprintf("%q: it is not valid in a path; rename it with kvctl mv", key)
		}
	}
	*c = advanced
	return entries, skipped, nil
}

// entryOf converts item, a listed key or prefix, to a directory entry with the name under which
// tree.lookup would find it. If the item cannot be shown, the entry's name fails validName. c.after
// must be item's key, and rest must hold item and the items after it in the page.
func (c *cursor) entryOf(item kvd.Item, rest []kvd.Item) (entry, error) {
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
		if len(alias) > maxName || len(c.dir+alias) > kvd.MaxKeySize {
			return entry{}, fmt.Errorf("%q is both a file and a directory, and too long to show the directory "+
				"with the suffix %s; rename the file with kvctl mv", path, aliasSuffix)
		}
		found, err := c.tree.lookup(c.dir + alias)
		switch {
		case errors.Is(err, kvd.ErrNotFound):
			return entry{}, nil // The directory was removed after it was listed.
		case err != nil:
			return entry{}, err
		case found.isAlias:
			return entry{alias, found}, nil
		}
	}
}

// dirFollows reports whether the subdirectory dir comes later in the listing. It searches rest, the
// remainder of the current page, and asks the cluster only if the page ends before dir would
// appear.
func (c *cursor) dirFollows(dir string, rest []kvd.Item) (bool, error) {
	i, found := slices.BinarySearchFunc(rest, dir, func(item kvd.Item, dir string) int {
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

// validSymlink reports whether a value of the given size can be shown as a symbolic link with the
// given name.
func validSymlink(name string, size int64) bool {
	return validName(name) && !strings.HasSuffix(name, symlinkSuffix) && validTarget(size)
}

func validTarget(size int64) bool { return size > 0 && size <= maxTarget }
