package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"
	"golang.org/x/time/rate"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/ops/backup"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// stepTimeout is the default time that a backup or restore may go without progress.
	stepTimeout = time.Minute
	// minReportedWait is how long a request must wait before kvctl prints a message about it, so
	// that a routine leader change prints nothing.
	minReportedWait = time.Second
	// maxExportAttempts limits the attempts to export one shard. An export starts over when the
	// node that serves it fails.
	maxExportAttempts = 5
)

func newBackup(s *settings) *cobra.Command {
	var overwrite bool
	cmd := &cobra.Command{
		Use:   "backup FILE",
		Short: "Back up the cluster to a file",
		Long: `Write a backup to FILE, or to standard output if FILE is -. Requires an operator
token.

Each shard is captured at one log index, and includes every write that was
acknowledged before the export of that shard began. Writes continue during the
backup, so different shards reflect different points in time. For example, if a
job writes key a and then key b during the backup, the backup may have b without
a.

The backup contains keys, values, expiration times, namespaces and token hashes.
It does not contain key versions, the root token or the nodes' configuration.
For a namespace that was created with --evict, the backup contains only the
settings.

The backup is compressed and checksummed, but not encrypted. It is written to
FILE.partial with mode 0600, and renamed to FILE when it is complete.

For this command, --timeout limits the time without progress and defaults to 1m.`,
		Example: `  kvctl backup /backups/kvd-$(date +%F).kvdbak
  kvctl backup - | ssh backups 'cat > kvd.kvdbak'`,
		Args: exactArgs("FILE"),
		RunE: func(cmd *cobra.Command, args []string) error {
			return s.backup(cmd, args[0], overwrite)
		},
	}
	cmd.Flags().BoolVar(&overwrite, "overwrite", false, "replace FILE if it exists")
	return cmd
}

// withSteps calls f with an admin client whose timeout applies to each request rather than to the
// whole command. f receives two contexts. It must send its first request with the one named
// "first", whose deadline includes the time spent connecting.
func (s *settings) withSteps(cmd *cobra.Command, f func(ctx, first context.Context, a *admin.Client) error) error {
	cfg := s.config()
	if !cmd.Flags().Changed("timeout") {
		cfg.CallTimeout = stepTimeout
	}
	a, err := admin.Dial(cfg.Config)
	if err != nil {
		return err
	}
	defer func() { _ = a.Close() }()
	a.OnWait(s.waits.report)
	// Fail immediately if no node is reachable, because the requests in f would keep retrying. This
	// check shares a timeout with the first request so that it does not extend the total wait.
	first, cancel := context.WithTimeout(cmd.Context(), cfg.CallTimeout)
	defer cancel()
	if _, err := a.Status(first); err != nil {
		return err
	}
	err = f(cmd.Context(), first, a)
	if errors.Is(err, kvd.ErrUnavailable) && !errors.Is(err, kvd.ErrReadOnly) &&
		!errors.Is(err, admin.ErrExportLost) && cmd.Context().Err() == nil {
		err = fmt.Errorf("%w; no progress for %v (--timeout); run kvctl cluster health for details", err, cfg.CallTimeout)
	}
	return err
}

// waitReporter periodically prints what a blocked request is waiting for.
type waitReporter struct {
	out      io.Writer
	command  string
	printing rate.Sometimes
}

func (t *waitReporter) report(w admin.WaitInfo) {
	if w.Elapsed >= minReportedWait {
		t.printing.Do(func() { t.print(w) })
	}
}

func (t *waitReporter) print(w admin.WaitInfo) {
	if w.Uploads {
		_, _ = terminal.Fprintf(t.out, "%s: waiting for uploads (%v elapsed): %v\n",
			t.command, w.Elapsed.Round(time.Second), w.Err)
		return
	}
	group := fmt.Sprintf("shard %d", w.Shard)
	if w.Shard == 0 {
		group = "the meta group"
	}
	awaited := "the leader of " + group
	if errors.Is(w.Err, kvd.ErrReadOnly) {
		awaited = "disk space on " + awaited
	}
	// The message below can be printed without synchronizing with the progress display, because
	// that display either prints whole lines or redraws itself.
	_, _ = terminal.Fprintf(t.out, "%s: waiting for %s (operation: %s; %v of the %v timeout elapsed): %v\n",
		t.command, awaited, w.Op, w.Elapsed.Round(time.Second), (w.Elapsed + w.Remaining).Round(time.Second), w.Err)
}

func (s *settings) backup(cmd *cobra.Command, file string, overwrite bool) error {
	start := time.Now()
	out, err := newBackupFile(cmd, file, overwrite)
	if err != nil {
		return err
	}
	var b *backupRun
	var backlogs map[string]kvd.Backlog
	err = s.withSteps(cmd, func(ctx, first context.Context, a *admin.Client) (err error) {
		b = &backupRun{admin: a, out: out, progress: newProgress(cmd.ErrOrStderr(), "backup")}
		defer b.progress.finish()
		if err := b.run(ctx, first); err != nil {
			return err
		}
		if slices.ContainsFunc(b.cluster.GetNamespaces(), (*kvdv1.NamespaceInfo).HasQueue) {
			backlogs, _ = a.Backlogs(ctx) // a missing warning must not cost the backup
		}
		return nil
	})
	if err != nil && cmd.Context().Err() != nil {
		err = fmt.Errorf("%w: the backup written to standard output is incomplete", errInterrupted)
		if out.f != nil {
			err = fmt.Errorf("%w: %s was not written; removed the partial file %s", errInterrupted, file, out.f.Name())
		}
	}
	if err = out.finish(err); err != nil {
		return fmt.Errorf("backup: %w", err)
	}
	if err := s.printBackup(cmd, file, b, time.Since(start)); err != nil {
		return err
	}
	for _, name := range slices.Sorted(maps.Keys(backlogs)) {
		if n := backlogs[name].Changes; n > 0 {
			terminal.Fprintf(cmd.ErrOrStderr(),
				"warning: neither the backup nor the origin has the last %s of %s; run kvctl -n %s flush\n",
				plural(uint64(n), "change"), objecturl.Describe(name), shellword.Quote(name))
		}
	}
	for _, ns := range b.cluster.GetNamespaces() {
		if ns.GetEvict() {
			terminal.Fprintf(cmd.ErrOrStderr(),
				"note: namespace %s evicts, so the backup has its settings but none of its values\n", ns.GetName())
		}
	}
	return omittedError("backup: saved", b.omitted)
}

// omittedError reports the damaged values that an otherwise complete backup or restore left out. It
// returns nil if there are none.
func omittedError(done string, omitted []error) error {
	if len(omitted) == 0 {
		return nil
	}
	return fmt.Errorf("%s everything but %s; write those keys again or delete them:\n%w",
		done, plural(uint64(len(omitted)), "damaged value"), errors.Join(omitted...))
}

func (s *settings) printBackup(cmd *cobra.Command, file string, b *backupRun, elapsed time.Duration) error {
	if s.output == "json" && file != "-" {
		return printJSON(cmd.OutOrStdout(), summaryJSON(&backup.Summary{
			Cluster:    b.cluster,
			Namespaces: b.cluster.GetNamespaces(),
			Shards:     b.shards,
			End:        b.end,
			FileBytes:  b.out.size,
		}))
	}
	_, err := terminal.Fprintf(cmd.ErrOrStderr(), "backed up cluster %s: %s, %s, %s (file size %s) in %v\n",
		b.cluster.GetClusterId(), plural(b.end.GetShards(), "shard"),
		plural(b.end.GetKeys(), "key"), humanize.IBytes(b.end.GetBytes()), humanize.IBytes(uint64(b.out.size)),
		elapsed.Round(time.Millisecond))
	return err
}

// backupFile is the destination of a backup: a file or standard output.
type backupFile struct {
	w     io.Writer
	size  int64 // bytes written
	f     *os.File
	final string // file name once the backup is complete; empty for standard output
	pipe  *bufio.Writer
}

func (o *backupFile) Write(b []byte) (int, error) {
	n, err := o.w.Write(b)
	o.size += int64(n)
	return n, err
}

func newBackupFile(cmd *cobra.Command, file string, overwrite bool) (*backupFile, error) {
	if file == "-" {
		if terminal.Is(cmd.OutOrStdout()) {
			return nil, usagef("refusing to write a backup to a terminal; specify a file or redirect standard output")
		}
		pipe := bufio.NewWriterSize(cmd.OutOrStdout(), 1<<16)
		return &backupFile{w: pipe, pipe: pipe}, nil
	}
	if file == "" {
		return nil, usagef("the FILE argument is empty: specify a file name, or - for standard output")
	}
	if meansURL(file) {
		return nil, usagef("backup writes a local file, and %s is a URL: name a local file, or - for standard output",
			withoutQuery(file))
	}
	if info, err := os.Stat(file); err == nil && !info.Mode().IsRegular() {
		return nil, usagef("%s is not a regular file: specify a file name, or - for standard output", file)
	}
	if _, err := os.Lstat(file); err == nil && !overwrite {
		return nil, usagef("%s already exists; use --overwrite to replace it", file)
	} else if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, usagef("%w", err)
	}
	partial := file + ".partial"
	f, err := os.OpenFile(partial, os.O_CREATE|os.O_WRONLY|unix.O_NOFOLLOW, 0o600)
	if err != nil {
		return nil, usagef("%w", err)
	}
	// The lock distinguishes a leftover partial file from one that is still being written.
	if err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		return nil, errors.Join(usagef("%s is being written by another kvctl", partial), f.Close())
	}
	// Another process may have completed and renamed the file before we acquired the lock.
	if !hasName(f, partial) {
		return nil, errors.Join(usagef("another kvctl just finished writing %s; check its backup before retrying", partial),
			f.Close())
	}
	if err := errors.Join(f.Chmod(0o600), f.Truncate(0)); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return &backupFile{w: f, f: f, final: file}, nil
}

// hasName reports whether name still refers to the open file f.
func hasName(f *os.File, name string) bool {
	opened, err := f.Stat()
	named, err2 := os.Lstat(name)
	return err == nil && err2 == nil && os.SameFile(opened, named)
}

// truncate discards everything after size bytes. It returns false if that data has already gone to
// standard output.
func (o *backupFile) truncate(size int64) (bool, error) {
	if o.f == nil {
		return o.size == size, nil
	}
	err := o.f.Truncate(size)
	if err == nil {
		_, err = o.f.Seek(size, io.SeekStart)
	}
	o.size = size
	return true, err
}

// finish syncs and renames the file if err is nil, and removes it otherwise.
func (o *backupFile) finish(err error) error {
	if o.f == nil {
		if err == nil {
			err = o.pipe.Flush()
		}
		return err
	}
	if err == nil {
		err = o.f.Sync()
	}
	if err == nil {
		err = os.Rename(o.f.Name(), o.final)
	}
	if err != nil {
		_ = os.Remove(o.f.Name())
		return errors.Join(err, o.f.Close())
	}
	err = syncDir(filepath.Dir(o.final))
	return errors.Join(err, o.f.Close())
}

// backupRun holds the state of a running backup.
type backupRun struct {
	admin    *admin.Client
	out      *backupFile
	w        *backup.Writer
	progress *progress

	cluster *kvdv1.BackupCluster
	known   map[uint32]bool // IDs of the namespaces written so far
	shards  []*kvdv1.BackupShard
	end     *kvdv1.BackupEnd
	omitted []error // one for each damaged value
}

func (b *backupRun) run(ctx, first context.Context) (err error) {
	if b.cluster, err = b.admin.BackupCluster(first); err != nil {
		return err
	}
	b.progress.setTotal(b.estimateBytes(ctx))
	if b.w, err = backup.NewWriter(b.out); err != nil {
		return err
	}
	if err := b.w.Cluster(b.cluster); err != nil {
		return err
	}
	b.setNamespaces(b.cluster)
	for shard := uint32(1); shard <= b.cluster.GetShards(); shard++ {
		if err := b.shard(ctx, shard); err != nil {
			return err
		}
	}
	b.end, err = b.w.Finish()
	return err
}

func (b *backupRun) setNamespaces(c *kvdv1.BackupCluster) {
	b.known = map[uint32]bool{}
	for _, ns := range c.GetNamespaces() {
		b.known[ns.GetId()] = true
	}
}

// estimateBytes returns the approximate data size for progress reporting, or 0 if unknown.
func (b *backupRun) estimateBytes(ctx context.Context) (total uint64) {
	nodes, err := b.admin.Shards(ctx)
	if err != nil {
		return 0
	}
	bytes := map[uint32]uint64{}
	for _, n := range nodes {
		for _, s := range n.Replicas {
			bytes[s.GetShard()] = max(bytes[s.GetShard()], s.GetBytes())
		}
	}
	for _, n := range bytes {
		total += n
	}
	return total
}

// shard exports one shard into the backup, starting over if the exporting node fails.
func (b *backupRun) shard(ctx context.Context, shard uint32) error {
	mark, known := b.w.Mark(), b.known // setNamespaces replaces the map, so no copy is needed
	omitted := len(b.omitted)
	for try := 1; ; try++ {
		err := b.tryShard(ctx, shard)
		if err == nil || !errors.Is(err, admin.ErrExportLost) || try == maxExportAttempts {
			return err
		}
		ok, truncateErr := b.out.truncate(mark.Offset)
		if truncateErr != nil {
			return truncateErr
		}
		if !ok {
			return fmt.Errorf(
				"cannot restart the export of shard %d when writing to standard output; retry or write to a file: %w", shard, err)
		}
		b.w.Rollback(mark)
		b.omitted = b.omitted[:omitted]
		b.known = known // forget the namespaces that were just truncated from the backup file
		b.progress.note("restarting export of shard %d: %v", shard, err)
	}
}

func (b *backupRun) tryShard(ctx context.Context, shard uint32) error {
	e, err := b.admin.OpenExport(ctx, shard)
	if err != nil {
		return err
	}
	defer e.Close(context.WithoutCancel(ctx))
	if err := b.w.BeginShard(e.Shard); err != nil {
		return err
	}
	// Fetch the next page while the previous one is compressed and written.
	pages := make(chan []*kvdv1.BackupItem, 1)
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		defer close(pages)
		for {
			page, err := e.Next(ctx)
			if err != nil || len(page) == 0 {
				return err
			}
			select {
			case pages <- page:
			case <-ctx.Done():
				return ctx.Err()
			}
		}
	})
	g.Go(func() error {
		for page := range pages {
			if err := b.page(ctx, e, page); err != nil {
				return err
			}
		}
		return nil
	})
	if err := g.Wait(); err != nil {
		return err
	}
	if err := b.w.EndShard(); err != nil {
		return err
	}
	b.shards = append(b.shards, e.Shard)
	b.progress.note("exported shard %d (%d of %d): %s at log index %d",
		shard, len(b.shards), b.cluster.GetShards(), plural(e.Shard.GetKeys(), "key"), e.Shard.GetIndex())
	return nil
}

func (b *backupRun) page(ctx context.Context, e *admin.Export, page []*kvdv1.BackupItem) error {
	var bytes uint64
	for _, it := range page {
		bytes += backup.ItemBytes(it)
		if b.known[it.GetNamespaceId()] {
			continue
		}
		// The namespace was created after the backup started.
		c, err := b.admin.BackupCluster(ctx)
		if err != nil {
			return err
		}
		b.setNamespaces(c)
		dropped := func(ns *kvdv1.NamespaceInfo) bool { return !b.known[ns.GetId()] }
		if !b.known[it.GetNamespaceId()] || slices.ContainsFunc(b.cluster.GetNamespaces(), dropped) {
			return errors.New("a namespace was dropped during the backup; run the backup again")
		}
		if err := b.w.Namespaces(c); err != nil {
			return err
		}
		b.cluster.Namespaces = c.GetNamespaces()
	}
	for len(page) > 0 {
		var err error
		n := slices.IndexFunc(page, (*kvdv1.BackupItem).GetManifest)
		switch n {
		case -1:
			n, err = len(page), b.w.Items(page)
		case 0:
			n = 1
			err = b.w.Large(page[0], func(s layout.Span) ([]byte, error) {
				span := admin.Span{ID: s.ID, Index: s.Index, ChunkLen: s.ChunkLen, Offset: s.Offset, Length: s.Length}
				data, err := e.Span(ctx, b.cluster, page[0], span)
				if errors.Is(err, kvd.ErrCorrupt) {
					return nil, fmt.Errorf("%w: %v", backup.ErrOmitted, err)
				}
				b.progress.add(uint64(len(data)))
				return data, err
			})
			if errors.Is(err, backup.ErrOmitted) {
				b.omitted = append(b.omitted, err)
				err = nil
			}
		default:
			err = b.w.Items(page[:n])
		}
		if err != nil {
			return err
		}
		page = page[n:]
	}
	b.progress.add(bytes)
	return nil
}
