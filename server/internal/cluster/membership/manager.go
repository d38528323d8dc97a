package membership

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// ErrRefused indicates that the node must not take part in the cluster with its current data
// directory and configuration.
var ErrRefused = errors.New("cluster membership refused")

const (
	helloTimeout  = 2 * time.Second
	retryInterval = 200 * time.Millisecond

	// Startup retries quickly at first, because the nodes of a cluster often start together.
	minBackoff = 10 * time.Millisecond
	maxBackoff = time.Second
)

// Peer is a node and its address.
type Peer struct {
	NodeID  uint64
	Address string // gRPC host:port, reachable by other nodes and by clients
}

// Config configures a Manager. Fields without a comment are described in server.Config.
type Config struct {
	Role                kvdv1.Role
	Version             string
	BootstrapExpect     int
	Join                []string
	Shards, Replication uint32
	Zone, Rack, Host    string
	HostID              string
	HasWriteDir         bool
	NoZone, NoRack      bool
	BootstrapTimeout    time.Duration
	BootstrapDelay      time.Duration
	DuplicateTimeout    time.Duration
	Lookup              func(ctx context.Context, host string) ([]string, error)

	// Capacity is published in the node's record.
	Capacity *kvdv1.NodeCapacity
	// CacheID is the ID that a cache node asks for when it joins. It determines which chunks of
	// cached objects the node owns; see meta.CacheShare.
	CacheID uint64
	// State is the value of --state. The servers that create a cluster must agree on it.
	State string
	// Inherit, if set, is called with the spec of a cluster that this node is about to create. It
	// may modify the spec so that the new cluster takes over the state that an earlier cluster
	// saved in a bucket. It is retried until it returns nil or ErrRefused.
	Inherit func(context.Context, *kvdv1.ClusterSpec) error
	// BootID identifies this process. See RandomID.
	BootID uint64
	// Transport configures the connections to other nodes. New sets its Members and Clock.
	Transport peer.Config

	Life   *lifecycle.State
	Clock  clock.Clock
	Logger *slog.Logger
}

// Manager holds a node's identity and its view of the cluster. Load and SetAddress must be called
// before the node accepts RPCs. All other methods are safe for concurrent use.
type Manager struct {
	cfg       Config
	log       *slog.Logger
	dir       *datadir.Dir // nil in simulations, which call Assume instead of Load
	address   string
	transport *peer.Transport

	cacheBytes atomic.Uint64

	identityMu        sync.Mutex // serializes changes to identity and its file
	identity          atomic.Pointer[datadir.Identity]
	isNew             atomic.Bool                     // see IsNew
	candidate         atomic.Pointer[kvdv1.Candidate] // this node's offer to found a cluster, or nil
	lastServerRequest atomic.Pointer[serverRequest]   // latest contact by a server before this node joined
	started           time.Time

	viewMu      sync.Mutex // serializes changes to the cached node registry, and guards the callbacks
	view        atomic.Pointer[view]
	subscribers []func()
	onConflict  []func()

	reported sync.Map // maps a node ID to the address that the node reported in a Hello request
	gossiped sync.Map // maps a node ID to its latest gossip.Member
	outbound sync.Map // maps a node ID to an *outboundState
	inbound  *inboundStreams
	boots    bootLog
	clock    *clock.Cluster
}

// New returns a Manager that has no node identity yet. Load or Join assigns one.
func New(cfg Config) *Manager {
	m := &Manager{cfg: cfg, log: cfg.Logger, inbound: newInboundStreams(cfg.Clock.Now)}
	m.started = time.Now()
	m.boots.progressed = syncutil.NewSignal()
	m.clock = clock.NewCluster(cfg.Clock)
	t := cfg.Transport
	t.Members = m
	t.Clock = cfg.Clock
	m.transport = peer.New(t)
	return m
}

// Transport returns the connections to the other members. The caller of New must close it.
func (m *Manager) Transport() *peer.Transport { return m.transport }

// Clock returns the cluster's clock, which shows the median of the members' wall clocks. Code that
// deletes data or revokes access at a stored time must use it, so that one wrong local clock cannot
// make anything expire early.
func (m *Manager) Clock() *clock.Cluster { return m.clock }

// Load reads the node's identity and its cached version of the node registry from dir. It writes
// nothing.
func (m *Manager) Load(dir *datadir.Dir) error {
	m.dir = dir
	id, err := dir.LoadIdentity()
	if id == nil {
		return err
	}
	if id.Role != m.cfg.Role {
		return refused("%s belongs to a node with --role %s; start it with that role, or use an empty directory",
			dir.Path(), RoleName(id.Role))
	}
	m.identity.Store(id)
	if err := m.loadView(); err != nil {
		m.log.Warn("failed to load the member list; using the bootstrap and --join addresses", "err", err)
	}
	return nil
}

// withStartupTimeout applies Config.BootstrapTimeout, if it is set.
func (m *Manager) withStartupTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if m.cfg.BootstrapTimeout == 0 {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, m.cfg.BootstrapTimeout)
}

// Assume sets the node's identity without a data directory, so the Manager persists nothing.
// Simulations call it instead of Load.
func (m *Manager) Assume(id *datadir.Identity) { m.identity.Store(id) }

// SetAddress sets the gRPC address that the node advertises.
func (m *Manager) SetAddress(address string) { m.address = address }

// Address returns the gRPC address that the node advertises.
func (m *Manager) Address() string { return m.address }

// Identity returns the node's identity, or nil if it has none yet. The result must not be modified.
func (m *Manager) Identity() *datadir.Identity { return m.identity.Load() }

// NodeID returns the node's ID, or zero if it has yet to join.
func (m *Manager) NodeID() uint64 {
	if id := m.Identity(); id != nil {
		return id.NodeID
	}
	return 0
}

// Spec returns the cluster's founding members and settings, or nil if the node has no identity yet.
func (m *Manager) Spec() *kvdv1.ClusterSpec {
	if id := m.Identity(); id != nil {
		return id.Spec
	}
	return nil
}

// ClusterID returns the cluster's ID, or "" if the node has no identity yet.
func (m *Manager) ClusterID() string { return m.Spec().GetClusterId() }

// Self returns the identity that the node presents in peer RPCs.
func (m *Manager) Self() *kvdv1.Identity {
	self := &kvdv1.Identity{
		BootId:      m.cfg.BootID,
		Boots:       m.boots.own.Load(),
		Protocol:    compat.Protocol.Max,
		MinProtocol: compat.Protocol.Min,
		EntryFormat: compat.EntryFormat,
		Role:        m.cfg.Role,
	}
	if id := m.Identity(); id != nil {
		self.ClusterId = id.Spec.GetClusterId()
		self.NodeId = id.NodeID
		self.Incarnation = id.Incarnation()
	}
	return self
}

// SetCacheBytes sets the capacity for cached chunks, in bytes, that the node publishes in its
// registry record. If n is zero, the record keeps its current value.
func (m *Manager) SetCacheBytes(n uint64) { m.cacheBytes.Store(n) }

// record returns the registry record that describes this node's current configuration. A failure
// domain (such as the zone or rack) that is not configured keeps its registered value, so that
// accidentally omitting a flag does not cause replicas to move.
func (m *Manager) record() *kvdv1.NodeRecord {
	self := m.Self()
	registered := m.Node(self.GetNodeId())
	r := &kvdv1.NodeRecord{
		NodeId:      self.GetNodeId(),
		Incarnation: self.GetIncarnation(),
		Address:     m.address,
		Version:     m.cfg.Version,
		Host:        cmp.Or(m.cfg.Host, registered.GetHost()),
		HostId:      m.cfg.HostID,
		CacheBytes:  cmp.Or(m.cacheBytes.Load(), registered.GetCacheBytes()),
		Role:        m.cfg.Role,
		CacheId:     m.cfg.CacheID,
		Capacity:    m.cfg.Capacity,
		HasWriteDir: m.cfg.HasWriteDir,
	}
	if !m.cfg.NoZone {
		r.Zone = cmp.Or(m.cfg.Zone, registered.GetZone())
	}
	if !m.cfg.NoRack {
		r.Rack = cmp.Or(m.cfg.Rack, registered.GetRack())
	}
	return r
}

func sameFailureDomains(a, b *kvdv1.NodeRecord) bool {
	return a.GetZone() == b.GetZone() && a.GetRack() == b.GetRack() && a.GetHost() == b.GetHost()
}

// MarkOpened durably records that each of the node's initial replicas has stored its Raft hard
// state. On later starts, a replica without a hard state is then known to have lost its Raft log,
// and is not mistaken for one that has yet to be initialized.
func (m *Manager) MarkOpened() error {
	m.identityMu.Lock()
	defer m.identityMu.Unlock()
	id := *m.Identity()
	if id.Opened {
		return nil
	}
	id.Opened = true
	return m.saveIdentityLocked(&id)
}

// RewriteIdentity stores the node's identity again, in the newest format.
func (m *Manager) RewriteIdentity() error {
	m.identityMu.Lock()
	defer m.identityMu.Unlock()
	return m.saveIdentityLocked(m.Identity())
}

func (m *Manager) saveIdentity(id *datadir.Identity) error {
	m.identityMu.Lock()
	defer m.identityMu.Unlock()
	m.isNew.Store(true)
	return m.saveIdentityLocked(id)
}

// IsNew reports whether this process is the first that has the node's ID.
func (m *Manager) IsNew() bool { return m.isNew.Load() }

// saveIdentityLocked writes the identity to disk, and only then makes it visible to other
// goroutines.
func (m *Manager) saveIdentityLocked(id *datadir.Identity) error {
	if err := m.dir.SaveIdentity(id); err != nil {
		return err
	}
	m.identity.Store(id)
	return nil
}

// RandomID returns a random nonzero number.
func RandomID() uint64 {
	var b [8]byte
	_, _ = rand.Read(b[:]) // crypto/rand.Read never returns an error
	return max(binary.LittleEndian.Uint64(b[:]), 1)
}

func refused(format string, args ...any) error {
	return fmt.Errorf("%w: %w", ErrRefused, fmt.Errorf(format, args...))
}

func wrongCluster(format string, args ...any) error {
	return rpcerr.New(kvdv1.ErrorDetail_REASON_WRONG_CLUSTER, format, args...)
}

// retry calls f until it succeeds, returns ErrRefused, or ctx is done. If ctx is done, retry
// returns f's most recent error other than the cancellation itself. Failures are logged with msg
// every ten seconds, or sooner if the error changes.
func retry(ctx context.Context, log *slog.Logger, msg string, f func() error) error {
	var last error
	var logged string
	start := time.Now()
	loggedAt := start
	for {
		err := f()
		if err == nil || errors.Is(err, ErrRefused) {
			return err
		}
		if deadline, ok := ctx.Deadline(); ctx.Err() != nil || (ok && !time.Now().Before(deadline)) {
			return cmp.Or(last, err)
		}
		last = err
		if age := time.Since(loggedAt); age > 10*time.Second || (age > time.Second && err.Error() != logged) {
			log.Info(msg, "err", err)
			logged = err.Error()
			loggedAt = time.Now()
		}
		syncutil.Sleep(ctx, min(minBackoff+time.Since(start)/10, maxBackoff))
	}
}
