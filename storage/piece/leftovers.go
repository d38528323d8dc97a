package piece

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/base/fsutil"
)

const (
	// LeftoverLifetime is how long a node keeps the copies that it stored as a member of another
	// cluster. That gives an operator time to recover them with that cluster's records.
	LeftoverLifetime = 24 * time.Hour

	// expiryFile is the name of the file, in another cluster's directory, that records when the
	// directory will be deleted.
	expiryFile = "expires"
)

// Leftovers describes a directory with the copies of another cluster.
type Leftovers struct {
	Dir     string
	Bytes   int64 // the total size of the sealed copies
	Expires time.Time
}

// SweepLeftovers finds the directories of other clusters next to the Store's directories. It
// deletes each one LeftoverLifetime after first finding it, and Drives reports it until then. Calls
// must not overlap.
func (s *Store) SweepLeftovers(ctx context.Context, now time.Time) (err error) {
	for _, d := range s.drives {
		err = cmp.Or(err, d.sweepLeftovers(ctx, now))
	}
	return err
}

func (d *drive) sweepLeftovers(ctx context.Context, now time.Time) error {
	var found []Leftovers
	err := d.call(ctx, func() (err error) {
		found, err = d.findLeftovers(now)
		return err
	})
	if err != nil {
		return err
	}
	var kept []Leftovers
	for _, l := range found {
		if l.Bytes > 0 && now.Before(l.Expires) {
			kept = append(kept, l)
		} else {
			err = cmp.Or(err, d.removeLeftovers(ctx, l))
		}
	}
	d.leftovers.Store(&kept)
	return err
}

// findLeftovers returns the other clusters' directories on the drive, and gives each an expiry time
// if it has none. It must run inside drive.call.
func (d *drive) findLeftovers(now time.Time) (found []Leftovers, _ error) {
	parent := d.fs.PathDir(d.dir)
	names, err := d.fs.List(parent)
	if err != nil {
		return nil, ignoreMissing(err)
	}
	slices.Sort(names)
	for _, name := range names {
		dir := d.fs.PathJoin(parent, name)
		if name == d.fs.PathBase(d.dir) {
			// This is the current cluster's directory. It has an expiry file if the node was in
			// another cluster for a while, and that file no longer applies.
			if err := ignoreMissing(d.fs.Remove(d.fs.PathJoin(dir, expiryFile))); err != nil {
				return nil, err
			}
			continue
		}
		files, err := List(d.fs, dir)
		// A directory without copies may not belong to kvd, so it is left alone.
		if err != nil || len(files) == 0 {
			continue
		}
		l := Leftovers{Dir: dir}
		for _, f := range files {
			l.Bytes += f.Size
		}
		if l.Expires, err = d.expiry(dir, now); err != nil {
			return nil, err
		}
		found = append(found, l)
	}
	return found, nil
}

// expiry returns when a directory of leftovers expires, and sets that time if it has none.
func (d *drive) expiry(dir string, now time.Time) (time.Time, error) {
	path := d.fs.PathJoin(dir, expiryFile)
	text, err := fsutil.ReadFile(d.fs, path)
	if ignoreMissing(err) != nil {
		return time.Time{}, err
	}
	if expires, err := time.Parse(time.RFC3339, string(text)); err == nil {
		return expires, nil
	}
	expires := now.Add(LeftoverLifetime).UTC().Truncate(time.Second)
	return expires, fsutil.WriteFile(d.fs, path, []byte(expires.Format(time.RFC3339)))
}

// removeLeftovers deletes another cluster's directory. It uses a separate drive.call for each file,
// because deleting all files could take longer than stallAfter.
func (d *drive) removeLeftovers(ctx context.Context, l Leftovers) error {
	var files []File
	err := d.call(ctx, func() (err error) {
		files, err = List(d.fs, l.Dir)
		return err
	})
	if err != nil {
		return err
	}
	var paths []string
	for _, f := range files {
		paths = append(paths, d.fs.PathJoin(l.Dir, f.Name()))
	}
	for _, path := range append(paths, d.fs.PathJoin(l.Dir, expiryFile), l.Dir) {
		if err := d.call(ctx, func() error { return d.fs.Remove(path) }); err != nil {
			return err
		}
	}
	d.log.Info("deleted the written data of another cluster", "path", l.Dir, "bytes", l.Bytes)
	return nil
}

func ignoreMissing(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}
