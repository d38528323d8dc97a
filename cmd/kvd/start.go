package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"
	"github.com/dustin/go-humanize"
	"github.com/prometheus/procfs"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/base/memory"
	"github.com/kvd-io/kvd/origin/cloud"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/rdma/verbs"
	"github.com/kvd-io/kvd/server"
)

// defaultTransports lists all transports. A host without RDMA devices skips verbs.
var defaultTransports = []string{"shm", "verbs", "tcp"}

// startSettings holds the settings of "kvd start".
type startSettings struct {
	server.Config
	insecure      bool
	ownHost       bool
	withholdsRDMA bool

	stores       []string
	file         string
	maxValue     uint64
	sizes        memory.Settings
	snapshotRate uint64
	httpListen   string
	allowedHosts []string
	pprof        bool
	transports   []string
	shmDir       string
	shmUIDs      []string
	tcpListen    string
	tcpAdvertise string
	verbs        verbs.Provider
	logLevel     string
	logFormat    string
	ignoreTerm   ignoreSIGTERM
	chaos        chaosSettings
}

func (s *startSettings) define(fs *pflag.FlagSet) {
	cliflags.Group(fs, "Node", func() {
		fs.StringVar(&s.file, "config", "", "YAML configuration file")
		fs.StringVar(&s.DataDir, "data-dir", "", "data directory (required)")
		fs.Var(newBytes(&s.sizes.Total, 0), "memory",
			"total memory of the node (default: the cgroup limit, or a quarter of the host's memory)")
		fs.Var(newBytes(&s.sizes.Arena, 0), "arena-size",
			"maximum registered memory for one-sided reads (default: derived from --memory)")
		fs.BoolVar(&s.Prefault, "prefault", false,
			"take the arena's memory from the host at startup instead of on first use (default: true if --memory is set)")
		fs.BoolVar(&s.HugePages, "huge-pages", false,
			"put the arena in the host's reserved huge pages while they last (default: true if the host has an RDMA device)")
		fs.Var(newBytes(&s.MinFreeDisk, 256<<20), "min-free-disk",
			"reject writes when free disk space falls below this size")
	})
	cliflags.Group(fs, "Cache", func() {
		fs.StringSliceVar(&s.stores, "store", nil, storeUsage+"; must be the same on all nodes")
		fs.StringVar(&s.State, "state", "",
			"`URL` in which to keep cache namespaces, tokens and tags; a cluster with empty disks starts from it")
		fs.Var(newBytes(&s.DiskCacheBytes, 0), "disk-cache",
			"maximum size of the on-disk cache in each directory (default: 80% of its volume, or half inside --data-dir)")
		fs.StringSliceVar(&s.DiskCacheDirs, "disk-cache-dir", nil,
			"directory for the on-disk cache of origin objects; repeat it for each drive (default: inside --data-dir)")
		fs.StringSliceVar(&s.WriteDirs, "write-dir", nil,
			"directory for large values written to cache namespaces; repeat it for each drive (default: --data-dir)")
	})
	cliflags.Group(fs, "Network", func() {
		fs.StringVar(&s.ListenAddr, "listen", "127.0.0.1:7400",
			"gRPC listen address; the node also uses the next three ports")
		fs.StringVar(&s.AdvertiseAddr, "advertise", "",
			"HOST[:PORT] advertised to peers and clients (default: --listen)")
		fs.StringVar(&s.tcpListen, "tcp-listen", "", "listen address of the tcp transport (default: --listen, port + 1)")
		fs.StringVar(&s.tcpAdvertise, "tcp-advertise", "",
			"HOST[:PORT] advertised for the tcp transport (default: the host of --tcp-listen or --advertise)")
		fs.StringVar(&s.Gossip.Listen, "gossip-listen", "",
			`UDP and TCP address for gossiping node liveness, or "off" (default: --listen, port + 2)`)
	})
	cliflags.Group(fs, "Cluster", func() {
		fs.Var((*roleValue)(&s.Role), "role",
			"server, or cache for a node that holds no Raft replica and may come and go freely")
		fs.StringSliceVar(&s.Join, "join", nil,
			"servers of the cluster, as HOST[:PORT],...; a DNS name may have several addresses (default: run alone)")
		fs.IntVar(&s.BootstrapExpect, "bootstrap-expect", 0,
			"create a cluster once this many nodes in --join are up and none has data (default: only join an existing cluster)")
		fs.Uint32Var(&s.Shards, "shards", server.DefaultShards, "number of shards; fixed at bootstrap")
		fs.Uint32Var(&s.Replication, "replication", 3, "replicas per shard; must be odd; fixed at bootstrap")
		fs.DurationVar(&s.LockTTL, "lock-ttl", 30*time.Second,
			"how long a client can be unreachable before others may take its file locks; must be the same on all nodes")
	})
	cliflags.Group(fs, "Placement and repair", func() {
		fs.StringVar(&s.Zone, "zone", "",
			"zone of this node; replicas are spread across zones, racks and hosts (default: "+
				"the zone that the node last had; \"\" clears it)")
		fs.StringVar(&s.Rack, "rack", "", "rack of this node (default: the rack that the node last had; \"\" clears it)")
		fs.StringVar(&s.Host, "host", "", "physical host of this node (default: the hostname)")
		fs.IntVar(&s.Copies, "copies", 2,
			"nodes (2 or 3) that store a large write to a cache namespace before it succeeds; must be the same on all nodes")
		fs.DurationVar(&s.ReplaceAfter, "replace-after", 10*time.Minute,
			"how long a node may be unreachable before its replicas are rebuilt elsewhere")
		fs.Var(newBytes(&s.snapshotRate, 0), snapshotRateFlag,
			"limit in bytes per second on sending Raft snapshots, and separately on receiving them; 0 is unlimited "+
				"(default: 8MiB per core, from 32MiB to 1GiB)")
	})
	cliflags.Group(fs, "Transport", func() {
		fs.StringSliceVar(&s.transports, "transports", defaultTransports,
			"read transports in order of preference: shm, verbs (RDMA), tcp; verbs is not encrypted, "+
				"so with TLS it is used only if this flag or an RDMA flag asks for it")
		fs.BoolVar(&s.RequireRDMA, "require-rdma", false,
			"fail to start unless an RDMA device can serve the whole arena")
		fs.StringVar(&s.shmDir, "shm-dir", "",
			"directory for the shm transport's Unix socket (default: under the temporary directory)")
		fs.StringSliceVar(&s.shmUIDs, "shm-uids", nil,
			`user IDs allowed to map this node's memory, or "any" to rely on tokens (default: the current user)`)
	})
	cliflags.DefineRDMA(fs, &s.verbs)
	cliflags.Group(fs, "Security", func() {
		fs.String("credentials", "",
			"directory created by kvctl cert node; "+
				"enables TLS and token authentication by setting defaults for the --tls-* and --auth* flags")
		fs.BoolVar(&s.insecure, "insecure", false,
			"without authentication, let anyone who can reach the node use its values and its object stores")
		fs.StringVar(&s.TLS.CertFile, "tls-cert", "", "PEM certificate presented to clients and peers; enables TLS")
		fs.StringVar(&s.TLS.KeyFile, "tls-key", "", "PEM private key for --tls-cert")
		fs.StringVar(&s.TLS.ClientCAFile, "tls-client-ca", "", "PEM CA bundle for verifying client certificates")
		fs.StringVar(&s.TLS.ClientCerts, "tls-client-certs", "",
			"client certificate policy with --tls-client-ca: required (default) or optional")
		fs.StringVar(&s.TLS.PeerCAFile, "tls-peer-ca", "",
			"PEM CA bundle for verifying peers; required for a multi-node cluster with TLS")
		fs.StringVar(&s.TLS.ServerName, "tls-server-name", "",
			"name to verify in every node's certificate, for addresses that it cannot list (default: the node's host)")
		fs.StringVar((*string)(&s.Auth.Mode), "auth", string(server.AuthOff), "authentication mode: off or tokens")
		fs.StringVar(&s.Auth.RootTokenFile, "auth-root-token-file", "",
			"file (mode 0600) containing the root token from kvctl token generate")
		fs.StringVar(&s.Auth.PeerSecretFile, "auth-peer-secret-file", "",
			"file (mode 0600) containing a shared secret of at least 32 bytes that authenticates peers without TLS")
		fs.BoolVar(&s.Auth.AllowPlaintext, "auth-allow-plaintext", false,
			"accept tokens and the peer secret from other hosts without TLS")
		fs.StringVar(&s.Auth.Kubernetes.URL, "auth-kubernetes", "",
			"accept the service accounts of the Kubernetes cluster with this API server, "+
				"such as https://kubernetes.default.svc")
		fs.StringVar(&s.Auth.Kubernetes.CredentialsDir, "auth-kubernetes-credentials", "",
			"directory with ca.crt and token for --auth-kubernetes (default: where Kubernetes mounts them in a pod)")
		s.Auth.Kubernetes.CredentialsDir = "/var/run/secrets/kubernetes.io/serviceaccount" // too long for the help
		fs.StringVar(&s.Auth.Kubernetes.Audience, "auth-audience", "kvd",
			"audience that the token of a service account must have")
	})
	cliflags.Group(fs, "Logging and metrics", func() {
		fs.StringVar(&s.httpListen, "http-listen", "",
			`HTTP address for the status page, metrics and probes, or "off" (default: --listen, port + 3)`)
		fs.StringSliceVar(&s.allowedHosts, "allowed-hosts", nil,
			`further DNS names under which to serve the status page without TLS or tokens, or "*"`)
		fs.BoolVar(&s.pprof, "pprof", false, "serve /debug/pprof on --http-listen to operators")
		fs.StringVar(&s.logLevel, "log-level", "info", "log level: debug, info, warn or error")
		fs.StringVar(&s.logFormat, "log-format", "text", "log format: text or json")
	})
	cliflags.Group(fs, "Shutdown", func() {
		fs.DurationVar(&s.FlushTimeout, "flush-timeout", 30*time.Second,
			"how long a stopping node waits for uploads that make no progress, and for clients that may yet write")
		fs.DurationVar(&s.StopTimeout, "stop-timeout", 15*time.Second, "graceful shutdown timeout")
		s.ignoreTerm.define(fs)
	})
	cliflags.Hidden(fs, func() {
		fs.BoolVar(&s.ownHost, "own-host", false,
			"without authentication, listen beyond loopback, but still admit only this user's programs on this host")
		fs.DurationVar(&s.BootstrapTimeout, "bootstrap-timeout", 0,
			"how long a node without data waits to join or create a cluster (default: no limit)")
		fs.DurationVar(&s.BootstrapDelay, "bootstrap-delay", 4*time.Second,
			"how long to listen for the servers of an earlier cluster before creating one")
		fs.BoolVar(&s.DisableBalancing, "no-auto-balance", false,
			"balance replicas and leaders only on kvctl cluster rebalance; repairs and drains still run")
		fs.Var(newBytes(&s.MaxRegionBytes, rdma.DefaultRegionSize), "max-region-size",
			"maximum size of one registered memory region")
		fs.DurationVar(&s.MemoryReuseDelay, "memory-reuse-delay", 10*time.Second,
			"how long freed memory stays unused before it is repurposed; must exceed the duration of the slowest client READ")
		fs.Var(newBytes(&s.sizes.BlockCache, 0), "block-cache-size",
			"size of the storage engine's block cache (default: derived from --memory)")
		fs.Var(newBytes(&s.maxValue, 1<<20), "max-inline-size",
			"size above which a value is split into chunks; must be the same on all nodes")
		fs.IntVar(&s.PieceChunks, "piece-chunks", 64, "largest number of chunks in each piece of a written value")
		fs.DurationVar(&s.ChunkGrace, "chunk-grace", time.Minute,
			"how long to keep the chunks of a replaced value or an abandoned blob")
		fs.DurationVar(&s.OriginRequestLifetime, "origin-request-lifetime", time.Minute,
			"how long an origin may take to apply a write that got no answer; the key's next change waits that long")
		fs.DurationVar(&s.StateLease, "state-lease", 15*time.Second,
			"how long a successor waits for this cluster before it uploads, unless this one stops cleanly")
		fs.DurationVar(&s.TickInterval, "tick", 100*time.Millisecond, "Raft tick interval")
		fs.IntVar(&s.ElectionTicks, "election-ticks", 10,
			"election timeout in ticks; heartbeats are sent five times per timeout")
	})
	s.chaos.define(fs)
}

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

// serve waits until ctx is done or the node fails, then shuts the node down.
func (s *startSettings) serve(ctx context.Context, node *server.Node, log *slog.Logger) error {
	if _, err := daemon.SdNotify(false, daemon.SdNotifyReady); err != nil {
		log.Warn("failed to report readiness to systemd", "err", err)
	}
	select {
	case err := <-node.Fatal():
		return s.stopFailed(ctx, node, err, log)
	case <-ctx.Done():
	}
	log.Info("stopping")
	defer log.Info("stopped")
	waiting, stop := untilSecondSignal(ctx)
	defer stop()
	return node.Shutdown(waiting)
}

// stopFailed stops a node that has failed with cause, and returns that or errRestart.
func (s *startSettings) stopFailed(ctx context.Context, node *server.Node, cause error, log *slog.Logger) error {
	stop, cancel := context.WithTimeout(context.Background(), s.StopTimeout)
	defer cancel()
	err := node.Stop(stop)
	if errors.Is(err, server.ErrRestart) && ctx.Err() == nil {
		return errRestart
	}
	if err != nil {
		// It usually repeats the cause, so log it instead of returning both.
		log.Warn("failed to shut down cleanly", "err", err)
	}
	log.Info("stopped")
	return cause
}

// logEffective logs the final value of every setting.
func logEffective(log *slog.Logger, fs *pflag.FlagSet) {
	var attrs []any
	fs.VisitAll(func(f *pflag.Flag) {
		if f.Name != "help" {
			attrs = append(attrs, f.Name, f.Value.String())
		}
	})
	log.Info("effective configuration", attrs...)
}

func (s *startSettings) logger() (*slog.Logger, error) {
	var level slog.Level
	if err := level.UnmarshalText([]byte(s.logLevel)); err != nil {
		return nil, cliflags.Usagef("log-level %q: must be debug, info, warn or error", s.logLevel)
	}
	opts := &slog.HandlerOptions{Level: level, ReplaceAttr: logutil.PlainErrors}
	switch s.logFormat {
	case "text":
		return slog.New(slog.NewTextHandler(os.Stderr, opts)), nil
	case "json":
		return slog.New(slog.NewJSONHandler(os.Stderr, opts)), nil
	}
	return nil, cliflags.Usagef("log-format %q: must be text or json", s.logFormat)
}

// clearFixedDefaults zeroes the shard count and replication factor unless the user set them. Both
// are fixed at bootstrap, and a flag's default must not be rejected for differing from the value of
// an existing cluster.
func clearFixedDefaults(cfg *server.Config, fs *pflag.FlagSet) {
	if !fs.Changed("shards") {
		cfg.Shards = 0
	}
	if !fs.Changed("replication") {
		cfg.Replication = 0
	}
}

// readDomains records whether the zone or rack was explicitly set to the empty string.
func (s *startSettings) readDomains(fs *pflag.FlagSet) {
	s.NoZone = fs.Changed("zone") && s.Zone == ""
	s.NoRack = fs.Changed("rack") && s.Rack == ""
}

// snapshotRateFlag names a flag for which rejectZeros accepts 0, because 0 means unlimited.
const snapshotRateFlag = "snapshot-rate"

// readSnapshotRate converts the flag, in which 0 means unlimited, to the setting, in which it selects the default.
func (s *startSettings) readSnapshotRate(fs *pflag.FlagSet) {
	s.SnapshotRate = int64(min(s.snapshotRate, math.MaxInt64))
	if s.SnapshotRate == 0 && fs.Changed(snapshotRateFlag) {
		s.SnapshotRate = -1
	}
}

// rejectZeros rejects flags explicitly set to 0, which server.Config would silently replace with
// the default.
func rejectZeros(fs *pflag.FlagSet) (err error) {
	fs.Visit(func(f *pflag.Flag) {
		if v := f.Value.String(); (v == "0" || v == "0s") && f.Name != snapshotRateFlag && !cliflags.MayBeZero(f.Name) {
			err = errors.Join(err, cliflags.Usagef("%s is %s: must be positive", f.Name, v))
		}
	})
	return err
}

// checkMemory returns an error if the kernel would kill the node before it is full. A user who has turned
// off prefaulting may know that it never will be, and gets only a warning.
func (s *startSettings) checkMemory(fs *pflag.FlagSet, b memory.Budget, m machine.Size, log *slog.Logger) error {
	if s.sizes.Total == 0 && b.Total == m.MaxDefaultMemory() {
		log.Warn("using less memory than usual; raise ulimit -n or vm.max_map_count",
			"memory", humanize.IBytes(b.Total), "open_files", m.OpenFiles, "max_map_count", m.Mappings)
	}
	// The reserve is left out, because hosts and cgroups report a little less than their nominal size.
	if m.Memory == 0 || b.Total-b.Reserve <= m.Memory {
		return nil
	}
	if fs.Changed("prefault") && !s.Prefault {
		log.Warn("the node will run out of memory if it fills; lower --memory",
			"memory", humanize.IBytes(b.Total), "limit", humanize.IBytes(m.Memory))
		return nil
	}
	return fmt.Errorf("%w: the node needs %s of memory, but its host or cgroup has %s; raise that limit, "+
		"lower --memory or --arena-size, or add --prefault=false to start anyway",
		server.ErrConfig, humanize.IBytes(b.Total), humanize.IBytes(m.Memory))
}

// prefaults reports whether a node with the given budget takes its memory at startup. A budget that the
// user chose is meant for kvd, whereas a default one may be needed by jobs. A value of 0 for
// available means that it is unknown.
func (s *startSettings) prefaults(fs *pflag.FlagSet, budget, available uint64, log *slog.Logger) bool {
	wanted := s.sizes.Total != 0
	if fs.Changed("prefault") {
		wanted = s.Prefault
	}
	if wanted && available != 0 && budget > available {
		log.Warn("not prefaulting memory, because the host or cgroup would run out of it; lower --memory",
			"memory", humanize.IBytes(budget), "available", humanize.IBytes(available))
		return false
	}
	return wanted
}

// wantsHugePages reports whether the node takes reserved huge pages. They may be meant for other
// programs, so by default it does only if a device will register them.
func (s *startSettings) wantsHugePages(fs *pflag.FlagSet) bool {
	if fs.Changed("huge-pages") {
		return s.HugePages
	}
	return slices.Contains(s.transports, "verbs") && !s.withholdsRDMA && s.verbs.HasDevice()
}

// availableMemory returns the bytes that this process can take within its cgroup's limit and beside
// the jobs that already run on the host, or 0 if that is unknown.
func availableMemory() uint64 {
	limit := machine.Detect().Memory
	proc, err := procfs.NewDefaultFS()
	if err != nil {
		return limit
	}
	info, err := proc.Meminfo()
	if err != nil || info.MemAvailableBytes == nil {
		return limit
	}
	return min(limit, *info.MemAvailableBytes)
}

func (s *startSettings) config(log *slog.Logger) (server.Config, error) {
	cfg := s.Config
	cfg.Logger, cfg.Version = log, version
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

// providers returns the configured transports. The TLS argument is nil if TLS is disabled.
func (s *startSettings) providers(secure *server.TLS) ([]rdma.Provider, error) {
	var out []rdma.Provider
	for _, name := range s.transports {
		switch name {
		case "shm":
			p := &shm.Provider{SocketDir: s.shmDir}
			for _, u := range s.shmUIDs {
				if u == "any" {
					p.AllowedUIDs = append(p.AllowedUIDs, shm.AnyUID)
					continue
				}
				uid, err := strconv.ParseUint(u, 10, 32)
				if err != nil {
					return nil, cliflags.Usagef("shm-uids: invalid user ID %q", u)
				}
				p.AllowedUIDs = append(p.AllowedUIDs, uint32(uid))
			}
			out = append(out, p)
		case "tcp":
			p := &tcp.Provider{ListenAddr: s.tcpListen, AdvertiseAddr: s.tcpAdvertise}
			if secure != nil {
				p.ServerTLS = secure.ServerConfig()
			}
			out = append(out, p)
		case "verbs":
			p := s.verbs
			p.PreferAddress = s.ownAddress()
			if err := cliflags.ValidateRDMA(p); err != nil {
				return nil, cliflags.Usagef("%w", err)
			}
			if s.withholdsRDMA {
				out = append(out, withheldRDMA{p})
			} else {
				out = append(out, p)
			}
		default:
			return nil, cliflags.Usagef("transports: %q: must be shm, verbs or tcp", name)
		}
	}
	isVerbs := func(p rdma.Provider) bool { return p.Name() == "verbs" }
	if s.RequireRDMA && !slices.ContainsFunc(out, isVerbs) {
		return nil, cliflags.Usagef(
			"--require-rdma is set, but --transports (%s) does not include verbs", strings.Join(s.transports, ","))
	}
	return out, nil
}

// ownAddress returns this node's advertised IP address, or the zero Addr if it is unknown. An RDMA
// port can have several addresses (GIDs), and the one that matches this IP address is the most
// likely to be reachable.
func (s *startSettings) ownAddress() netip.Addr {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
	defer cancel()
	for _, address := range []string{s.AdvertiseAddr, s.ListenAddr} {
		addrs, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", hostOf(address))
		if len(addrs) > 0 && !addrs[0].Unmap().IsUnspecified() {
			return addrs[0].Unmap()
		}
	}
	return netip.Addr{}
}
