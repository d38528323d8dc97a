//go:build linux

package main

import (
	"context"
	"io"
	"log/slog"
	"math"
	"os"

	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/storage/index"
)

// A snapshot's revision has no tag or file, so the cache forgets it together with its namespace. Once
// the bucket has changed, no new listing can reproduce it. The mount therefore saves the revision to
// an unlinked revision file, which the supervisor keeps open, and every serving process lists from
// that file. Saving takes less time than the listing of the bucket that precedes it.
//
// A mount that cannot use the file still works. It lists from the cache, and waits if the cache has
// lost the revision.

// newSnapshotFile returns an empty file for the mount's revision, or nil.
func (s *mountSettings) newSnapshotFile(log *slog.Logger) *os.File {
	if !s.snapshot {
		return nil
	}
	file, err := index.CreateScratch(s.fs.SpoolDir)
	if err != nil {
		warnOfUnsavedSnapshot(log, err)
		return nil
	}
	return file
}

func warnOfUnsavedSnapshot(log *slog.Logger, err error) {
	log.Warn("failed to keep the snapshot's listing on this host, so calls will wait if the cache loses it; "+
		"make room in --spool-dir and TMPDIR", "err", err)
}

// saveSnapshot saves the revision that view shows under prefix, and returns a view of the saved one. It
// returns view if the mount has no file for that, or cannot use it.
func (p *servingProcess) saveSnapshot(ctx context.Context, view *core.Client, prefix string) *core.Client {
	file := p.session.Snapshot()
	if file == nil {
		return view
	}
	listing, err := view.Listing(ctx, []byte(prefix))
	if err == nil {
		err = listing.Save(ctx, file)
	}
	if err != nil {
		warnOfUnsavedSnapshot(p.log, err)
		_ = file.Truncate(0) // an incomplete file would only be rejected
		return view
	}
	return p.withSavedSnapshot(ctx, view)
}

// withSavedSnapshot returns a view of the revision that saveSnapshot has saved, or else c.
func (p *servingProcess) withSavedSnapshot(ctx context.Context, c *core.Client) *core.Client {
	file := p.session.Snapshot()
	if file == nil {
		return c
	}
	if info, err := file.Stat(); err == nil && info.Size() == 0 {
		return c
	}
	view, err := c.AtFile(ctx, io.NewSectionReader(file, 0, math.MaxInt64))
	if err != nil {
		warnOfUnsavedSnapshot(p.log, err)
		return c
	}
	return view
}
