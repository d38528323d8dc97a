package worker

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/jepsen/history"
)

const (
	// CacheName is the name of the cache namespace.
	CacheName = "cache"
	// unmountTime is how long an Unmount hides the origin.
	unmountTime = 300 * time.Millisecond
)

// Origin is the directory that holds the origin of the cache workload.
//
// A node sees the files through a symbolic link, which stands for a mount: an Unmount points
// it at an empty directory. A file's modification time, in seconds, is the ID of its value, so a
// listing shows which value it describes.
type Origin string

func (o Origin) path(name ...string) string { return filepath.Join(string(o), filepath.Join(name...)) }

// MountPoint returns the directory in which a node sees the files.
func (o Origin) MountPoint(node uint64) string { return o.path(fmt.Sprint("node", node)) }

// Files returns the directory that the nodes mount.
func (o Origin) Files() string { return o.path("files") }

// Mount makes the files visible to a node, and returns the directory in which it sees them.
func (o Origin) Mount(node uint64) (string, error) {
	err := errors.Join(os.MkdirAll(o.path("files", history.OriginPrefix), 0o700), os.MkdirAll(o.path("empty"), 0o700))
	if err != nil {
		return "", err
	}
	return o.MountPoint(node), o.point(node, "files")
}

func (o Origin) point(node uint64, target string) error {
	link := o.MountPoint(node)
	if err := os.Symlink(target, link+".new"); err != nil {
		return err
	}
	return os.Rename(link+".new", link)
}

func (o Origin) unmountBriefly(ctx context.Context, node uint64) error {
	if err := o.point(node, "empty"); err != nil {
		return err
	}
	syncutil.Sleep(ctx, unmountTime)
	return o.point(node, "files")
}

// rewrite replaces or deletes a file atomically.
func (o Origin) rewrite(op *history.Op) error {
	path := o.path("files", op.Key)
	if op.Value == 0 {
		if err := os.Remove(path); !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		return nil
	}
	temporary := o.path(fmt.Sprint("value", op.Value))
	id := time.Unix(int64(op.Value), 0)
	if err := os.WriteFile(temporary, Value(op.Value, op.Size), 0o600); err != nil {
		return err
	}
	if err := errors.Join(os.Chtimes(temporary, id, id), os.MkdirAll(filepath.Dir(path), 0o700)); err != nil {
		return err
	}
	return os.Rename(temporary, path)
}

// createCache creates the cache namespace, unless another worker has done so.
func (s *server) createCache(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, s.cfg.DialTimeout)
	defer cancel()
	spec := admin.NamespaceSpec{Name: CacheName, Origin: s.cfg.OriginURL}
	if s.cfg.WriteBack {
		spec.Writable = true
		spec.DirtyLimit = dirtyLimit
	}
	if s.cfg.Pieces {
		spec.DirtyLimit = blockedDirtyLimit
	}
	if s.cfg.Evict {
		const ampleQuota = 1 << 30
		spec = admin.NamespaceSpec{Name: CacheName, Evict: true, StorageQuota: ampleQuota}
	}
	for {
		_, err := s.admin.CreateNamespace(ctx, spec)
		if err == nil || errors.Is(err, kvd.ErrAlreadyExists) {
			return nil
		}
		if !syncutil.Sleep(ctx, 50*time.Millisecond) {
			return fmt.Errorf("create the cache namespace: %w", err)
		}
	}
}

// run executes an operation for which [history.Kind.Cached] is true, and fills in its result and
// timestamps. An operation that fails keeps what it has observed.
func (o Origin) run(ctx context.Context, c *core.Client, op *history.Op) {
	op.Call = Now()
	var err error
	switch op.Kind {
	case history.Rewrite:
		err = o.rewrite(op)
	case history.Unmount:
		err = o.unmountBriefly(ctx, op.Node)
	case history.Browse:
		err = browse(ctx, c, op)
	default:
		err = epoch(ctx, c, op)
	}
	op.Return = Now()
	op.Outcome = history.OK
	if err != nil {
		op.Outcome = history.Fail
		op.Err = err.Error()
	}
	if errors.Is(err, kvd.ErrCorrupt) {
		op.Corruption = err.Error()
	}
}

// browse lists the prefix op.Key and reads op.Keys without a revision.
func browse(ctx context.Context, c *core.Client, op *history.Op) error {
	if op.Reopens {
		c.Reopen()
	}
	var listed []kvd.Item
	for item, err := range c.List(ctx, []byte(op.Key), core.KeysOnly()) {
		if err != nil {
			return err
		}
		listed = append(listed, item)
	}
	return readFiles(ctx, c, listed, op)
}

// epoch lists op.Revision, or a new revision if that is empty, and reads op.Keys from it.
func epoch(ctx context.Context, c *core.Client, op *history.Op) error {
	view, err := c.At(ctx, op.Revision, core.ForPrefix([]byte(history.OriginPrefix)))
	if err != nil {
		return err
	}
	listed, err := listByPosition(ctx, view)
	if err != nil {
		return err
	}
	op.Opened = view.Revision()
	return readFiles(ctx, view, listed, op)
}

// readFiles records a listing in op, and reads op.Keys.
func readFiles(ctx context.Context, c *core.Client, listed []kvd.Item, op *history.Op) error {
	op.Listing = map[string]uint64{}
	byKey := map[string]kvd.Item{}
	last := ""
	for _, item := range listed {
		key := string(item.Key)
		if key <= last {
			op.Corruption = fmt.Sprintf("the listing has %q after %q", key, last)
		}
		last = key
		op.Listing[key] = uint64(item.ModTime.Unix())
		byKey[key] = item
	}

	// Read half of the keys as listed items, and look the others up.
	items := make([]kvd.Item, len(op.Keys))
	for i, key := range op.Keys {
		if i%2 == 0 {
			items[i] = byKey[key]
		}
		items[i].Key = []byte(key)
	}
	var failures []error
	for i, r := range c.GetMany(ctx, items, nil) {
		it := history.Item{Key: op.Keys[i]}
		switch {
		case r.Err == nil:
			it.Got, it.Corruption = Identify(r.Value.Data)
		case errors.Is(r.Err, kvd.ErrChanged):
			it.Changed = true
		case !errors.Is(r.Err, kvd.ErrNotFound):
			it.Failed = true
			failures = append(failures, r.Err)
		}
		op.Items = append(op.Items, it)
	}
	return errors.Join(failures...)
}

func listByPosition(ctx context.Context, view *core.Client) ([]kvd.Item, error) {
	listing, err := view.Listing(ctx, []byte(history.OriginPrefix))
	if err != nil {
		return nil, err
	}
	positions := make([]int64, listing.Len())
	for i := range positions {
		positions[i] = int64(i)
	}
	return listing.Items(ctx, positions)
}
