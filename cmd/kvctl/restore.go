package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/ops/backup"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

const (
	restoreParallel = 8
	readSize        = 1 << 20
)

func newRestore(s *settings) *cobra.Command {
	var r restoreRun
	cmd := &cobra.Command{
		Use:   "restore FILE",
		Short: "Restore a backup into an empty cluster",
		Long: `Restore FILE, or standard input if FILE is -, into a cluster that has no keys
and only the default namespace. The cluster may have other numbers of shards and
nodes than the original. Requires an operator token.

A file is verified before anything is written. Standard input is verified while
it is read, so corrupt input can leave a partial restore. Keys get new versions,
expired keys are skipped, and restored tokens are valid immediately.

For this command, --timeout limits the time without progress and defaults to 1m.`,
		Example: `  kvctl restore --dry-run kvd.kvdbak
  kvctl restore kvd.kvdbak
  ssh backups cat kvd.kvdbak | kvctl restore -`,
		Args: exactArgs("FILE"),
		RunE: func(cmd *cobra.Command, args []string) error {
			if r.parallel < 1 {
				return usagef("--parallel %d: must be positive", r.parallel)
			}
			return s.restore(cmd, args[0], &r)
		},
	}
	cmd.Flags().BoolVar(&r.resume, "continue", false, "resume an interrupted restore, keeping existing keys")
	cmd.Flags().BoolVar(&r.dryRun, "dry-run", false, "verify and summarize the backup without contacting a cluster")
	cmd.Flags().IntVar(&r.parallel, "parallel", restoreParallel, "number of concurrent import requests")
	return cmd
}

// restoreRun holds the state of a running restore.
type restoreRun struct {
	resume, dryRun bool
	parallel       int

	in       *bufio.Reader
	source   *contextReader  // the unbuffered reader behind the field "in"
	file     *os.File        // nil if the input is not seekable
	summary  *backup.Summary // nil until the input is verified
	progress *progress

	clusterID string
	result    backup.Restored
}

func (s *settings) restore(cmd *cobra.Command, name string, r *restoreRun) error {
	start := time.Now()
	if err := r.open(cmd, name); err != nil {
		return err
	}
	if r.file != nil {
		defer func() { _ = r.file.Close() }()
	}
	r.progress = newProgress(cmd.ErrOrStderr(), "verify")
	defer r.progress.finish()
	if r.file != nil || r.dryRun {
		if err := r.verify(); err != nil {
			if cmd.Context().Err() != nil {
				err = errInterrupted
			}
			return fmt.Errorf("restore: %s: %w; nothing was changed", name, err)
		}
	}
	if r.dryRun {
		return s.printSummary(cmd, r.summary)
	}
	if r.file == nil { // a stream cannot be verified in advance, so check only its preamble
		head, err := r.in.Peek(backup.PreambleLen)
		if err == nil || errors.Is(err, io.EOF) {
			err = backup.CheckPreamble(head)
		}
		switch {
		case cmd.Context().Err() != nil:
			return fmt.Errorf("restore: %w; nothing was changed", errInterrupted)
		case err != nil:
			return fmt.Errorf("restore: %s: %w; nothing was changed", name, err)
		}
	}
	err := s.withSteps(cmd, func(ctx, first context.Context, a *admin.Client) error {
		return r.run(ctx, first, a)
	})
	if err != nil {
		if cmd.Context().Err() != nil && !errors.Is(err, errInterrupted) {
			err = fmt.Errorf("%w; nothing was changed", errInterrupted)
		}
		return fmt.Errorf("restore: %w", err)
	}
	r.progress.finish()
	if err := s.printRestored(cmd, r, time.Since(start)); err != nil {
		return err
	}
	return omittedError("restore: restored", r.result.Omitted)
}

func (r *restoreRun) open(cmd *cobra.Command, name string) error {
	if name == "-" {
		r.read(cmd.Context(), cmd.InOrStdin())
		return nil
	}
	if name == "" {
		return usagef("the FILE argument is empty: specify a backup file, or - for standard input")
	}
	if meansURL(name) {
		return usagef("restore reads a local file, and %s is a URL: name a local file, or - for standard input",
			withoutQuery(name))
	}
	f, err := os.Open(name)
	if err != nil {
		return usagef("%w", err)
	}
	info, err := f.Stat()
	switch {
	case err != nil:
		return errors.Join(err, f.Close())
	case info.IsDir():
		return errors.Join(usagef("%s is a directory, not a backup file", name), f.Close())
	}
	r.read(cmd.Context(), f)
	if info.Mode().IsRegular() {
		r.file = f
	}
	return nil
}

func (r *restoreRun) read(ctx context.Context, from io.Reader) {
	r.source = &contextReader{ctx: ctx, r: from}
	r.in = bufio.NewReaderSize(r.source, readSize)
}

// verify checks the entire input and rewinds it if it is a file.
func (r *restoreRun) verify() (err error) {
	var size uint64
	if r.file != nil {
		if info, err := r.file.Stat(); err == nil {
			size = uint64(info.Size())
		}
	}
	r.progress.setTotal(size)
	var before int64
	r.summary, err = backup.Verify(r.in, func(n int64) {
		r.progress.add(uint64(n - before))
		before = n
	})
	if err != nil || r.file == nil {
		return err
	}
	if _, err := r.file.Seek(0, io.SeekStart); err != nil {
		return err
	}
	r.read(r.source.ctx, r.file)
	return nil
}

// run checks the cluster, and restores the input into it.
func (r *restoreRun) run(ctx, first context.Context, a *admin.Client) error {
	importer, err := a.NewImporter(first)
	if err != nil {
		return err
	}
	r.clusterID = importer.Cluster().GetClusterId()
	r.progress.finish()
	r.progress.title = "restore"
	total := uint64(0)
	if r.summary != nil {
		total = r.summary.End.GetBytes()
	}
	r.progress.setTotal(total)

	input := func(ctx context.Context) io.Reader {
		r.source.ctx = ctx
		return r.in
	}
	r.result, err = backup.Restore(ctx, importer, input, backup.RestoreOptions{
		Summary:  r.summary,
		Resume:   r.resume,
		Parallel: r.parallel,
		OnBytes:  r.progress.add,
		OnShard:  func(shard uint32) { r.progress.note("finished reading shard %d of the backup", shard) },
	})
	switch {
	case err == nil:
		return nil
	case ctx.Err() != nil:
		err = errInterrupted
	case errors.Is(err, backup.ErrNotEmpty):
		err = fmt.Errorf("%w; restore into a new cluster, or use --continue to resume a restore", err)
	}
	return partialError(err, r.result)
}

// partialError wraps err with a description of how far the restore got and how to proceed.
func partialError(err error, result backup.Restored) error {
	if !result.Started {
		return fmt.Errorf("%w; nothing was changed", err)
	}
	if result.Namespaces == nil {
		return fmt.Errorf("%w; no key was restored", err)
	}
	where := plural(result.Shards, "shard")
	if result.PartialShard != 0 {
		where += fmt.Sprintf(" and part of shard %d", result.PartialShard)
	}
	advice := "rerun with --continue to resume"
	if errors.Is(err, backup.ErrCorrupt) || errors.Is(err, backup.ErrTruncated) {
		advice = "discard the cluster, or rerun with --continue and an intact copy of the backup"
	}
	counts := plural(result.Applied, "key") + " written"
	if n := result.Identical + result.Conflicting; n > 0 {
		counts += fmt.Sprintf(" (%d already present)", n)
	}
	return fmt.Errorf("%w; the cluster is partially restored: %s read from the backup, %s; %s", err, where, counts, advice)
}

func (s *settings) printRestored(cmd *cobra.Command, r *restoreRun, elapsed time.Duration) error {
	n := r.result
	if s.output == "json" {
		return printJSON(cmd.OutOrStdout(), struct {
			Cluster  string `json:"cluster_id"`
			Shards   int    `json:"backup_shards"`
			Restored uint64 `json:"restored"`
			Same     uint64 `json:"present_same"`
			Other    uint64 `json:"present_other"`
			Expired  uint64 `json:"expired"`
		}{r.clusterID, n.Shards, n.Applied, n.Identical, n.Conflicting, n.Expired})
	}
	_, err := terminal.Fprintf(terminal.NewWriter(cmd.OutOrStdout()), "restored %s into cluster %s in %v\n",
		plural(n.Applied, "key"), r.clusterID, elapsed.Round(time.Millisecond))
	for _, more := range []struct {
		n       uint64
		outcome string
	}{
		{n.Identical, "already present"},
		{n.Conflicting, "already present with a different value or expiration (not overwritten)"},
		{n.Expired, "expired (skipped)"},
	} {
		if more.n > 0 && err == nil {
			_, err = terminal.Fprintf(terminal.NewWriter(cmd.OutOrStdout()), "%s %s\n", plural(more.n, "key"), more.outcome)
		}
	}
	return err
}

type backupShardJSON struct {
	Shard uint32 `json:"shard"`
	Index uint64 `json:"index"`
	Term  uint64 `json:"term"`
	Keys  uint64 `json:"keys"`
	Bytes uint64 `json:"bytes"`
}

type backupJSON struct {
	ClusterID  string            `json:"cluster_id"`
	Taken      string            `json:"taken"`
	Version    string            `json:"version"`
	Keys       uint64            `json:"keys"`
	Bytes      uint64            `json:"bytes"`
	FileBytes  int64             `json:"file_bytes"`
	Checksum   string            `json:"checksum"`
	Namespaces []string          `json:"namespaces"`
	Tokens     int               `json:"tokens"`
	Shards     []backupShardJSON `json:"shards"`
}

func summaryJSON(b *backup.Summary) backupJSON {
	j := backupJSON{
		ClusterID: b.Cluster.GetClusterId(),
		Taken:     time.UnixMilli(b.Cluster.GetTakenUnixMs()).Format(time.RFC3339),
		Version:   b.Cluster.GetVersion(),
		Keys:      b.End.GetKeys(),
		Bytes:     b.End.GetBytes(),
		FileBytes: b.FileBytes,
		Checksum:  fmt.Sprintf("%016x", b.End.GetChecksum()),
		Tokens:    len(b.Cluster.GetTokens()),
		Shards:    []backupShardJSON{},
	}
	for _, ns := range b.Namespaces {
		j.Namespaces = append(j.Namespaces, ns.GetName())
	}
	for _, sh := range b.Shards {
		j.Shards = append(j.Shards, backupShardJSON{sh.GetShard(), sh.GetIndex(), sh.GetTerm(), sh.GetKeys(), sh.GetBytes()})
	}
	return j
}

func (s *settings) printSummary(cmd *cobra.Command, b *backup.Summary) error {
	j := summaryJSON(b)
	if s.output == "json" {
		return printJSON(cmd.OutOrStdout(), j)
	}
	out := s.textOut(cmd)
	terminal.Fprintf(out, "backup verified: cluster %s, taken %s by kvd %s, checksum %s\n",
		j.ClusterID, j.Taken, j.Version, j.Checksum)
	terminal.Fprintf(out, "%s, %s (file size %s); %s; namespaces %s\n", plural(j.Keys, "key"), humanize.IBytes(j.Bytes),
		humanize.IBytes(uint64(j.FileBytes)), plural(j.Tokens, "token"), strings.Join(j.Namespaces, " "))
	t := out.Table(terminal.Number("SHARD"), terminal.Number("INDEX"), terminal.Number("TERM"), terminal.Number("KEYS"),
		terminal.Number("INLINE BYTES"))
	for _, sh := range j.Shards {
		t.Append(sh.Shard, sh.Index, sh.Term, sh.Keys, sh.Bytes)
	}
	return t.Flush()
}
