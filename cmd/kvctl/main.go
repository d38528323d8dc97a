// Command kvctl reads, writes and inspects a kvd cluster.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/buildinfo"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Exit codes. Keep them in sync with the root command's help.
const (
	exitFailed      = 1
	exitUsage       = 2
	exitNotFound    = 3
	exitConflict    = 4
	exitUnavailable = 5
	exitDenied      = 6
	exitUnknown     = 7
	exitExhausted   = 8
	exitProblems    = 9
	exitDegraded    = 10
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // a second signal kills the process
	err := runArgs(ctx, os.Args[1:])
	if ctx.Err() != nil && errors.Is(err, context.Canceled) {
		err = fmt.Errorf("%w: %w", errInterrupted, err)
	}
	stop()
	if err != nil {
		terminal.Fprintln(terminal.NewWriter(os.Stderr), "kvctl:", err)
		os.Exit(exitCode(err))
	}
}

// runArgs runs the command that args name.
func runArgs(ctx context.Context, args []string) error {
	root := newRoot()
	if err := cliflags.CheckProgram(root, cliflags.KvdProgram, args); err != nil {
		return usagef("%w", err)
	}
	root.SetArgs(args)
	return execute(ctx, root)
}

// execute runs the root command. It also fails if output could not be written, so that scripts do
// not mistake truncated output for success.
func execute(ctx context.Context, root *cobra.Command) error {
	out := &errWriter{Writer: root.OutOrStdout()}
	root.SetOut(out)
	root.SetErr(terminal.NewWriter(root.ErrOrStderr()))
	if err := root.ExecuteContext(ctx); err != nil {
		return err
	}
	return out.err
}

// errInterrupted indicates that a signal canceled the command.
var errInterrupted = errors.New("interrupted")

func usagef(format string, args ...any) error { return cliflags.Usagef(format, args...) }

func exitCode(err error) int {
	var usage cliflags.UsageError
	var command commandError
	switch {
	case errors.As(err, &command):
		return command.code
	case errors.Is(err, errInterrupted):
		return exitFailed
	case errors.Is(err, errProblems):
		return exitProblems
	case errors.Is(err, errDegraded):
		return exitDegraded
	case errors.As(err, &usage), errors.Is(err, kvd.ErrInvalid), errors.Is(err, cliflags.ErrTLSRequired):
		return exitUsage
	case errors.Is(err, kvd.ErrNotFound), errors.Is(err, kvd.ErrNotListed),
		errors.Is(err, kvd.ErrUnknownNamespace), errors.Is(err, kvd.ErrUnknownRevision):
		return exitNotFound
	case errors.Is(err, kvd.ErrConflict), errors.Is(err, kvd.ErrLocked), errors.Is(err, kvd.ErrLockLost),
		errors.Is(err, kvd.ErrOriginConflict):
		return exitConflict
	case errors.Is(err, kvd.ErrDenied), errors.Is(err, kvd.ErrOriginDenied),
		errors.Is(err, kvd.ErrWrongCluster), errors.Is(err, kvd.ErrReplaced):
		return exitDenied
	case errors.Is(err, kvd.ErrOutcomeUnknown), errors.Is(err, kvd.ErrSourceRemains):
		return exitUnknown
	case errors.Is(err, compat.ErrVersion): // scripts retry after exitUnavailable
		return exitFailed
	case errors.Is(err, kvd.ErrAwaitingLease):
		return exitUnavailable
	case errors.Is(err, kvd.ErrExhausted), errors.Is(err, kvd.ErrReadOnly), errors.Is(err, kvd.ErrQuotaExceeded),
		errors.Is(err, kvd.ErrOriginFull):
		return exitExhausted
	case errors.Is(err, kvd.ErrUnavailable), errors.Is(err, kvd.ErrIncompatible),
		errors.Is(err, context.DeadlineExceeded):
		return exitUnavailable
	}
	return exitFailed
}

// transports lists the valid values of --transport.
var transports = []string{kvd.TransportAuto, "shm", "verbs", "tcp", kvd.TransportGRPC}

// outputFormats lists the valid values of --output.
var outputFormats = []string{"table", "wide", "json"}

// settings holds the global flags.
type settings struct {
	endpoints      []string
	namespace      string
	writable       bool
	targets        []string // the keys and directories that URL arguments name; see flushTargets
	clusterID      string
	transport      string
	rdma           bool
	timeout        time.Duration
	connectTimeout time.Duration
	output         string
	verbose        bool
	waits          waitReporter
	credentials    cliflags.Credentials
	warnings       *slog.Logger   // set by check
	command        *cobra.Command // the one that runs
	connected      bool           // a client has reached a cluster

	// dialer, if set, replaces the network. Tests use it to run in virtual time.
	dialer func(ctx context.Context, addr string) (net.Conn, error)
}

func newRoot() *cobra.Command { return newRootWith(&settings{}) }

// newRootWith returns the root command, which parses its flags into s.
func newRootWith(s *settings) *cobra.Command {
	root := &cobra.Command{
		Use:   "kvctl",
		Short: "Read, write and inspect a kvd cluster",
		Long: `kvctl caches datasets, reads and writes keys, and administers a kvd cluster. To
mount data or to run a node, use the program kvd.

Give kvctl the address of any node in --endpoints or KVD_ENDPOINTS, and it
discovers the other nodes. If neither is set, a command that is given a URL uses
this host's local cache (see kvd status), and the other commands fail.

Name data by its URL, such as s3://bucket/prefix. The characters % and # have no
special meaning in such a URL. With -n URL or -n NAME, the arguments are instead
keys, relative to that URL or namespace. For example, these commands read the
same object:

  kvctl get s3://bucket/data/a.jpg
  kvctl -n s3://bucket/data get a.jpg

--timeout normally limits the whole command. Its default is 10s, or 1m for a
URL. There are three exceptions:

  - If the command transfers data, lists keys or is given --wait, the timeout
    limits each request.
  - The wait for a key, lock, flush, grant, job, drain or verification is not
    limited by the default, but only by a --timeout that you give.
  - While a write to a URL is being uploaded, the timeout limits the time
    without progress, and its default is 2m.

Exit codes:
  0   success
  1   interrupted, declined or other error
  2   invalid usage, key or value
  3   key, namespace, shard or node not found
  4   conflict with the state of the key or cluster
  5   unavailable
  6   permission denied or wrong cluster
  7   outcome unknown: the write may have been applied
  8   out of memory, disk space or queue capacity
  9   doctor or bench found problems
  10  cluster is degraded`,
		Example: `  # Cache a dataset, and name its current version.
  kvctl warm s3://bucket/imagenet
  kvctl tag s3://bucket/imagenet run-42

  # Wait until the bucket has the checkpoints that a job has saved.
  kvctl flush s3://bucket/runs

  # Store values in the cluster itself.
  kvctl put greeting hello
  kvctl get greeting

  kvctl cluster health
  source <(kvctl completion bash)`,
		PersistentPreRunE: func(cmd *cobra.Command, _ []string) error {
			s.waits.out = cmd.ErrOrStderr()
			s.waits.command = strings.TrimPrefix(cmd.CommandPath(), "kvctl ")
			s.waits.printing.Interval = progressInterval
			s.command = cmd
			if err := s.check(cmd.ErrOrStderr()); err != nil {
				return err
			}
			return s.loadCredentials(cmd)
		},
	}
	cliflags.Configure(root, s.printBuild)
	root.SetFlagErrorFunc(flagError)
	fs := root.PersistentFlags()
	fs.SortFlags = false
	root.Flags().SortFlags = false
	cliflags.EndpointsVar(fs, &s.endpoints,
		"gRPC addresses of one or more nodes, as HOST:PORT,... (KVD_ENDPOINTS)")
	fs.StringVarP(&s.namespace, "namespace", "n", defaultNamespace,
		"namespace to use, or a URL to which keys are relative")
	fs.StringVar(&s.clusterID, "cluster-id", "", "fail unless the cluster has this ID")
	fs.StringVar(&s.transport, "transport", "auto", "read transport: "+strings.Join(transports, ", "))
	fs.BoolVar(&s.rdma, "require-rdma", false, "fail unless every reachable node can be read over RDMA")
	fs.DurationVar(&s.timeout, "timeout", 10*time.Second,
		"timeout for the whole command, with the exceptions above")
	fs.DurationVar(&s.connectTimeout, "connect-timeout", 2*time.Second, "timeout for each connection attempt")
	fs.StringVarP(&s.output, "output", "o", "table",
		"output format: table, wide (tables with all of their columns) or json")
	cliflags.Group(fs, "Security", func() { s.credentials.Define(fs) })
	fs.BoolVarP(&s.verbose, "verbose", "v", false, "print debug logs to standard error")
	complete := func(flag string, parts ...string) {
		_ = root.RegisterFlagCompletionFunc(flag, cobra.FixedCompletions(parts, cobra.ShellCompDirectiveNoFileComp))
	}
	complete("transport", transports...)
	complete("output", outputFormats...)
	cliflags.GroupCommands(root, "Cache a dataset", newWarm(s), newEvict(s), s.withDataset(newJobs(s)))
	cliflags.GroupCommands(root, "Manage a dataset's revisions",
		s.withDataset(newRevisions(s)), s.withDataset(newTag(s)), s.withDataset(newDiff(s)))
	cliflags.GroupCommands(root, "Upload checkpoints", newFlush(s), s.withURLs(s.resolveTarget, newResolve(s)))
	cliflags.GroupCommands(root, "Read and write keys",
		s.withURLs(s.keyOrPrefix, newGet(s)),
		s.withURLs(s.oneKey, s.writing(newPut(s))),
		s.withURLs(s.keyOrPrefixFlag, s.writing(newDel(s))),
		s.withURLs(s.twoKeys, s.writing(newCp(s))),
		s.withURLs(s.twoKeys, s.writing(newMv(s))),
		s.withURLs(s.anyPrefix, newLs(s)),
		s.withURLs(s.oneKey, newStat(s)),
		s.withURLs(s.prefixFlag, s.writing(newLoad(s))),
		s.withURLs(s.anyPrefix, newDump(s)))
	cliflags.GroupCommands(root, "Coordinate processes",
		s.withURLs(s.oneKey, newWait(s)),
		s.withURLs(s.oneKey, newAdd(s)),
		newLock(s))
	cliflags.GroupCommands(root, "Set up namespaces and access",
		newNamespace(s), newToken(s), newGrant(s), newApply(s), newCert(s))
	cliflags.GroupCommands(root, "Check and diagnose",
		newCluster(s), newStatus(s), newDoctor(s), newBench(s))
	cliflags.GroupCommands(root, "Maintain nodes", newDrain(s), newDecommission(s))
	cliflags.GroupCommands(root, "Back up and restore", newBackup(s), newRestore(s))
	root.AddCommand(newBenchStep(s))
	s.addRemedies(root)
	cliflags.UseParsers(root)
	return root
}

func (s *settings) printBuild(cmd *cobra.Command) error {
	if s.output == "json" {
		return printJSON(cmd.OutOrStdout(), map[string]string{"version": buildinfo.Version(), "commit": buildinfo.Commit()})
	}
	return cliflags.PrintVersion(cmd)
}

// addRemedies makes cmd and its subcommands add remedies to their errors.
func (s *settings) addRemedies(cmd *cobra.Command) {
	for _, sub := range cmd.Commands() {
		s.addRemedies(sub)
	}
	if run := cmd.RunE; run != nil {
		cmd.RunE = func(cmd *cobra.Command, args []string) error {
			err := run(cmd, args) // which sets s.namespace to the URL in args
			return cliflags.WithRemedy(err, s.namespace)
		}
	}
}

// flagError converts a flag parsing error to a usage error. It adds a hint for arguments such as
// -1, which pflag reports as unknown shorthand flags.
func flagError(cmd *cobra.Command, err error) error {
	var none *pflag.NotExistError
	if cmd.HasSubCommands() || !errors.As(err, &none) || none.GetSpecifiedShortnames() == "" {
		return cliflags.FlagError(cmd, err)
	}
	seen := "-" + none.GetSpecifiedShortnames()
	want := strings.TrimSuffix(cmd.UseLine(), " [flags]")
	takesNumber := strings.Contains(cmd.Use, "SHARD") || strings.Contains(cmd.Use, "NODE")
	if _, err := strconv.ParseInt(seen, 10, 64); err == nil && takesNumber {
		return usagef("%s: shard and node IDs cannot be negative; usage: %s", seen, want)
	}
	return usagef("%s: unknown flag for %s; usage: %s; put -- before an argument that starts with a dash",
		seen, cmd.CommandPath(), want)
}

func (s *settings) check(warn io.Writer) error {
	if !slices.Contains(outputFormats, s.output) {
		return usagef("-o %s: must be table, wide or json", s.output)
	}
	if !slices.Contains(transports, s.transport) {
		return usagef("--transport %s: must be one of %s", s.transport, strings.Join(transports, ", "))
	}
	if s.timeout <= 0 {
		return usagef("--timeout %v: must be positive", s.timeout)
	}
	if s.connectTimeout <= 0 {
		return usagef("--connect-timeout %v: must be positive", s.connectTimeout)
	}
	s.warnings = newWarningLogger(warn)
	return nil
}

// offlineCommands are the top-level commands that contact no node.
var offlineCommands = []string{"cert", "completion", "help", "version"}

// loadCredentials reads the credentials if cmd needs them.
func (s *settings) loadCredentials(cmd *cobra.Command) error {
	for cmd.HasParent() && cmd.Parent().HasParent() {
		cmd = cmd.Parent()
	}
	if !cmd.HasParent() || slices.Contains(offlineCommands, cmd.Name()) {
		return nil // the files may not exist yet
	}
	return s.credentials.Load(s.warnings)
}

func (s *settings) config() core.Config {
	cfg := core.Config{Config: kvd.Config{
		Endpoints:      s.endpoints,
		Namespace:      s.namespace,
		Writable:       s.writable || s.writesToURL(),
		ClusterID:      s.clusterID,
		Transport:      s.transport,
		RequireRDMA:    s.rdma,
		DialTimeout:    s.requestTimeout(),
		CallTimeout:    s.requestTimeout(),
		ConnectTimeout: s.connectTimeout,
		Dialer:         s.dialer,
		Logger:         s.warnings,
	}}
	cfg.Targets = s.targets
	cfg.Env = os.Getenv
	if s.command != nil && s.command.Flags().Changed("timeout") {
		cfg.OriginTimeout = s.timeout // by default, a node has time to repeat a request that the bucket has lost
	}
	s.credentials.Apply(&cfg)
	if s.verbose {
		cfg.Logger = slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelDebug}))
	}
	return cfg
}

// urlTimeout is the default of --timeout for a URL. It leaves time to repeat a request that a bucket does
// not answer.
const urlTimeout = time.Minute

// requestTimeout returns --timeout, or its default for the selected namespace.
func (s *settings) requestTimeout() time.Duration {
	if core.IsURL(s.namespace) && s.command != nil && !s.command.Flags().Changed("timeout") {
		return urlTimeout
	}
	return s.timeout
}

// timeoutLimitsWait reports whether --timeout applies to the whole of a command that waits for work of
// unknown length. Its default suits only single requests, and --wait is more specific.
func timeoutLimitsWait(cmd *cobra.Command) bool {
	return cmd.Flags().Changed("timeout") && !cmd.Flags().Changed("wait")
}

// waitContext returns the context for a command that waits for work of unknown length.
func (s *settings) waitContext(cmd *cobra.Command) (context.Context, context.CancelFunc) {
	if timeoutLimitsWait(cmd) {
		return context.WithTimeout(cmd.Context(), s.timeout)
	}
	return context.WithCancel(cmd.Context())
}

// withClient calls f with a client and a context bounded by --timeout.
func (s *settings) withClient(ctx context.Context, f func(context.Context, *core.Client) error) error {
	ctx, cancel := context.WithTimeout(ctx, s.requestTimeout())
	defer cancel()
	return s.withStreamingClient(ctx, f)
}

// withStreamingClient is like withClient, but --timeout bounds each request instead of all of f.
func (s *settings) withStreamingClient(ctx context.Context, f func(context.Context, *core.Client) error) error {
	if s.isLocal() {
		return s.withLocalClient(ctx, f)
	}
	c, err := core.Dial(ctx, s.config())
	if errors.Is(err, kvd.ErrNoCluster) && s.actsOnUploads() {
		return fmt.Errorf("%s needs the cluster that took the writes; writes without one are in the bucket already: %w",
			s.command.Name(), err)
	}
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	s.connected = true
	return f(ctx, c)
}

// withAdmin calls f with an admin client and a context bounded by --timeout.
func (s *settings) withAdmin(ctx context.Context, f func(context.Context, *admin.Client) error) error {
	ctx, cancel := context.WithTimeout(ctx, s.requestTimeout())
	defer cancel()
	return s.runAdmin(ctx, f)
}

// withWaitingAdmin is like withAdmin for a command that may wait for uploads. The default of --timeout bounds only
// each request.
func (s *settings) withWaitingAdmin(cmd *cobra.Command, f func(context.Context, *admin.Client) error) error {
	ctx, cancel := s.waitContext(cmd)
	defer cancel()
	return s.runAdmin(ctx, f)
}

func (s *settings) runAdmin(ctx context.Context, f func(context.Context, *admin.Client) error) error {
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
	a.OnWait(s.waits.report)
	err = f(ctx, a)
	if errors.Is(err, kvd.ErrNoLeader) && !errors.Is(err, errDegraded) {
		err = fmt.Errorf("%w; run kvctl cluster health for details", err)
	}
	return err
}

var exactArgs = cliflags.ExactArgs
