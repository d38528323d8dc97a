package server

import (
	"cmp"
	"log/slog"
	"slices"
	"strconv"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/auth"
	"github.com/kvd-io/kvd/server/internal/cache"
	"github.com/kvd-io/kvd/server/internal/grpcapi"
	"github.com/kvd-io/kvd/server/internal/kv"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/quota"
	"github.com/kvd-io/kvd/server/internal/sweeper"
)

type (
	// AuthConfig configures token authentication and the peer secret.
	AuthConfig = auth.Config
	// AuthMode selects whether requests require a token.
	AuthMode = auth.Mode
	// TLSConfig names a node's certificate, key and CA files.
	TLSConfig = auth.TLSConfig
	// TLS holds a node's certificate and CAs and reloads them when their files change.
	TLS = auth.TLS
)

// Authentication modes.
const (
	AuthOff    = auth.ModeOff
	AuthTokens = auth.ModeTokens
)

// LoadTLS loads the files named by cfg. It returns nil if TLS is disabled. Errors wrap ErrConfig.
func LoadTLS(cfg TLSConfig, log *slog.Logger) (*TLS, error) {
	t, err := auth.LoadTLS(cfg, log)
	if err != nil {
		return nil, configError(err)
	}
	return t, nil
}

// openAuth loads the node's credentials and creates the gRPC server, which depends on them.
func (n *Node) openAuth() (err error) {
	if n.creds, err = auth.LoadCredentials(n.cfg.Auth, n.cfg.TLS, n.log); err != nil {
		return configError(err)
	}
	if n.cfg.Auth.Mode == AuthTokens && (n.cfg.BootstrapExpect > 0 || len(n.cfg.Join) == 0) && n.creds.RootToken == nil {
		n.log.Warn("token authentication is enabled without a root token; a new cluster needs --auth-root-token-file")
	}
	n.tokens = meta.NewTokens(n.creds.RootToken)
	n.cache = cache.New(cache.Config{
		Origins: n.cfg.Origins, Namespaces: n.metaClient, Members: n.topology.Members, Dial: n.peers.ConnTo,
		Limiter: n.limiter, Logger: n.log, Metrics: n.metrics.registry,
	})
	n.api = grpcapi.New(grpcapi.Config{
		Auth: &auth.Authenticator{
			Config: n.cfg.Auth, Credentials: n.creds, Tokens: n.tokens, PeerHosts: n.members.Hosts,
			Life: n.life, Clock: n.cfg.Clock,
		},
		Limiter: n.limiter, Members: n.members, Registrar: n.registrar, Gossip: n.gossip, Meta: n.metaClient,
		Replicas: n.replicas, Snapshots: n.snapshots, Controller: n.controller, Disk: n.disk, Integrity: n.integrity,
		Sessions: n.sessions, Topology: n.topology, Exporter: n.export, Cache: n.cache, Activity: &n.metrics.activity,
		StreamWindowBytes: int32(n.cfg.Memory.StreamWindow()),
		Version:           n.cfg.Version, MaxInlineBytes: n.cfg.MaxInlineBytes, ArenaBytes: n.cfg.ArenaBytes,
		SharedSettings: n.cfg.sharedSettings(),
		Life:           n.life, Clock: n.cfg.Clock, Logger: n.log, Metrics: n.metrics.registry,
	})
	return nil
}

// sharedSettings returns the settings that must be the same on all nodes, by flag name. It lists
// only the names of origins, because nodes may mount a directory at different paths.
func (c Config) sharedSettings() map[string]string {
	var origins []string
	for _, o := range c.Origins {
		origins = append(origins, o.Name())
	}
	slices.Sort(origins)
	return map[string]string{
		"auth":            string(cmp.Or(c.Auth.Mode, AuthOff)),
		"max-inline-size": strconv.Itoa(c.MaxInlineBytes),
		"origin":          cmp.Or(strings.Join(origins, ","), "none"),
	}
}

// openServices creates the key-value service and connects the gRPC server to its backend.
func (n *Node) openServices() {
	n.kv = kv.New(kv.Config{
		Spec: n.members.Spec(), BootID: n.bootID,
		MaxInlineBytes: n.cfg.MaxInlineBytes, ArenaBytes: n.cfg.ArenaBytes, WriterTTL: n.cfg.WriterTTL,
		UploadTTL: n.cfg.ChunkGrace,
		CheckQuota: func(ns *kvdv1.NamespaceInfo, size, replaced int64) error {
			return n.quotas.Check(ns, size, replaced)
		},
		Replicas: n.replicas, Namespaces: n.metaClient, Disk: n.disk, Limiter: n.limiter,
		Life: n.life, Clock: n.cfg.Clock, Logger: n.log, Metrics: n.metrics.registry,
	})
	n.cache.Attach(cache.Backend{
		NodeID: n.members.NodeID(), Cluster: n.members.Spec(), Shards: n.kv, ShardMap: n.shardMap,
		Arena: n.arena, Disk: n.diskCache,
	})
	n.quotas = quota.New(quota.Config{
		NodeID: n.members.NodeID(), Shards: int(n.members.Spec().GetShards()),
		Namespaces: n.namespaces, Arena: n.arena, Replicas: n.replicas.All, Remove: n.kv.Remove,
		Members: n.topology.Members, Dial: n.peers.ConnTo, CacheUsage: n.cache.FillUsage,
		Life: n.life, Clock: n.cfg.Clock,
	})
	n.metrics.registry.MustRegister(n.quotas)
	n.sweeper = sweeper.New(sweeper.RaftCluster{
		Self: n.members.NodeID(), Replicas: n.replicas, KV: n.kv, Shards: n.shardMap, Dial: n.peers.ConnTo,
		Life: n.life, Clock: n.cfg.Clock,
	}, n.cfg.Clock, n.cfg.ChunkGrace)
	n.api.Attach(grpcapi.Backend{KV: n.kv, Host: n.host, Arena: n.arena, Quotas: n.quotas})
}

// ShedLoad frees the memory held by client writes that have not been admitted yet, and briefly
// rejects large requests. Call it when the process is about to exceed its memory limit.
func (n *Node) ShedLoad() { n.api.ShedLoad() }
