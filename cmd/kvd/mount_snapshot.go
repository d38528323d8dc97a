//go:build linux

package main

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"math"
	"os"
	"regexp"
	"strings"

	"github.com/dustin/go-humanize/english"

	"github.com/kvd-io/kvd/internal/frontend/mount"
	"github.com/kvd-io/kvd/internal/frontend/mount/filesystem"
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

// hubCommit matches the URL of a Hub repository at a full commit ID, whose files never change.
var hubCommit = regexp.MustCompile(`^hf://[^@]*@[0-9a-f]{40}(/|\?|$)`)

// isSnapshot reports whether a new mount of a URL is a snapshot. By default, one of a Hub repository is, because a
// model would otherwise load from two commits if someone pushed meanwhile.
func (s *mountSettings) isSnapshot(url string) bool {
	return s.snapshot || (s.pinsHub && strings.HasPrefix(url, "hf://") && !hubCommit.MatchString(url))
}

// checkNames refuses a revision that has names which the mount would hide, before a job can miss them. With
// --skip-invalid, it only warns.
func (s *mountSettings) checkNames(ctx context.Context, cfg mount.Config) error {
	hidden, err := filesystem.HiddenNames(ctx, cfg.Client, cfg.Prefix, cfg.Snapshot)
	switch {
	case err != nil:
		return fmt.Errorf("check the names in %s: %w", cfg.Source, err)
	case hidden.Count == 0:
	case s.skipInvalid:
		cfg.Logger.Warn("hiding names that the mount cannot serve", "count", hidden.Count, "example", hidden.Example)
	default:
		return fmt.Errorf("%s has %s that the mount cannot serve, such as %s; fix them in the bucket, or do without "+
			`them by passing --skip-invalid, or giving a Kubernetes volume skipInvalid: "true"`,
			cfg.Source, english.Plural(int(hidden.Count), "name", ""), hidden.Example)
	}
	return nil
}

// newSnapshotFile returns an empty file for the mount's revision, or nil.
func (s *mountSettings) newSnapshotFile(source string, log *slog.Logger) *os.File {
	if !s.isSnapshot(source) {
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
