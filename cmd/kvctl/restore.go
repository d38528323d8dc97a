package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/backup"
	"github.com/kvd-io/kvd/internal/objecturl"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	restoreParallel = 8
	// restoreBatchSize is the maximum number of keys per import request.
	restoreBatchSize = 4096
	readSize         = 1 << 20
)

func newRestore(s *settings) *cobra.Command {
	var r restoreRun
	cmd := &cobra.Command{
		Use:   "restore FILE",
		Short: "Restore a backup into an empty cluster",
		Long: `Restore FILE, or standard input if FILE is -, into a cluster that has no keys and only the default
namespace. The shard and node counts may differ from the original. Requires an operator token.

A file is verified before anything is written. Standard input is verified as it is read, so
corruption can leave a partial restore. Keys get new versions, expired keys are skipped, and
restored tokens are valid immediately.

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
	importer *admin.Importer

	namespaces map[uint32]*kvdv1.NamespaceInfo // by their ID in the backup
	tokens     []*kvdv1.TokenRecord
	ids        map[string]uint32 // namespace IDs in the target cluster by name

	omitted []error // one for each value that the backup lacks

	mu      sync.Mutex
	sum     kvdv1.ImportResponse
	done    []*kvdv1.BackupShard
	current *kvdv1.BackupShard // the shard being read, if any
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
		if err := r.prepare(ctx, first, a); err != nil {
			return err
		}
		r.progress.finish()
		r.progress.title = "restore"
		return r.run(ctx)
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
	r.adviseRefresh(cmd.ErrOrStderr())
	return omittedError("restore: restored", r.omitted)
}

// adviseRefresh names the next step if the backup has a cache namespace.
func (r *restoreRun) adviseRefresh(out io.Writer) {
	for _, ns := range r.namespaces {
		if ns.GetOrigin() != "" {
			fmt.Fprintln(out, "note: the restored listings may lack checkpoints and other recent objects; "+
				"next, run kvctl refresh URL for each URL that jobs use")
			return
		}
	}
}

func (r *restoreRun) open(cmd *cobra.Command, name string) error {
	if name == "-" {
		r.read(cmd.Context(), cmd.InOrStdin())
		return nil
	}
	if name == "" {
		return usagef("the FILE argument is empty: specify a backup file, or - for standard input")
	}
	f, err := os.Open(name)
	if err != nil {
		return usageError{err}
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

// prepare checks that the cluster can accept the backup and, unless resuming, that it is empty.
func (r *restoreRun) prepare(ctx, first context.Context, a *admin.Client) (err error) {
	if r.importer, err = a.NewImporter(first); err != nil {
		return err
	}
	c := r.importer.Cluster()
	if r.summary != nil && r.summary.MaxValue > c.GetMaxInlineBytes() {
		return fmt.Errorf("%w: the backup contains an inline value of %d bytes, but the cluster's limit is %d; raise "+
			"--max-inline-size on every node; nothing was changed", client.ErrInvalid, r.summary.MaxValue, c.GetMaxInlineBytes())
	}
	if r.resume {
		return nil
	}
	const advice = "restore into a new cluster, or use --continue to resume a restore; nothing was changed"
	var others []string
	for _, ns := range c.GetNamespaces() {
		if ns.GetName() != "default" {
			others = append(others, ns.GetName())
		}
	}
	if len(others) > 0 {
		return fmt.Errorf("%w: cluster %s is not empty: it has %s besides default (%s); %s",
			client.ErrConflict, c.GetClusterId(), plural(len(others), "namespace"), shortList(others), advice)
	}
	keys, err := r.importer.Keys(ctx, false)
	if err == nil && keys > 0 {
		err = fmt.Errorf("%w: cluster %s is not empty: it has keys; %s", client.ErrConflict, c.GetClusterId(), advice)
	}
	return err
}

func shortList(names []string) string {
	if len(names) > 3 {
		return strings.Join(names[:3], ", ") + ", ..."
	}
	return strings.Join(names, ", ")
}

// run reads the backup's records sequentially and imports them concurrently.
func (r *restoreRun) run(ctx context.Context) error {
	x, err := backup.NewReader(r.in)
	if err != nil {
		return fmt.Errorf("%w; nothing was changed", err)
	}
	total := uint64(0)
	if r.summary != nil {
		total = r.summary.End.GetBytes()
	}
	r.progress.setTotal(total)
	puts, pctx := errgroup.WithContext(ctx)
	puts.SetLimit(r.parallel)
	r.source.ctx = pctx // stop waiting for input once an import fails
	readErr := func() error {
		for pctx.Err() == nil {
			rec, err := x.Next()
			if errors.Is(err, io.EOF) {
				return nil
			}
			if rec.Large != nil {
				err = r.putLarge(pctx, x, rec.Large)
			} else if err == nil {
				err = r.importRecord(ctx, pctx, puts, rec)
			}
			if err != nil {
				return err
			}
		}
		return nil
	}()
	err = puts.Wait()
	if err == nil || !errors.Is(readErr, context.Canceled) {
		err = errors.Join(err, readErr)
	}
	// Restore tokens last. Otherwise a resumed restore could recreate tokens that were revoked
	// after the first attempt.
	if err == nil && ctx.Err() == nil && len(r.tokens) > 0 {
		_, err = r.importer.Prepare(ctx, nil, r.tokens)
	}
	if ctx.Err() != nil {
		err = errInterrupted
	}
	if err != nil {
		return r.partialError(err)
	}
	return nil
}

func (r *restoreRun) importRecord(ctx, pctx context.Context, puts *errgroup.Group, rec backup.Record) error {
	switch {
	case rec.Cluster != nil:
		all := rec.Cluster.GetNamespaces()
		if r.summary != nil {
			all = r.summary.Namespaces
		}
		r.tokens = rec.Cluster.GetTokens()
		if err := r.checkTokens(); err != nil {
			return err
		}
		return r.createNamespaces(ctx, all)
	case rec.Namespaces != nil && r.summary == nil:
		return r.createNamespaces(ctx, rec.Namespaces)
	case rec.Begin != nil:
		r.current = rec.Begin
	case rec.End != nil:
		r.done = append(r.done, rec.End)
		r.current = nil
		r.progress.note("finished reading shard %d of the backup", rec.End.GetShard())
	case rec.Items != nil:
		for _, it := range rec.Items {
			r.renumber(it)
		}
		split := r.importer.Split(rec.Items)
		for _, shard := range slices.Sorted(maps.Keys(split)) {
			for batch := range slices.Chunk(split[shard], restoreBatchSize) {
				puts.Go(func() error { return r.put(pctx, shard, batch) })
			}
		}
	}
	return nil
}

// createNamespaces creates the backup's namespaces in ID order, so that the target cluster assigns
// them the same IDs that they have in the backup.
func (r *restoreRun) createNamespaces(ctx context.Context, namespaces []*kvdv1.NamespaceInfo) (err error) {
	namespaces = slices.Clone(namespaces)
	slices.SortFunc(namespaces, func(a, b *kvdv1.NamespaceInfo) int { return int(int64(a.GetId()) - int64(b.GetId())) })
	if r.ids, err = r.importer.Prepare(ctx, namespaces, nil); err != nil {
		return err
	}
	r.namespaces = map[uint32]*kvdv1.NamespaceInfo{}
	for _, ns := range namespaces {
		r.namespaces[ns.GetId()] = ns
		if r.ids[ns.GetName()] == 0 {
			return fmt.Errorf("the cluster did not create %s, which the backup contains", objecturl.Describe(ns.GetName()))
		}
	}
	return nil
}

// checkTokens fails if a token in the backup has the same ID or name as a different token in the
// cluster. It runs before any key is written.
func (r *restoreRun) checkTokens() error {
	for _, have := range r.importer.Cluster().GetTokens() {
		for _, t := range r.tokens {
			a, b := have.GetInfo(), t.GetInfo()
			if (a.GetId() == b.GetId() || a.GetName() == b.GetName()) && !proto.Equal(have, t) {
				return fmt.Errorf("%w: the cluster has a different token with name %s or ID %s; revoke it first",
					client.ErrAlreadyExists, b.GetName(), b.GetId())
			}
		}
	}
	return nil
}

func (r *restoreRun) put(ctx context.Context, shard uint32, items []*kvdv1.BackupItem) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	got, err := r.importer.Import(ctx, shard, items)
	if err != nil {
		return err
	}
	var bytes uint64
	for _, it := range items {
		bytes += backup.ItemBytes(it)
	}
	r.count(got, bytes)
	return nil
}

// renumber moves an item to the ID that its namespace has in the cluster.
func (r *restoreRun) renumber(it *kvdv1.BackupItem) {
	ns := r.namespaces[it.GetNamespaceId()]
	it.NamespaceId = r.ids[ns.GetName()]
	if ns.GetOrigin() != "" {
		it.Key = layout.RenumberKey(it.GetKey(), it.GetNamespaceId())
	}
}

// putLarge streams one large value from the backup into the cluster.
func (r *restoreRun) putLarge(ctx context.Context, x *backup.Reader, it *kvdv1.BackupItem) error {
	r.renumber(it)
	got, err := r.importer.ImportLarge(ctx, it, x.CopyContents)
	if errors.Is(err, backup.ErrOmitted) {
		r.omitted = append(r.omitted, err)
		return nil
	}
	if err != nil {
		return err
	}
	m, err := layout.DecodeManifest(it.GetValue())
	r.count(got, backup.ItemBytes(it)+uint64(m.Size))
	return err
}

func (r *restoreRun) count(got *kvdv1.ImportResponse, bytes uint64) {
	r.progress.add(bytes)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.sum.Applied += got.GetApplied()
	r.sum.Identical += got.GetIdentical()
	r.sum.Conflicting += got.GetConflicting()
	r.sum.Expired += got.GetExpired()
}

// partialError wraps err with a description of how far the restore got and how to proceed.
func (r *restoreRun) partialError(err error) error {
	if r.namespaces == nil {
		return fmt.Errorf("%w; nothing was restored", err)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	where := plural(len(r.done), "shard")
	if r.current != nil {
		where += fmt.Sprintf(" and part of shard %d", r.current.GetShard())
	}
	advice := "rerun with --continue to resume"
	if errors.Is(err, backup.ErrCorrupt) || errors.Is(err, backup.ErrTruncated) {
		advice = "discard the cluster, or rerun with --continue and an intact copy of the backup"
	}
	counts := plural(r.sum.GetApplied(), "key") + " written"
	if n := r.sum.GetIdentical() + r.sum.GetConflicting(); n > 0 {
		counts += fmt.Sprintf(" (%d already present)", n)
	}
	return fmt.Errorf("%w; the cluster is partially restored: %s read from the backup, %s; %s", err, where, counts, advice)
}

func (s *settings) printRestored(cmd *cobra.Command, r *restoreRun, elapsed time.Duration) error {
	var n = &r.sum
	if s.output == "json" {
		return printJSON(cmd.OutOrStdout(), struct {
			Cluster  string `json:"cluster_id"`
			Shards   int    `json:"backup_shards"`
			Restored uint64 `json:"restored"`
			Same     uint64 `json:"present_same"`
			Other    uint64 `json:"present_other"`
			Expired  uint64 `json:"expired"`
		}{r.importer.Cluster().GetClusterId(), len(
			r.done), n.GetApplied(), n.GetIdentical(), n.GetConflicting(), n.GetExpired()})
	}
	_, err := fmt.Fprintf(cmd.OutOrStdout(), "restored %s into cluster %s in %v\n",
		plural(n.GetApplied(), "key"), r.importer.Cluster().GetClusterId(), elapsed.Round(time.Millisecond))
	for _, more := range []struct {
		n       uint64
		outcome string
	}{
		{n.GetIdentical(), "already present"},
		{n.GetConflicting(), "already present with a different value or expiration (not overwritten)"},
		{n.GetExpired(), "expired (skipped)"},
	} {
		if more.n > 0 && err == nil {
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "%s %s\n", plural(more.n, "key"), more.outcome)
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
	out := cmd.OutOrStdout()
	fmt.Fprintf(out, "backup verified: cluster %s, taken %s by kvd %s, checksum %s\n",
		j.ClusterID, j.Taken, j.Version, j.Checksum)
	fmt.Fprintf(out, "%s, %s (file size %s); %s; namespaces %s\n", plural(j.Keys, "key"), humanize.IBytes(j.Bytes),
		humanize.IBytes(uint64(j.FileBytes)), plural(j.Tokens, "token"), strings.Join(j.Namespaces, " "))
	t := newTable(out, "shard", "index", "term", "keys", "inline bytes")
	for _, sh := range j.Shards {
		t.AppendRow([]any{sh.Shard, sh.Index, sh.Term, sh.Keys, sh.Bytes})
	}
	t.Render()
	return nil
}
