package main

import (
	"errors"
	"math"
	"time"

	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/base/memory"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs"
	"github.com/kvd-io/kvd/server"
)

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
