package main

import (
	"context"
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// onPrefix sets up cmd as a command that operates on a URL, or a PREFIX in a cache namespace. The
// run callback receives a client for that namespace and the prefix.
func (s *settings) onPrefix(
	cmd *cobra.Command, run func(context.Context, *cobra.Command, *core.Client, []byte) error,
) *cobra.Command {
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) > 1 {
			return usagef("unexpected argument %q", args[1])
		}
		prefix := optionalArg(args, 0)
		ctx, cancel := s.waitContext(cmd)
		defer cancel()
		return s.withStreamingClient(ctx, func(ctx context.Context, c *core.Client) error {
			if c.Origin() == "" {
				return usagef("%s: namespace %s has no origin; name a URL such as s3://bucket/prefix, "+
					"or select another with -n", cmd.Name(), s.namespace)
			}
			return run(ctx, cmd, c, []byte(prefix))
		})
	}
	return s.withURLs(s.datasetPrefix, cmd)
}

// optionalArg returns the argument at position i, or "" if there is none.
func optionalArg(args []string, i int) string {
	if i < len(args) {
		return args[i]
	}
	return ""
}

func sizeText(bytes int64) string { return humanize.IBytes(uint64(bytes)) }

// explainJob adds to the error of a command whose job is still running. In the local cache, a job ends
// soon after its command, whose credentials it uses.
func (s *settings) explainJob(j kvd.Job, err error) error {
	if err != nil && j.ID != "" && j.Finished.IsZero() && !s.isLocal() {
		return fmt.Errorf("%w; the job continues in the cluster: see %s jobs, or stop it with %[2]s jobs --cancel %s",
			err, cliflags.Kvctl(s.namespace), j.ID)
	}
	return err
}

// warnSkipped reports the names in an origin that a listing has omitted.
func warnSkipped(cmd *cobra.Command, skipped int64, example string) {
	if skipped > 0 {
		terminal.Fprintln(cmd.ErrOrStderr(), "warning:", skippedError(kvd.Skipped{Count: skipped, Example: example}))
	}
}

func skippedError(s kvd.Skipped) error {
	return fmt.Errorf("skipped %s that kvd cannot serve; for example: %s",
		plural(uint64(s.Count), "name"), s.Example)
}

func newWarm(s *settings) *cobra.Command {
	var rate uint64
	var revision string
	var opts kvd.WarmOptions
	cmd := s.onPrefix(&cobra.Command{
		Use:   "warm [URL | PREFIX]",
		Short: "Fetch objects into the cache",
		Long: `List the objects under URL, and make each node fetch its share of them. With
--revision, fetch the objects of that revision instead of listing the bucket.
Afterwards, the revision can be read without the bucket.

Objects that are already cached are skipped, and objects that cannot be read are
counted. In a cluster, the nodes continue to fetch if the command is
interrupted; see kvctl jobs.

The exit code is 8 if the objects do not all fit in the cache.`,
		Example: `  kvctl warm s3://bucket/imagenet
  kvctl warm s3://bucket/imagenet --rate 200MiB
  kvctl warm s3://bucket/imagenet --revision run-42
  kvctl -n imagenet warm train/ --status`,
	}, func(ctx context.Context, cmd *cobra.Command, c *core.Client, prefix []byte) error {
		opts.BytesPerSecond = int64(min(rate, math.MaxInt64))
		warm := func(ctx context.Context, c *core.Client) error { return s.warm(ctx, cmd, c, prefix, opts) }
		return s.atRevision(revision, string(prefix), kvd.DefaultConsistency, warm)(ctx, c)
	})
	addRevisionFlag(cmd, &revision)
	cmd.Flags().Var((*cliflags.Bytes)(&rate), "rate",
		"maximum bytes per second that the whole cluster reads from the bucket (default: unlimited)")
	cmd.Flags().BoolVar(&opts.MeasureOnly, "status", false, "fetch nothing, and only report how much is cached")
	return cmd
}

func (s *settings) warm(
	ctx context.Context, cmd *cobra.Command, c *core.Client, prefix []byte, opts kvd.WarmOptions,
) error {
	bar := newProgress(cmd.ErrOrStderr(), "warm")
	start := time.Now()
	var shown int64 // a job that changes nodes starts counting again
	sized := false
	opts.Progress = func(j kvd.Job) {
		if j.PendingUploads > 0 {
			bar.note("waiting for %s", plural(uint64(j.PendingUploads), "upload"))
			return
		}
		if j.TotalBytes == 0 || opts.MeasureOnly {
			bar.note("listed %s", plural(uint64(j.TotalObjects), "object"))
			return
		}
		if !sized {
			sized = true
			bar.setTotal(uint64(j.TotalBytes))
		}
		bar.add(uint64(max(j.Bytes-shown, 0)))
		shown = max(shown, j.Bytes)
	}
	j, err := c.Warm(ctx, prefix, opts)
	bar.finish()
	warnSkipped(cmd, j.Skipped, j.SkippedExample)
	switch {
	case err != nil && j.Failed > 0 && !j.Finished.IsZero():
		return fmt.Errorf("failed to fetch %d of %s, and warmed %s of %s; the first failure: %w",
			j.Failed, plural(uint64(j.TotalObjects), "object"), sizeText(j.Bytes), sizeText(j.TotalBytes), err)
	case err != nil:
		return s.explainJob(j, err)
	case j.TotalObjects == 0:
		return fmt.Errorf("warm: %w: %s has no objects with prefix %q",
			kvd.ErrNotFound, c.Origin(), c.Prefix()+string(prefix))
	case opts.MeasureOnly:
		return s.printResult(cmd, j, "%s of %s is cached (%s)",
			sizeText(j.CachedBytes), sizeText(j.TotalBytes), plural(uint64(j.TotalObjects), "object"))
	case j.CachedBytes < j.TotalBytes:
		return fmt.Errorf("warm: %w: %s of %s did not stay cached and will be read from the bucket; "+
			"if kvctl cluster health finds no failing node, raise --disk-cache or the storage quota", kvd.ErrExhausted,
			sizeText(j.TotalBytes-j.CachedBytes), sizeText(j.TotalBytes))
	}
	return s.printResult(cmd, j, "warmed %s (%s) in %v; fetched %s",
		plural(uint64(j.Objects), "object"), sizeText(j.Bytes), time.Since(start).Round(time.Millisecond),
		sizeText(j.FetchedBytes))
}

func newEvict(s *settings) *cobra.Command {
	var opts admin.EvictOptions
	cmd := &cobra.Command{
		Use:   "evict URL",
		Short: "Remove objects from the cache",
		Long: `Remove every version of the objects at or under URL from the memory and cache
drives of all nodes. The bucket is neither needed nor changed. Revisions, tags
and writes that await upload are kept. If a node may still have the objects, the
command fails and names that node.

Eviction empties the whole cache of each namespace that overlaps URL. For
example, if one namespace caches all of s3://bucket, evicting s3://bucket/a also
evicts s3://bucket/b, and so needs --force.

Requires write permission. Only an operator token can evict what is cached for
all grants.`,
		Example: `  kvctl evict s3://bucket/imagenet
  kvctl evict s3://bucket/imagenet/train/0001.jpg --force
  kvctl -n imagenet evict`,
		Args: exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error { return s.evict(cmd, opts) },
	}
	cmd.Flags().BoolVar(&opts.Force, "force", false, "also evict the objects outside URL that share its cache")
	return s.withDataset(cmd)
}

func (s *settings) evict(cmd *cobra.Command, opts admin.EvictOptions) error {
	ctx, cancel := s.waitContext(cmd)
	defer cancel()
	cfg, release, err := s.adminConfig(ctx)
	if err != nil {
		return err
	}
	defer release()
	a, err := admin.Dial(cfg.Config)
	if err != nil {
		return err
	}
	defer func() { _ = a.Close() }()
	evicted, err := a.Evict(ctx, cfg.Namespace, opts)
	if err != nil {
		return err
	}
	result := map[string][]string{"evicted": append([]string{}, evicted...)}
	if len(evicted) == 0 {
		return s.printResult(cmd, result, "nothing is cached under %s for these credentials", s.namespace)
	}
	return s.printResult(cmd, result, "evicted %s", strings.Join(evicted, ", "))
}
