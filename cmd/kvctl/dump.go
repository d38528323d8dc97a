package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"strings"

	"github.com/spf13/cobra"
	"github.com/zeebo/xxh3"
	"golang.org/x/sync/semaphore"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/fileperm"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// A dump of a cache namespace may have to wait for the origin, so it gets at least minWindowBytes for each
// node, up to maxDumpWindows times.
const maxDumpWindows = 8

func newDump(s *settings) *cobra.Command {
	var revision string
	var skipInvalid bool
	cmd := &cobra.Command{
		Use:   "dump (URL | PREFIX) DIR",
		Short: "Write the values under a prefix to files",
		Long: `Write each value to a file in DIR, in parallel. The file name is the key,
without the part of PREFIX up to its last slash. For example, with the prefix
train/ca, the key train/cats/1.jpg becomes DIR/cats/1.jpg.

A file is replaced atomically once its digest has been verified, and keeps its
permissions. Files that already match are kept, so a second run resumes the
first. An object that kvd has read from a bucket has no digest, so each run
downloads it again. The command ends by syncing the file system that contains
DIR, so that the files survive a power failure.

Under a URL that no client writes to, all values come from one revision, even if
the bucket changes during the dump.

Nothing is written outside DIR. A key that is not a plain relative path, such as
../a, is reported as failed. If the bucket has a name under the URL that kvd
cannot serve, such as a//b, the command fails before it writes any file.`,
		Example: `  kvctl dump s3://bucket/imagenet/train ./train
  kvctl -n checkpoints dump "" ./checkpoints`,
		Args: exactArgs("PREFIX", "DIR"),
		RunE: func(cmd *cobra.Command, args []string) error {
			prefix, dir := args[0], args[1]
			if core.IsURL(dir) {
				return usagef("dump writes to a local directory, and %s is a URL. To write to a bucket, "+
					"run kvctl load DIR --prefix URL with the dumped files",
					withoutQuery(dir))
			}
			if err := os.MkdirAll(dir, 0o777); err != nil {
				return usagef("%w", err)
			}
			root, err := os.OpenRoot(dir)
			if err != nil {
				return usagef("%w", err)
			}
			defer func() { _ = root.Close() }()
			// A sync reports only the write errors that have occurred since its descriptor was opened.
			top, err := root.Open(".")
			if err != nil {
				return usagef("%w", err)
			}
			defer func() { _ = top.Close() }()
			return s.runJob(cmd, "dumped", func(j *job) error {
				view, err := s.dumpSource(j.ctx, j.client, revision, prefix)
				if err != nil {
					return err
				}
				if !skipInvalid {
					if err := checkNames(j.ctx, view, prefix); err != nil {
						return err
					}
				}
				j.client = view
				if view.Origin() != "" {
					nodes := int64(min(len(view.Stats().Peers), maxDumpWindows))
					j.window = semaphore.NewWeighted(max(windowBytes(), nodes*minWindowBytes))
				}
				d := &dumper{job: j, root: root}
				found := false
				err = j.forEachKey(prefix, func(it kvd.Item) error {
					found = true
					name := string(it.Key[strings.LastIndex(prefix, "/")+1:])
					if isDirectoryMarker(it) {
						return j.start(string(it.Key), 0, func() error { return d.makeDir(name) })
					}
					return j.start(string(it.Key), it.Size, func() error { return d.dump(it.Key, name) })
				})
				if err != nil {
					return err
				}
				if !found {
					return errNoKeys(view, prefix)
				}
				// For small files, one sync at the end is several times faster than one for each file.
				j.tasks.Wait()
				return syncFileSystem(top)
			})
		},
	}
	addRevisionFlag(cmd, &revision)
	cmd.Flags().BoolVar(&skipInvalid, "skip-invalid", false,
		"leave out the names that kvd cannot serve, instead of failing")
	return cmd
}

func isDirectoryMarker(it kvd.Item) bool {
	return it.Size == 0 && strings.HasSuffix(string(it.Key), "/")
}

// dumpSource returns the client from which to dump a prefix. That is a view of a revision that lists the
// whole prefix, unless clients write there: a dump must be able to rescue files that cannot be uploaded.
func (s *settings) dumpSource(ctx context.Context, c *core.Client, revision, prefix string) (*core.Client, error) {
	if revision != "" {
		view, err := s.revisionFiles().At(ctx, c, revision, core.ForPrefix([]byte(prefix)))
		if err != nil {
			return nil, err
		}
		c = view
	}
	if written, err := c.CheckWritten(ctx, prefix); err != nil || written || c.Writable() {
		return c, err
	}
	listing, err := c.Listing(ctx, []byte(prefix))
	if err != nil {
		return nil, err
	}
	skipped, err := listing.Skipped(ctx)
	if err != nil {
		return nil, err
	}
	if listing.Len() == 0 && skipped.Count > 0 {
		return nil, skippedError(skipped)
	}
	if listing.Len() == 0 {
		return nil, errNoKeys(c, prefix)
	}
	return c.At(ctx, listing.Revision(), core.ForPrefix([]byte(prefix)))
}

// checkNames returns an error if c's listing of a prefix omits names that the origin has.
func checkNames(ctx context.Context, c *core.Client, prefix string) error {
	if c.Origin() == "" {
		return nil
	}
	var skipped kvd.Skipped
	for _, err := range c.List(ctx, []byte(prefix), core.KeysOnly(), core.CountSkipped(&skipped)) {
		if err != nil {
			return err
		}
	}
	if skipped.Count == 0 {
		return nil
	}
	return fmt.Errorf("the bucket has %s that kvd cannot serve, such as %s; fix them in the bucket, "+
		"or pass --skip-invalid to do without them", plural(uint64(skipped.Count), "name"), skipped.Example)
}

// dumper writes values to files. It opens them through an os.Root, so that symbolic links cannot
// lead out of the destination directory.
type dumper struct {
	*job
	root *os.Root
}

// makeDir creates the directory that a marker stands for. The name is empty for the prefix's own marker.
func (d *dumper) makeDir(name string) error {
	if name != "" && !isSafePath(name) {
		return errUnsafePath
	}
	return d.root.MkdirAll(path.Clean(name), 0o777)
}

func (d *dumper) dump(key []byte, name string) error {
	if !isSafePath(name) {
		return errUnsafePath
	}
	if clean := path.Clean(name); clean != name {
		return fmt.Errorf("the key is not a canonical path, so its file could collide with %q", clean)
	}
	r, err := d.client.Open(d.ctx, key)
	if errors.Is(err, kvd.ErrNotFound) {
		return skipError("deleted during the dump")
	}
	if err != nil {
		return err
	}
	defer func() { _ = r.Close() }()
	if d.matches(name, r.Info()) {
		d.progress.add(uint64(r.Size()))
		return errUnchanged
	}
	if err := d.root.MkdirAll(path.Dir(name), 0o777); err != nil {
		return err
	}
	perm, err := permissionsOf(name, d.root.Lstat, d.root.Open)
	if err != nil {
		return err
	}
	// The partial file's name includes the value's digest, so an interrupted download is resumed
	// only if the value is unchanged.
	partial := path.Join(path.Dir(name), fmt.Sprintf(".kvctl-%016x-%x.partial", xxh3.HashString(name), r.Info().Digest))
	if err = d.download(partial, perm, r, 0); errors.Is(err, errDigest) {
		err = d.download(partial, perm, r, os.O_TRUNC) // start over: a crash may have damaged the partial file
	}
	if err == nil {
		err = d.root.Rename(partial, name)
	}
	if resumable := d.ctx.Err() != nil || core.Retryable(err); err != nil && !resumable {
		_ = d.root.Remove(partial)
	}
	return err
}

// matches reports whether name is a regular file with the given size and digest.
func (d *dumper) matches(name string, want kvd.Info) bool {
	if info, err := d.root.Lstat(name); err != nil || !info.Mode().IsRegular() || info.Size() != want.Size {
		return false
	}
	f, err := d.root.Open(name)
	if err != nil {
		return false
	}
	defer func() { _ = f.Close() }()
	hash := xxh3.New()
	_, err = io.Copy(hash, f)
	return err == nil && hash.Sum128().Bytes() == want.Digest
}

// download copies the value from r to the named file, resuming after any bytes already in the file.
// It verifies the digest of the complete file. If the file is to replace another, perm has the
// permissions that download gives it. Otherwise perm is nil.
func (d *dumper) download(name string, perm *fileperm.Permissions, r *core.Reader, flag int) (err error) {
	if !hasDigest(r.Info()) {
		flag = os.O_TRUNC // start over: the partial file could hold another version of the value
	}
	f, err := d.root.OpenFile(name, os.O_RDWR|os.O_CREATE|flag, creationMode(perm))
	if err != nil {
		return err
	}
	defer func() { err = cmp.Or(err, f.Close()) }()
	hash := xxh3.New()
	have, err := io.Copy(io.MultiWriter(hash, d.progress), f)
	if err != nil {
		return err
	}
	if _, err := r.Seek(have, io.SeekStart); err != nil {
		return err
	}
	if err := copyVerified(io.MultiWriter(f, d.progress), r, hash); err != nil || perm == nil {
		return err
	}
	if err := perm.Apply(f); err != nil {
		return err
	}
	// If the sync were left to the end of the dump, a power failure could destroy both versions.
	return f.Sync()
}
