package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

const transferHelp = `

A large value is not transferred, except between two URLs in a cluster, because
the URLs may belong to different jobs. Within one job, avoid the transfer by
naming the job's directory with -n, as in kvctl -n s3://bucket/runs cp 100 best.`

func newCp(s *settings) *cobra.Command {
	return newCopyCommand(s, false, &cobra.Command{
		Use:   "cp SOURCE DESTINATION",
		Short: "Copy a key or all keys with a prefix",
		Long: `Copy a value within a namespace, and print the version of the copy. The copy has
the source's content type, metadata and expiry time, unless flags replace them.
To change these attributes of a key, copy the key onto itself.

With --prefix, copy every key that starts with SOURCE, and replace that part of
the key with DESTINATION. For example, kvctl cp --prefix a/ b/ copies a/x to
b/x. Each key is copied atomically, but the set of keys is not. Keys that
already match are not written again, so a second run resumes the first. In a
bucket, such a key is written again if it is out of order, unless you pass
--if-absent.` +
			literalHelp + transferHelp + uploadHelp,
		Example: `  kvctl cp s3://bucket/runs/100 s3://bucket/runs/best
  kvctl cp ckpt/200 ckpt/best --if-version 41
  kvctl cp --prefix run-7/ run-8/ --if-absent`,
	})
}

func newMv(s *settings) *cobra.Command {
	return newCopyCommand(s, true, &cobra.Command{
		Use:   "mv SOURCE DESTINATION",
		Short: "Rename a key or all keys with a prefix",
		Long: `Rename a key, and print its new version. The value keeps its attributes,
including its modification and expiry times.

DESTINATION is written atomically. SOURCE is deleted afterwards, unless someone
has written to SOURCE in the meantime. If kvctl is interrupted, the value may be
under both keys, but it is never under neither.

With --prefix, rename every key that starts with SOURCE, and replace that part
of the key with DESTINATION. Readers can see some keys renamed and others not. A
second run resumes the first. In a bucket, the command stops with exit code 4 at
a source key that was rewritten in the meantime, and keeps the source keys that
were written before that key.` + literalHelp + transferHelp + uploadHelp,
		Example: `  kvctl mv ckpt/100.tmp ckpt/100 --if-absent
  kvctl mv --prefix s3://bucket/runs/staging s3://bucket/runs/final`,
	})
}

// newCopyCommand adds the flags and behavior that cp and mv share to cmd.
func newCopyCommand(s *settings, rename bool, cmd *cobra.Command) *cobra.Command {
	flags := cmd.Flags()
	prefix := flags.Bool("prefix", false, "treat SOURCE and DESTINATION as prefixes, or as the URLs of directories")
	var literal literalFlag
	literal.register(cmd)
	skipInvalid := new(bool)
	if !rename {
		flags.BoolVar(skipInvalid, "skip-invalid", false, "leave out the names that kvd cannot serve, instead of failing")
	}
	write := addWriteFlags(flags, "DESTINATION")
	sourceVersion := flags.Uint64("if-source-version", 0, "write only if SOURCE has this version")
	flags.Lookup("ttl").Usage = "time to live (default: until SOURCE expires)"
	cmd.Args = exactArgs("SOURCE", "DESTINATION")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		src, dst := args[0], args[1]
		if strings.HasPrefix(dst, "./") || strings.HasPrefix(dst, "../") {
			return usagef("%q looks like a file, but DESTINATION is a key; to write files, use kvctl get or dump", dst)
		}
		if err := literal.check(s); err != nil {
			return err
		}
		opts, err := write.options()
		if err != nil {
			return err
		}
		if flags.Changed("if-source-version") && *sourceVersion == 0 {
			return usagef("--if-source-version 0: version 0 means that the key is absent, so there is nothing to copy")
		}
		c := copier{
			rename:    rename,
			opts:      append(opts, core.IfSourceVersion(*sourceVersion)),
			modifies:  slices.ContainsFunc([]string{"ttl", "content-type", "metadata"}, flags.Changed),
			ifAbsent:  write.ifAbsent,
			unordered: len(s.targets) > 0 && !s.isLocal(),
			flush:     s.flushTargets,
		}
		if !rename && len(s.targets) > 0 {
			s.targets = []string{dst} // a copy does not change its source, and must not wait for its job
		}
		if !*prefix {
			return s.withStreamingClient(cmd.Context(), func(ctx context.Context, sdk *core.Client) error {
				info, err := c.copySingle(ctx, sdk, []byte(src), []byte(dst))
				if err == nil {
					err = s.awaitUploads(ctx, sdk)
				}
				if err != nil {
					return fmt.Errorf("%s %q %q: %w", cmd.Name(), src, dst, err)
				}
				return s.printVersion(cmd, dst, info.Version)
			})
		}
		if flags.Changed("if-version") || flags.Changed("if-source-version") {
			return usagef(
				"--prefix cannot be combined with --if-version or --if-source-version, because each key has its own version")
		}
		// Otherwise the command could overwrite keys that it has yet to copy, or copy its own output.
		if strings.HasPrefix(src, dst) || strings.HasPrefix(dst, src) {
			return usagef("prefixes %q and %q overlap; go through a third prefix that overlaps neither", src, dst)
		}
		verb := "copied"
		if rename {
			verb = "moved"
		}
		found := false
		err = s.runJob(cmd, verb, func(j *job) error {
			if j.client.WritesBack() {
				if err := c.checkBoundaries(j.client, src, dst); err != nil {
					return err
				}
				items, err := c.listSources(j, src, *skipInvalid)
				if err != nil {
					return err
				}
				if err := literal.mode().CheckCopy(items, []byte(src), []byte(dst)); err != nil {
					return withLiteralRemedy(err)
				}
				found = len(items) > 0
				return c.inOrder(j, items, src, dst)
			}
			return j.forEachKey(src, func(it kvd.Item) error {
				found = true
				target := append([]byte(dst), it.Key[len(src):]...)
				return j.start(string(it.Key), it.Size, func() error {
					defer j.progress.add(uint64(it.Size))
					return c.resume(j.ctx, j.client, it.Key, target)
				})
			})
		})
		if err == nil && !found {
			return fmt.Errorf("%s: %w: no key starts with %q", cmd.Name(), kvd.ErrNotFound, src)
		}
		return err
	}
	return cmd
}

// copier copies or renames keys.
type copier struct {
	rename   bool
	opts     []core.WriteOption
	modifies bool // opts give the destination other attributes than the source
	ifAbsent bool // opts forbid replacing the destination

	unordered bool                                      // the source and the destination are separate targets
	flush     func(context.Context, *core.Client) error // see flushTargets
}

func (c copier) copy(ctx context.Context, sdk *core.Client, src, dst []byte) (kvd.Info, error) {
	if c.rename {
		return sdk.Rename(ctx, src, dst, c.opts...)
	}
	return sdk.Copy(ctx, src, dst, c.opts...)
}

// copySingle copies or renames the only key of a command.
func (c copier) copySingle(ctx context.Context, sdk *core.Client, src, dst []byte) (kvd.Info, error) {
	if c.rename && c.unordered && !bytes.Equal(src, dst) { // Rename refuses equal keys
		return c.renameUnordered(ctx, sdk, src, dst)
	}
	return c.copy(ctx, sdk, src, dst)
}

// renameUnordered is like Client.Rename, but deletes the source only once the bucket has the destination.
func (c copier) renameUnordered(ctx context.Context, sdk *core.Client, src, dst []byte) (kvd.Info, error) {
	if err := sdk.CheckBoundary(src); err != nil {
		return kvd.Info{}, err
	}
	source, err := sdk.Stat(ctx, src, core.WithConsistency(kvd.Linearizable))
	if err != nil {
		return kvd.Info{}, err
	}
	defaults := []core.WriteOption{core.ModTime(source.ModTime), core.IfSourceVersion(source.Version)}
	info, err := sdk.Copy(ctx, src, dst, slices.Concat(defaults, c.opts)...)
	if err != nil {
		return kvd.Info{}, err
	}
	if err := c.flush(ctx, sdk); err != nil {
		return kvd.Info{}, fmt.Errorf("%w; the source was not deleted", err)
	}
	_, err = sdk.Delete(ctx, src, core.IfUnchanged(source.Version))
	if err != nil && !errors.Is(err, kvd.ErrConflict) {
		// Do not wrap the cause, which may claim that the command had no effect.
		return kvd.Info{}, fmt.Errorf("%w (%v); delete the source or rename it again", kvd.ErrSourceRemains, err)
	}
	return info, nil
}

// checkBoundaries fails if a boundary would stop the copy or rename of a prefix halfway.
func (c copier) checkBoundaries(sdk *core.Client, src, dst string) error {
	if err := sdk.CheckBoundaries([]byte(dst)); err != nil || !c.rename {
		return err
	}
	return sdk.CheckBoundaries([]byte(src))
}

// listSources lists the keys with a prefix in the order of their writes. A rename fails if that
// omits any names, because it would split the directory in two. So does a copy, unless skipInvalid is set.
func (c copier) listSources(j *job, prefix string, skipInvalid bool) ([]kvd.Item, error) {
	items, skipped, err := j.client.ListInWriteOrder(j.ctx, []byte(prefix), nil)
	if err == nil && c.rename && skipped.Count > 0 {
		return nil, fmt.Errorf("mv %q would leave behind %s that kvd cannot serve, such as %s; "+
			"fix that in the bucket, or rename the directory there",
			prefix, plural(uint64(skipped.Count), "name"), skipped.Example)
	}
	if err == nil && !skipInvalid && skipped.Count > 0 {
		return nil, fmt.Errorf("cp %q would omit %s that kvd cannot serve, such as %s; "+
			"fix that in the bucket, or pass --skip-invalid to do without them",
			prefix, plural(uint64(skipped.Count), "name"), skipped.Example)
	}
	j.warnSkipped(skipped)
	return items, err
}

// inOrder copies or renames the items of core.Client.ListInWriteOrder. It stops at the first error, because
// a later item may mark the earlier ones as complete.
func (c copier) inOrder(j *job, items []kvd.Item, src, dst string) error {
	order := newCopyOrder(j, dst)
	err := core.CopyOldestFirst(items, func(it *kvd.Item, inWave core.WriteOption) error {
		one := copier{opts: append(slices.Clip(c.opts), inWave), modifies: c.modifies, ifAbsent: c.ifAbsent}
		if c.rename {
			// Only the version that is copied may be deleted, and the listing can name another.
			source, err := j.client.Stat(j.ctx, it.Key)
			if err != nil {
				return fmt.Errorf("%q: %w", it.Key, err)
			}
			it.Version = source.Version
			one.opts = append(one.opts, core.ModTime(it.ModTime), core.IfSourceVersion(source.Version))
		}
		err := one.resumeInOrder(j, order, it, append([]byte(dst), it.Key[len(src):]...))
		if err != nil && !errors.Is(err, errUnchanged) {
			return fmt.Errorf("%q: %w", it.Key, err)
		}
		if !c.rename {
			j.record(string(it.Key), it.Size, err)
			j.progress.add(uint64(it.Size))
		}
		return nil
	})
	if err != nil || !c.rename {
		return err
	}
	if err := c.flush(j.ctx, j.client); err != nil {
		return err
	}
	return j.client.DeleteNewestFirst(j.ctx, items, func(it kvd.Item) { j.recordDeleted(1, it.Size) })
}

// resumeInOrder is like resume for a copy, but replaces an equal destination that is out of order.
func (c copier) resumeInOrder(j *job, order *copyOrder, source *kvd.Item, dst []byte) error {
	err := c.resume(j.ctx, j.client, source.Key, dst)
	if errors.Is(err, errUnchanged) {
		inOrder, err := order.addEqual(source, dst)
		if err != nil {
			return err
		}
		if inOrder || c.ifAbsent {
			return errUnchanged
		}
		order.add(source, justWritten)
		_, err = c.copy(j.ctx, j.client, source.Key, dst)
		return err
	}
	order.add(source, justWritten)
	return err
}

// resume is like copy, but recognizes a destination that an interrupted run has written. With
// --if-absent, that would otherwise be a conflict.
func (c copier) resume(ctx context.Context, sdk *core.Client, src, dst []byte) error {
	version, err := c.copiedVersion(ctx, sdk, src, dst)
	switch {
	case err != nil:
	case version == 0:
		_, err = c.copy(ctx, sdk, src, dst)
	case c.rename:
		_, err = sdk.Delete(ctx, src, core.IfUnchanged(version))
	default:
		err = errUnchanged
	}
	if errors.Is(err, kvd.ErrNotFound) {
		return skipError("deleted since it was listed")
	}
	return err
}

// copiedVersion returns the version of src if dst is already what copying it would produce, and 0
// otherwise.
func (c copier) copiedVersion(ctx context.Context, sdk *core.Client, src, dst []byte) (uint64, error) {
	if c.modifies {
		return 0, nil
	}
	to, err := sdk.Stat(ctx, dst, core.WithAttributes())
	if errors.Is(err, kvd.ErrNotFound) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	from, err := sdk.Stat(ctx, src, core.WithAttributes())
	if err != nil {
		return 0, err
	}
	same := to.ETag == from.ETag && to.ContentType == from.ContentType && maps.Equal(to.Metadata, from.Metadata) &&
		maps.Equal(to.Headers, from.Headers) && to.Expires.Equal(from.Expires)
	// A rename keeps the modification time, which tells its result from an equal value that somebody
	// else wrote.
	if !same || (c.rename && !to.ModTime.Equal(from.ModTime)) {
		return 0, nil
	}
	return from.Version, nil
}
