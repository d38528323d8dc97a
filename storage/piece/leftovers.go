package piece

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/fsutil"
)

const (
	// LeftoverLifetime is how long a node keeps the copies that it had in another cluster. That gives an
	// operator time to recover them with that cluster's records.
	LeftoverLifetime = 24 * time.Hour

	// expiryFile has the time at which a directory of leftovers is deleted.
	expiryFile = "expires"
)

// Leftovers describes a directory with the copies of another cluster.
type Leftovers struct {
	Dir     string
	Bytes   int64 // in sealed copies
	Expires time.Time
}

// SweepLeftovers finds the directories of other clusters beside those of the Store, and deletes the ones
// that it first found LeftoverLifetime ago. Drives reports the rest. Calls must not overlap.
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

// findLeftovers must run within a call.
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
			// The node may have returned to this cluster.
			if err := ignoreMissing(d.fs.Remove(d.fs.PathJoin(dir, expiryFile))); err != nil {
				return nil, err
			}
			continue
		}
		files, err := List(d.fs, dir)
		if err != nil || len(files) == 0 { // whatever it is, it is not kvd's to delete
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

// removeLeftovers makes one call for each file, since all together could take longer than a call may.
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
