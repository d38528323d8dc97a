//go:build linux

package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"net/url"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/internal/frontend/mount"
	"github.com/kvd-io/kvd/internal/frontend/mount/filesystem"
	"github.com/kvd-io/kvd/internal/frontend/revisionfile"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin/cloud"
)

// mountSettings holds the settings of "kvd mount".
type mountSettings struct {
	fs           mount.Config
	revision     string
	snapshot     bool
	pinsHub      bool // no flag says whether the mount is live, so one of a Hub repository is a snapshot
	skipInvalid  bool
	writable     bool
	spoolBytes   uint64
	rewriteBytes uint64
	background   bool
	logFile      string
	stopTimeout  time.Duration
	ignoreTerm   ignoreSIGTERM

	cluster     core.Config
	credentials cliflags.Credentials
	local       bool // the source is a URL, and there is no cluster
}

func newMount() *cobra.Command {
	s := &mountSettings{}
	cmd := &cobra.Command{
		Use:   "mount SOURCE DIRECTORY",
		Short: "Mount a namespace or a bucket as a file system",
		Long: `Mount SOURCE on DIRECTORY, so that any program can use it. SOURCE is one of:

  URL                 a bucket, repository or directory; it starts with
                      ` + cloud.Schemes() + `
  NAMESPACE[/PREFIX]  a namespace of the cluster

The cluster is the one in --endpoints or KVD_ENDPOINTS. The cluster serves a URL
through the namespace that covers the URL, and creates that namespace if your
token allows it. If no cluster is configured, a URL uses the local cache; see
kvd status.

The mount shows what the bucket had when the mount started, and shows later
changes within --max-age. With --writable, opening a file always checks for a
newer version. A mount of hf:// stays at one commit, as with --snapshot, unless
you pass --max-age.

A written file becomes visible and durable when it is closed or synced. Without
a cluster, closing a file waits until the bucket has the file.

Calls wait through an outage. They also wait while kvd replaces the process that
serves the mount, which kvd does after a crash, or on SIGHUP for an upgrade.

On SIGTERM or SIGINT, kvd waits until programs have finished, and exits. All
calls in DIRECTORY then fail until you mount again or run kvd unmount, so that a
job cannot write to the local disk by mistake.`,
		Example: `  kvd mount s3://bucket/prefix /mnt/data
  kvd mount s3://bucket/runs /mnt/runs --writable
  kvd mount hf://org/model /mnt/model
  kvd mount imagenet /mnt/imagenet --revision run-42
  kvd mount checkpoints/run-42 /mnt/checkpoints --background`,
		Args: cliflags.ExactArgs("SOURCE", "DIRECTORY"),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := s.validate(cmd.Flags(), args[0]); err != nil {
				return err
			}
			s.ignoreTerm.apply()
			s.pinsHub = !slices.ContainsFunc([]string{"snapshot", "revision", "max-age", "writable"}, cmd.Flags().Changed)
			s.local = s.isLocal(cmd.Flags(), args[0])
			s.fs.SpoolDir = cmp.Or(s.fs.SpoolDir, localcache.DefaultSpoolDir())
			if mount.IsServing() {
				return s.serve(cmd.Context(), args[0], args[1])
			}
			parent := inheritedStarter()
			if s.background && parent == nil {
				err := startInBackground(cmd.Context(), s.logFile, args[1], cmd.ErrOrStderr())
				if err == nil && s.local {
					fmt.Fprintln(cmd.ErrOrStderr(), localcache.Notice)
				}
				return err
			}
			err := s.supervise(cmd.Context(), args[0], func() { parent.report(nil) })
			parent.report(err)
			return err
		},
	}
	s.define(cmd.Flags())
	cmd.Flags().SortFlags = false
	return cmd
}

func (s *mountSettings) define(fs *pflag.FlagSet) {
	cliflags.Group(fs, "File system", func() {
		fs.StringVar(&s.revision, "revision", "",
			"show this revision, by ID, tag, or path or URL of a file; the mount then never changes")
		fs.BoolVar(&s.snapshot, "snapshot", false,
			"like --revision, with a new listing of the bucket")
		fs.BoolVar(&s.skipInvalid, "skip-invalid", false,
			"mount a revision or snapshot even if it lacks names that kvd cannot serve, such as a//b")
		fs.BoolVar(&s.writable, "writable", false,
			"accept writes to a URL; without a cluster, closing a file waits until the bucket has it")
		fs.BoolVar(&s.fs.ReadOnly, "read-only", false, "reject writes")
		fs.BoolVar(&s.fs.LocalLocks, "local-locks", false,
			"make file locks exclude only the programs that use this mount; they then need no requests")
		fs.DurationVar(&s.fs.MaxAge, "max-age", 0,
			"how long programs may miss a change made elsewhere (default: 2s, or 1m for a read-only cache or URL)")
		fs.BoolVar(&s.fs.AllowOther, "allow-other", false,
			"let other users read the mount, and the user in --owner write to it")
		fs.Var(&ownerFlag{cfg: &s.fs}, "owner",
			`owner of all files, as UID:GID, or "any" to let every user write (default: the current user)`)
		s.fs.FileMode = 0o644
		fs.Var((*modeFlag)(&s.fs.FileMode), "file-mode",
			"permissions that all files show; directories get matching ones, and 0755 lets programs be run")
		fs.StringVar(&s.fs.SpoolDir, "spool-dir", "",
			"directory for writes that are not sequential or do not fit in memory, and for removed files that are "+
				"still open (default: $TMPDIR or /var/tmp)")
		fs.Var(newBytes(&s.spoolBytes, 16<<30), "spool-size", "maximum space for writes that are not sequential")
		fs.Var(newBytes(&s.rewriteBytes, 256<<20), "rewrite-size",
			"without a cluster, the largest write-only file in which programs can go back; it is copied to --spool-dir")
		fs.DurationVar(&s.fs.Timeout, "timeout", 0,
			"fail a call that has waited this long for the cluster or the bucket (default: wait indefinitely)")
	})
	cliflags.Group(fs, "Process", func() {
		fs.BoolVar(&s.background, "background", false, "return once the mount is ready, and serve it from a new process")
		fs.StringVar(&s.logFile, "log-file", "",
			"file to which --background appends the log (default: a file beside the local cache)")
		fs.DurationVar(&s.stopTimeout, "stop-timeout", 15*time.Second,
			"how long to wait for programs that use the mount when stopping")
		s.ignoreTerm.define(fs)
	})
	cliflags.Group(fs, "Cluster", func() {
		cliflags.EndpointsVar(fs, &s.cluster.Endpoints,
			"gRPC addresses of one or more nodes, as HOST:PORT,... (KVD_ENDPOINTS)")
		fs.StringVar(&s.cluster.ClusterID, "cluster-id", "", "fail unless the cluster has this ID")
		fs.StringVar(&s.cluster.Transport, "transport", kvd.TransportAuto, "read transport: auto, shm, verbs, tcp or grpc")
		fs.BoolVar(&s.cluster.RequireRDMA, "require-rdma", false, "fail unless every reachable node can be read over RDMA")
	})
	cliflags.Group(fs, "Security", func() { s.credentials.Define(fs) })
	cliflags.Hidden(fs, func() {
		fs.IntVar(&s.fs.MaxInodes, "max-inodes", 1_000_000, "number of files and directories to keep in memory")
	})
	s.fs.UID = uint32(os.Getuid())
	s.fs.GID = uint32(os.Getgid())
}

// modeFlag is a pflag.Value for permission bits.
type modeFlag uint32

func (m *modeFlag) String() string { return fmt.Sprintf("%04o", uint32(*m)) }
func (m *modeFlag) Type() string   { return "mode" }

func (m *modeFlag) Set(text string) error {
	mode, err := mount.ParseFileMode(text)
	*m = modeFlag(mode)
	return err
}

// ownerFlag is a pflag.Value that sets the owner in a mount's configuration.
type ownerFlag struct {
	cfg  *mount.Config
	text string
}

func (o *ownerFlag) String() string { return o.text }
func (o *ownerFlag) Type() string   { return "ids" }

func (o *ownerFlag) Set(text string) error {
	o.text = text
	o.cfg.AnyOwner = text == "any"
	if o.cfg.AnyOwner {
		return nil
	}
	if _, err := fmt.Sscanf(text+"\n", "%d:%d\n", &o.cfg.UID, &o.cfg.GID); err != nil {
		return errors.New("expected UID:GID, such as 1000:1000, or any")
	}
	return nil
}

func (s *mountSettings) validate(fs *pflag.FlagSet, source string) error {
	var problem string
	switch {
	case s.snapshot && s.revision != "":
		problem = "--snapshot and --revision are mutually exclusive"
	case fs.Changed("revision") && s.revision == "":
		problem = "--revision is empty; use --snapshot for a new listing of the bucket"
	case s.writable && (s.fs.ReadOnly || s.snapshot || s.revision != ""):
		problem = "--writable cannot be combined with --read-only, --snapshot or --revision"
	case s.fs.MaxAge < 0 || s.fs.Timeout < 0 || s.fs.MaxInodes < 0:
		problem = "--max-age, --timeout and --max-inodes must be positive"
	case s.logFile != "" && !s.background:
		problem = "--log-file requires --background"
	case source == "" || strings.HasPrefix(source, "/") || strings.HasPrefix(source, "."):
		problem = fmt.Sprintf("source %q must be NAMESPACE[/PREFIX] or a URL such as s3://bucket/prefix or file:///dir",
			source)
	case objecturl.CheckScheme(source) != nil:
		problem = objecturl.CheckScheme(source).Error()
	case !core.IsURL(source) && s.writable:
		problem = "--writable applies only if the source is a URL"
	default:
		return errors.Join(rejectZeros(fs), validateDurations(fs))
	}
	return cliflags.Usagef("%s", problem)
}

// isLocal reports whether the source is served without a cluster. Only the configuration decides that.
func (s *mountSettings) isLocal(fs *pflag.FlagSet, source string) bool {
	configured := cliflags.NamesCluster(fs, &s.credentials) || s.cluster.ClusterID != "" || s.cluster.RequireRDMA
	return core.IsURL(source) && !configured
}

// run connects to the source and serves it, until the mount ends or is left to another process.
func (s *mountSettings) run(ctx context.Context, p *servingProcess, source, dir string) error {
	point, err := p.session.Point(dir)
	if err != nil {
		return err
	}
	if origin, ok := strings.CutPrefix(source, "file://"); ok && (nested(origin, point.String()) || point.Covers(origin)) {
		return cliflags.Usagef(
			"a mount of %s on %s would read from itself; choose a mount point elsewhere", origin, point)
	}
	cfg := s.fs
	cfg.Logger = p.log
	cfg.SpoolBytes = int64(min(s.spoolBytes, math.MaxInt64))
	cfg.Source, _, _ = strings.Cut(source, "?")

	host, _ := os.Hostname() // the name is only a label
	cfg.Name = fmt.Sprintf("mount %s:%s", host, point)

	isNew := !p.started && !p.session.Resumed()
	var b backend
	if s.local {
		b, err = s.openLocal(ctx, source, point, &cfg, isNew)
	} else {
		b, err = s.openCluster(source, &cfg)
	}
	if err != nil {
		return err
	}
	defer b.close()
	dial := b.config
	dial.ClientName = cfg.Name
	dial.CallTimeout = cfg.Timeout
	maxAge := cmp.Or(cfg.MaxAge, filesystem.DefaultMaxAge(s.writable))
	dial.MaxAge = filesystem.SplitMaxAge(maxAge).Long
	if s.writable {
		dial.DialTimeout = time.Minute // the requests that write a test object may have to be repeated
	}
	dial.Logger = cfg.Logger
	dial.Timeline = p.session.Timeline()
	c, err := b.dial(ctx, dial)
	if cfg.Prefix != "" && (errors.Is(err, kvd.ErrUnavailable) || errors.Is(err, kvd.ErrUnknownNamespace)) {
		return fmt.Errorf("%w\nif %q is in a bucket, it lacks a scheme, as in s3://bucket/prefix", err, cfg.Source)
	}
	if err != nil {
		return explainSource(err, source, s.revision)
	}
	defer func() { _ = c.Close() }()
	if c.Evicts() {
		return cliflags.Usagef("mount %s: the namespace evicts, so files could vanish; "+
			"mount a URL or a namespace without --evict", source)
	}
	if cfg.AllowOther && c.Unconfined() {
		return cliflags.Usagef("--allow-other: the cluster follows symbolic links that leave %s, so other users "+
			"could read any file that its user can; start the cluster with --credentials, or stop it to use the local cache",
			cfg.Source)
	}
	// A mount that has begun live must stay so, because the kernel treats the files of a revision differently.
	isLive := p.session.Resumed() && p.session.Revision() == ""
	cfg.Snapshot = s.isSnapshot(c.Origin()) && !isLive
	files := revisionfile.Store{Config: dial, Local: s.local}
	if kept := p.keptRevision(point, cfg); kept != "" {
		cfg.Client, err = s.reopenRevision(ctx, files, p.withSavedSnapshot(ctx, c), kept, cfg.Prefix)
		err = p.reportKept(err, kept, point)
	} else {
		cfg.Client, err = s.view(ctx, files, c, cfg)
		err = explainSource(err, source, s.revision)
	}
	if err != nil {
		return err
	}
	if isNew {
		cfg.Client = p.saveSnapshot(ctx, cfg.Client, cfg.Prefix)
	}
	// A path without objects is probably misspelled, whereas a misspelled bucket cannot be opened. But a writable
	// one may start empty, and a mount that is in use must come back whatever has happened to its objects.
	cfg.RequireEntries = hasPath(source) && !c.Writable()
	if isNew && cfg.Client.Revision() != "" {
		if err := s.checkNames(ctx, cfg); err != nil {
			return err
		}
	}
	remedy := ""
	if core.IsURL(source) && !s.writable && cfg.Client.Revision() == "" {
		remedy = cliflags.OutageRemedy(source)
	}
	m, err := p.start(ctx, point, cfg, remedy)
	if errors.Is(err, mount.ErrEmpty) {
		return s.errEmpty(cfg.Source, c.EmptyRemedy(cfg.Prefix))
	}
	if err != nil {
		return err
	}
	return p.serve(m, point, cfg, b.failed)
}

// hasPath reports whether source is a URL that names a directory, and not a whole bucket.
func hasPath(source string) bool {
	url, err := objecturl.Parse(source)
	if err != nil {
		return false
	}
	_, name := url.Split()
	return name != ""
}

// errEmpty refuses a source that has no objects.
func (s *mountSettings) errEmpty(source, remedy string) error {
	if s.revision != "" {
		return fmt.Errorf("%s has no objects in revision %s; %s", source, s.revision, remedy)
	}
	return fmt.Errorf("%s has no objects; %s", source, remedy)
}

// explainSource adds a remedy to an error in opening source. An unknown --revision of a Hub repository has its
// own, because the Hub's libraries use that word for a branch, tag or commit.
func explainSource(err error, source, revision string) error {
	if !errors.Is(err, kvd.ErrUnknownRevision) || !strings.HasPrefix(source, "hf://") {
		namespace, _ := splitSource(source)
		return cliflags.WithRemedy(err, namespace)
	}
	return fmt.Errorf("%w %q: --revision takes one of kvd's own revisions; for a branch, tag or commit of the Hub, "+
		"put it after the repository's name, as in hf://ORG/MODEL@%s",
		kvd.ErrUnknownRevision, revision, url.PathEscape(revision))
}

// nested reports whether one of two absolute paths lies in the other.
func nested(a, b string) bool {
	a = strings.TrimRight(a, "/") + "/"
	b = strings.TrimRight(b, "/") + "/"
	return strings.HasPrefix(a, b) || strings.HasPrefix(b, a)
}

// splitSource splits NAMESPACE[/PREFIX]. The prefix that it returns is empty or ends in a slash.
// The cluster splits a URL.
func splitSource(source string) (namespace, prefix string) {
	if core.IsURL(source) {
		return source, ""
	}
	namespace, prefix, _ = strings.Cut(strings.TrimRight(source, "/")+"/", "/")
	return namespace, prefix
}

// view returns the client that the mount reads.
func (s *mountSettings) view(
	ctx context.Context, files revisionfile.Store, c *core.Client, cfg mount.Config,
) (*core.Client, error) {
	source, prefix := cfg.Source, cfg.Prefix
	switch {
	case !cfg.Snapshot && s.revision == "":
		return c, nil
	case c.Origin() == "":
		return nil, cliflags.Usagef(
			"--revision and --snapshot need a cache namespace; a replicated one has no revisions")
	case s.revision != "":
		return files.At(ctx, c, s.revision, core.ForPrefix([]byte(prefix)))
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
		return nil, fmt.Errorf("take a snapshot: %s has only names that kvd cannot serve, such as %s",
			source, skipped.Example)
	}
	if listing.Len() == 0 {
		return nil, fmt.Errorf("take a snapshot: %w", s.errEmpty(source, c.EmptyRemedy(prefix)))
	}
	return c.At(ctx, listing.Revision(), core.ForPrefix([]byte(prefix)))
}
