package main

import (
	"context"
	"errors"
	"log/slog"
	"os"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/base/buildinfo"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/base/memory"
	"github.com/kvd-io/kvd/origin/cloud"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/server"
)

func newStart() *cobra.Command {
	s := &startSettings{}
	cmd := &cobra.Command{
		Use:   "start",
		Short: "Run a node",
		Long: `Run a node.

Every flag can also be set in the environment (KVD_DATA_DIR for --data-dir) or
in the --config file (shards: 64). Flags override the environment, and the
environment overrides the file.

Without --credentials or --insecure, a node listens only on loopback, and admits
only root and the user who runs the node.

On SIGTERM or SIGINT, the node keeps serving the saves that need it, and waits
until other nodes or the origins have all writes. A second signal ends the wait.
The node then transfers its leadership, finishes the requests in flight, and
exits. The exit code is 5 if the node had to give up waiting.

If a node with a --store is stopped before it has begun to serve, it cannot tell
whether its data is still needed. It then exits with code 5 if it has any data.`,
		Example: `  # Run a single node.
  kvd start --data-dir /var/lib/kvd

  # Run a cluster, with credentials from kvctl cert node. Use the same command
  # for every start.
  kvd start --data-dir /var/lib/kvd --listen :7400 --advertise $(hostname) \
    --join kvd-1,kvd-2,kvd-3 --credentials certs/node --store s3:// \
    --bootstrap-expect 3

  # Add the memory and drives of any other host to the cluster.
  kvd start --data-dir /var/lib/kvd --listen :7400 --advertise $(hostname) \
    --join kvd-1,kvd-2,kvd-3 --credentials certs/node --store s3:// \
    --role cache`,
		Args: cliflags.ExactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error { return s.run(cmd.Context(), cmd.Flags()) },
	}
	s.define(cmd.Flags())
	cmd.Flags().SortFlags = false
	return cmd
}

func (s *startSettings) run(ctx context.Context, fs *pflag.FlagSet) error {
	if s.file == "" {
		s.file = os.Getenv(cliflags.EnvName("config"))
	}
	unknown, err := loadSettings(fs, s.file, os.Environ())
	if err != nil {
		return err
	}
	s.ignoreTerm.apply()
	log, err := s.logger()
	if err != nil {
		return err
	}
	slog.SetDefault(log)
	for _, name := range unknown {
		log.Warn("ignoring unknown environment variable", "name", name)
	}
	if err := errors.Join(rejectZeros(fs), validateDurations(fs), applyCredentials(fs)); err != nil {
		return err
	}
	if err := s.deriveAddresses(); err != nil {
		return err
	}
	s.readDomains(fs)
	s.readSnapshotRate(fs)
	s.readTransports(fs)
	cfg, err := s.config(log)
	if err != nil {
		return err
	}
	clearFixedDefaults(&cfg, fs)
	cfg.HugePages = s.wantsHugePages(fs)
	// Reserved huge pages count against neither a cgroup's limit on memory nor the host's available memory.
	regular := cfg.Memory
	if cfg.HugePages && rdma.GetsReservedPages() {
		regular.Total -= min(regular.Arena, freeHugePageBytes(os.DirFS("/")))
	}
	if err := s.checkMemory(fs, regular, machine.Detect(), log); err != nil {
		return err
	}
	cfg.Prefault = s.prefaults(fs, regular.Total, availableMemory(), log)
	stopChaos, err := s.chaos.setup(&cfg)
	if err != nil {
		return err
	}
	defer stopChaos()
	// The log shows the flags' values, and these two defaults depend on other flags and on the host.
	s.Prefault = cfg.Prefault
	s.HugePages = cfg.HugePages
	logEffective(log, fs)
	budget := cfg.Memory
	heapLimit := budget.LimitHeap()
	log.Info("memory budget", "total", humanize.IBytes(budget.Total), "arena", humanize.IBytes(budget.Arena),
		"engine", humanize.IBytes(budget.Engine), "heap", humanize.IBytes(heapLimit))
	// Start the HTTP server before the node, so that a bad --http-listen address is detected before
	// the node joins the cluster.
	httpServer, err := s.serveHTTP(cfg)
	if err != nil {
		return err
	}
	if httpServer != nil {
		defer func() { _ = httpServer.Close() }()
	}
	// Only data from an earlier run counts, and Start creates some.
	notDisposable := server.CheckDisposable(cfg)
	node, err := server.Start(ctx, cfg)
	if ctx.Err() == nil {
		// Inspect the RDMA devices only after Start, because the data directory must be locked
		// before any device is opened (see datadir.Dir.Fence).
		s.logRDMA(cfg, log)
	}
	switch {
	case err != nil && ctx.Err() != nil:
		log.Info("stopped while starting", "err", err)
		return notDisposable
	case err != nil:
		return awaitDiskSpace(ctx, err, cfg, log)
	}
	if httpServer != nil {
		httpServer.SetNode(node)
	}
	node.RecordActivity()
	memory.WatchHeap(ctx, heapLimit, node.ShedLoad)
	return awaitDiskSpace(ctx, s.serve(ctx, node, log), cfg, log)
}

func (s *startSettings) config(log *slog.Logger) (server.Config, error) {
	cfg := s.Config
	cfg.Logger = log
	cfg.Version = buildinfo.Build()
	// This precedes logEffective, so that a URL with credentials is rejected instead of logged.
	stores, err := parseStores(s.stores, cloud.Messages{Log: logutil.RateLimited(log)})
	if err != nil {
		return cfg, err
	}
	cfg.Stores = stores
	sizes := s.sizes
	sizes.Machine = machine.Detect()
	if len(stores) > 0 {
		sizes.DiskCache = cfg.DiskCacheCapacity()
	}
	budget, err := memory.Plan(sizes, memory.Default(1))
	if err != nil {
		return cfg, cliflags.Usagef("%w", err)
	}
	cfg.Memory, cfg.MaxInlineBytes = budget, int(s.maxValue)
	if cfg.Host == "" {
		cfg.Host, _ = os.Hostname() // on error, Host stays empty, which is valid
	}
	secure, err := server.LoadTLS(cfg.TLS, log)
	if err != nil {
		return cfg, err
	}
	providers, err := s.providers(secure)
	if err != nil {
		return cfg, err
	}
	cfg.Providers = providers
	cfg.HostID = shm.HostID()
	if err := cfg.Validate(); err != nil {
		return cfg, cliflags.Usagef("%w", err)
	}
	if s.isPrivate() {
		cfg.Listen = listenForOwnUser
		unconfine(cfg.Stores)
		return cfg, s.checkLoopback()
	}
	if !s.authenticates() && s.checkLoopback() != nil {
		log.Warn("--insecure lets anyone who can reach this node read and write all data; " +
			"use --credentials unless the network is trusted")
	}
	return cfg, nil
}
