// Package access decides who may use a node, and how much of it.
//
//   - Package auth identifies callers by tokens and TLS certificates, and checks their permissions.
//   - Package audit records who has done what.
//   - Package admission limits the requests and bytes that are in flight.
//   - Package clientsession lets a client read the node's memory, and tells it when leaders change.
//   - Package locate finds the namespace that caches a URL.
package access

import (
	"context"
	"log/slog"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/audit"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/access/clientsession"
	"github.com/kvd-io/kvd/server/internal/access/locate"
	"github.com/kvd-io/kvd/server/internal/cluster"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
	"github.com/kvd-io/kvd/storage/arena"
)

// Config configures an Access. All fields are required.
type Config struct {
	Cluster     *cluster.Cluster
	Auth        auth.Config
	Credentials auth.Credentials
	Limits      admission.Cost
	Exporter    clientsession.ExporterConfig

	FS      vfs.FS
	DataDir string

	Life    *lifecycle.State
	Clock   clock.Clock
	Logger  *slog.Logger
	Metrics prometheus.Registerer
	Traffic *traffic.Counters
}

// Access holds a node's components for authentication, admission control and sessions.
type Access struct {
	cfg Config

	// New sets these fields.
	Authenticator *auth.Authenticator
	Trust         *auth.Trust
	Audit         *audit.Log
	Limiter       *admission.Limiter
	Exporter      *clientsession.Exporter

	// OpenSessions sets these fields.
	Topology *clientsession.Topology
	Sessions *clientsession.Manager
}

// New returns an Access with the components that a node needs before it has joined a cluster.
func New(cfg Config) *Access {
	members := cfg.Cluster.Members
	trust := auth.NewTrust(cfg.FS, cfg.DataDir, cfg.Cluster, members.Clock())
	return &Access{
		cfg:      cfg,
		Trust:    trust,
		Audit:    audit.NewLog(cfg.Logger, cfg.Clock),
		Limiter:  admission.NewLimiter(cfg.Limits),
		Exporter: clientsession.NewExporter(cfg.Exporter),
		Authenticator: &auth.Authenticator{
			Config:      cfg.Auth,
			Credentials: cfg.Credentials,
			Tokens:      cfg.Cluster.Tokens,
			Members:     members,
			Issuer:      auth.NewIssuer(cfg.Auth.Kubernetes, cfg.FS, cfg.DataDir, cfg.Logger),
			Refresher:   auth.NewRefresher(cfg.Cluster),
			Trust:       trust,
			Life:        cfg.Life,
			Clock:       members.Clock(),
		},
	}
}

// SessionsConfig describes what the node offers in its sessions. All fields are required.
type SessionsConfig struct {
	// HostID, MaxInlineBytes and ChunkGrace are settings of this node that each client
	// is told when it opens a session.
	HostID         string
	MaxInlineBytes int
	ChunkGrace     time.Duration

	Stores   []origin.Store
	Arena    *arena.Arena
	Replicas clientsession.Replicas
	// RoutesChanged is notified whenever a leader, a replica or a member may have changed.
	RoutesChanged syncutil.Signal
	Cache         clientsession.Cache
	Evictor       clientsession.Evictor
	Creator       locate.Creator
	State         locate.State
	Ownership     clientsession.Ownership
	Timelines     clientsession.Timelines
}

// OpenSessions creates the components that serve the sessions of clients.
func (a *Access) OpenSessions(cfg SessionsConfig) {
	c := a.cfg.Cluster
	a.Topology = clientsession.NewTopology(c.Members, cfg.Replicas, c.ShardMap, cfg.RoutesChanged)
	a.Sessions = clientsession.NewManager(clientsession.Config{
		BootID:         a.cfg.Exporter.BootID,
		HostID:         cfg.HostID,
		MaxInlineBytes: cfg.MaxInlineBytes,
		ChunkGrace:     cfg.ChunkGrace,
		Stores:         cfg.Stores,
		Arena:          cfg.Arena,
		Cache:          cfg.Cache,
		Evictor:        cfg.Evictor,
		Ownership:      cfg.Ownership,
		Members:        c.Members,
		Namespaces:     c.Meta,
		Timelines:      cfg.Timelines,
		URLs: &locate.Finder{
			Stores:  cfg.Stores,
			Meta:    c.Meta,
			State:   cfg.State,
			Creator: cfg.Creator,
		},
		Exporter: a.Exporter,
		Topology: a.Topology,
		Life:     a.cfg.Life,
		Logger:   a.cfg.Logger,
		Traffic:  a.cfg.Traffic,
	})
	c.Members.OnConflict(func() { a.Sessions.EvictAll("another process has this node's identity") })
	a.cfg.Metrics.MustRegister(a.Sessions)
}

// Start starts the background tasks of a node that is serving. They end when the node stops.
func (a *Access) Start() {
	life := a.cfg.Life
	life.Go(a.Authenticator.Issuer.Run)
	life.Go(a.Topology.Run)
	life.Go(a.Exporter.Run)
	life.Go(func(ctx context.Context) {
		clientsession.WatchStaleMappings(ctx, a.cfg.Cluster.Members.Self(), a.cfg.Clock, a.cfg.Logger)
	})
}

// RevokeDropped ends the sessions of dropped namespaces, and revokes access to their memory.
func (a *Access) RevokeDropped() { a.Sessions.CloseDropped(a.cfg.Cluster.Namespaces.Dropped) }

// Tick limits how long access tokens stay usable on a node that cannot learn of their revocation.
// It records when the node was last able to, and ends the sessions opened with tokens once that was
// too long ago (see auth.Trust). It also maintains the audit log, and ends the sessions inside new
// boundaries. Call it every second. It never waits for another node.
func (a *Access) Tick() {
	a.Audit.Tick()
	a.Sessions.CloseMoved()
	if a.cfg.Auth.Mode != auth.ModeTokens {
		return
	}
	if err := a.Trust.Renew(); err != nil {
		a.cfg.Logger.Warn("failed to save when the tokens were last confirmed; will retry", "err", err)
	}
	if a.Trust.Check() != nil {
		a.cfg.Cluster.Tokens.CancelAll()
	}
}
