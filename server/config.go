package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"google.golang.org/grpc/stats"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/internal/base/memory"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/server/internal/cache"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/membership"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
)

// The error returned by Start wraps one of these errors if an operator must fix the failure.
var (
	// ErrConfig indicates an invalid configuration.
	ErrConfig = errors.New("invalid configuration")
	// ErrRefused indicates that the node must not take part in the cluster with its current data
	// directory and configuration.
	ErrRefused = membership.ErrRefused
	// ErrLocked indicates that another process is using the data directory.
	ErrLocked = datadir.ErrLocked
	// ErrDataDir indicates that the data directory is inaccessible, corrupt or in an unknown
	// format.
	ErrDataDir = datadir.ErrInvalid
)

const (
	// MaxInlineLimit is the upper bound of Config.MaxInlineBytes.
	MaxInlineLimit = layout.MaxObjectSize - layout.HeaderSize - layout.MaxKeySize -
		layout.MaxAttributesSize - layout.MaxBlockSumsSize

	// DefaultShards is the default of Config.Shards. With three or five servers, the busiest leads
	// the same share as with twice as many. More shards slow down puts, because fewer of them share a
	// Raft message.
	DefaultShards = 8

	// minSnapshotRate is the lowest valid Config.SnapshotRate, in bytes per second. A slower
	// transfer could take so long that the Raft log entries following the snapshot are truncated
	// before it ends.
	minSnapshotRate = 64 << 10
)

// GossipConfig configures the gossip protocol, by which nodes learn about each other.
type GossipConfig = membership.GossipConfig

// MemoryBudget divides a node's memory among its components.
type MemoryBudget = memory.Budget

// Config configures a node. A zero field selects its default.
type Config struct {
	// Role says whether the node is a server, the default, or a cache node, which has no Raft
	// replicas. It is fixed for a data directory.
	Role kvdv1.Role
	// DataDir is the data directory. It is locked while the node runs.
	DataDir string
	// ListenAddr is the gRPC listen address. The default is 127.0.0.1:7400.
	ListenAddr string
	// AdvertiseAddr is the gRPC address that clients and other nodes dial, as HOST or HOST:PORT. It
	// defaults to ListenAddr, with a wildcard replaced by an address of this host.
	AdvertiseAddr string

	// Join lists nodes of the cluster as HOST or HOST:PORT, and may include this one. A name may
	// resolve to several nodes. If Join is empty and the data directory is new, the node runs
	// alone.
	Join []string
	// BootstrapExpect is the minimum number of nodes in Join needed to create a new cluster. All of
	// them must report an empty data directory. If BootstrapExpect is zero, the node can only join
	// an existing cluster. A cache node ignores it.
	BootstrapExpect int
	// BootstrapTimeout bounds each wait while bootstrapping or joining. By default there is no
	// limit.
	BootstrapTimeout time.Duration
	// BootstrapDelay is how long the nodes in Join wait before they create a cluster. If they have
	// all lost their data while other servers of their cluster still run, the wait lets those
	// servers contact them and prevent a second cluster. A server's attempts to make contact can be
	// three seconds apart.
	BootstrapDelay time.Duration
	// DuplicateTimeout is how long another process may claim this node's identity before this node
	// fails. It must exceed the 15 seconds after which peers close the streams of a dead host. The
	// default is 20 seconds.
	DuplicateTimeout time.Duration

	// Shards is the number of shards, and Replication the number of replicas of each. Both are
	// fixed when the cluster is created. The defaults are DefaultShards and 3.
	Shards, Replication uint32
	// Zone, Rack and Host are the node's failure domains, from largest to smallest. The replicas of
	// a shard are spread across them. An empty field keeps the value that the cluster has recorded
	// for this node.
	Zone, Rack, Host string
	// NoZone and NoRack clear the zone and rack that the cluster has recorded for this node.
	NoZone, NoRack bool
	// ReplaceAfter is how long a node may be unreachable before its replicas are recreated on other
	// nodes. The default is 10 minutes.
	ReplaceAfter time.Duration
	// DisableBalancing stops this node, while it leads the meta group, from moving replicas and
	// leaders to even out load. Repairs, drains and Rebalance requests still take effect.
	DisableBalancing bool

	// Memory sizes the node's caches and queues. If it is zero, each has an independent default.
	// Limiting the Go heap is left to the program that embeds the node; see Node.ShedLoad.
	Memory MemoryBudget
	// ArenaBytes limits the size of the arena. The default is Memory.Arena, or else 1 GiB.
	ArenaBytes uint64
	// ArenaLimit, if set, returns a further limit on the arena, which may change while the node runs. See
	// arena.Config.Limit.
	ArenaLimit func() uint64
	// Prefault makes the node take all of ArenaBytes from the host in the background after it has
	// started, so that jobs do not wait for page faults. It cannot be combined with ArenaLimit.
	Prefault bool
	// MaxRegionBytes limits the size of one memory region. The default is 64 MiB.
	MaxRegionBytes uint64
	// HugePages requests huge pages for the arena.
	HugePages bool
	// MemoryReuseDelay is how long freed memory stays unused, so that clients' direct reads of it
	// can finish. The default is 10 seconds.
	MemoryReuseDelay time.Duration
	// CacheBytes is the size of the storage engine's block cache. The default is Memory.BlockCache,
	// or else 64 MiB.
	CacheBytes int64
	// MaxInlineBytes limits the size of a value in one Raft log entry. Clients split larger values
	// into chunks. The default is 1 MiB.
	MaxInlineBytes int
	// MinFreeDisk is the free disk space, in bytes, below which writes are rejected. They resume at
	// 1.5 times that amount. The default is 256 MiB.
	MinFreeDisk uint64
	// LogReserveBytes is the further space that a server's copies of written data leave free for
	// its Raft logs. The default is what the logs of all shards retain; see LogRetainBytes.
	LogReserveBytes uint64
	// LockTTL is how long a client's locks last if it does not renew them. The default is 30
	// seconds.
	LockTTL time.Duration
	// ChunkGrace is how long the chunks of an overwritten value, or of a large value that a client
	// never finished writing, are kept. The default is 1 minute.
	ChunkGrace time.Duration
	// Copies is the number of nodes that must have a large value of a writable cache namespace on
	// disk before the write is acknowledged: 2, which is the default, or 3. A smaller cluster keeps
	// a copy on each node.
	Copies int
	// PieceChunks limits the number of chunks in a piece. The default is the maximum, 64.
	PieceChunks int
	// FlushTimeout is how long [Node.Flush] waits for uploads that make no progress, and for
	// connected clients that do not write. The default is 30 seconds.
	FlushTimeout time.Duration
	// StopTimeout limits the steps of [Node.Shutdown] that follow the flush. The default is 15 seconds.
	StopTimeout time.Duration
	// Requesters, if set, makes the node read origins through the store of the requester that a client
	// names. Any client may name any requester, so it is only for a single node that has a single user.
	Requesters *origin.Requesters
	// OriginRequestLifetime is how long an origin may still apply an upload or deletion after the
	// node's request has timed out. The node waits that long before it sends the key's next write,
	// which the delayed request could otherwise overwrite. The default is one minute.
	OriginRequestLifetime time.Duration
	// EagerPruning makes the node remove the records of uploaded deletes within a second, instead of
	// in large batches. It is for tests, few of which delete enough for a batch.
	EagerPruning bool
	// IdleTime is how long a finished job's namespace, records and written directories stay. It is for tests.
	// The default is one hour.
	IdleTime time.Duration

	// Stores are the object stores and directory trees in which the origins of cache namespaces can
	// be. All nodes must have the same URLs, and the same data under them.
	Stores []origin.Store
	// State, if set, is where the cluster saves its cache namespaces, tokens and tags, as
	// a URL. A new cluster starts from what is saved there. A node without this setting uses
	// the location that its cluster has recorded.
	State string
	// StateLease is the duration of the lease, stored under State, that lets only one cluster
	// upload to the origins. A cluster that replaces a failed one waits this long before it starts
	// to upload. The default is 15 seconds.
	StateLease time.Duration
	// DiskCacheDirs hold the cached chunks of cache namespaces, one directory per drive. By default
	// it is inside DataDir.
	DiskCacheDirs []string
	// DiskCacheBytes limits the cached data in each directory. The default is 80% of the
	// directory's volume, or half of it inside DataDir.
	DiskCacheBytes uint64
	// DiskCacheLimit, if set, returns a further limit on the bytes in each directory, which may change
	// while the node runs. It must be safe for concurrent use.
	DiskCacheLimit func() uint64
	// EvictableRecordBytes, if positive, limits the total size of the keys and records in the namespaces
	// that evict. Otherwise only their quotas and the free space of DataDir do.
	EvictableRecordBytes int64
	// WriteDirs hold the large values of writable cache namespaces, one directory per drive. They
	// are locked while the node runs. The default is DataDir.
	WriteDirs []string
	// WriteBufferBytes limits the memory that buffers the large values of writable cache namespaces
	// until they are written to a drive. The default is half of the memory set aside for temporary
	// read buffers.
	WriteBufferBytes uint64

	// TickInterval is Raft's unit of time. The default is 100 ms.
	TickInterval time.Duration
	// ElectionTicks is the minimum Raft election timeout, in ticks. The actual timeout is random,
	// up to twice as long. The default is 10.
	ElectionTicks int
	// QuiesceTicks is for how many ticks a Raft group must be idle before it stops sending Raft
	// heartbeats and relies on the node-level heartbeats that all groups share. The default is
	// ElectionTicks. A negative value disables quiescence.
	QuiesceTicks int
	// LogRetainEntries and LogRetainBytes limit the applied Raft log that each shard keeps. A
	// follower that falls further behind needs a snapshot. As long as that follower responds,
	// however, the log may exceed these limits and grow to the size of the shard. LogRetainEntries
	// defaults to 16384. LogRetainBytes defaults to 512 MiB divided by Shards, but at least 4 MiB.
	LogRetainEntries, LogRetainBytes uint64
	// SnapshotRate limits the node's Raft snapshot traffic in each direction, in bytes per second.
	// The default follows Memory.Machine. A negative value removes the limit.
	SnapshotRate int64

	// Providers are the read transports that expose the node's memory, in the order in which
	// clients should prefer them.
	Providers []rdma.Provider
	// HostID identifies the host. Processes with the same HostID can share memory.
	HostID string
	// TransportsByDefault indicates that the user did not choose Providers, so an unavailable
	// provider causes no warning.
	TransportsByDefault bool
	// RequireRDMA makes Start fail unless an RDMA device can register all of ArenaBytes.
	RequireRDMA bool

	Gossip GossipConfig
	TLS    TLSConfig
	Auth   AuthConfig

	// Version is the software version reported to operators.
	Version string

	// Listen and Dial replace TCP for gRPC traffic. Tests use in-memory connections.
	Listen func(network, addr string) (net.Listener, error)
	Dial   func(ctx context.Context, addr string) (net.Conn, error)

	FS          vfs.FS // file system of the storage engine
	DiskCacheFS vfs.FS // file system of the cached chunks
	Clock       clock.Clock
	Logger      *slog.Logger

	// RPCStats, if set, observes the RPCs that the node serves. Tests count messages with it.
	RPCStats stats.Handler
}

func (c Config) withDefaults() Config {
	c.ListenAddr = cmp.Or(c.ListenAddr, "127.0.0.1:7400")
	// BootstrapExpect, the number of servers that form a new cluster, does not apply to a node that
	// only caches data. Such a node ignores the setting instead of rejecting it, so that all nodes
	// can share one configuration.
	if c.isCache() {
		c.BootstrapExpect = 0
	}
	c.DuplicateTimeout = cmp.Or(c.DuplicateTimeout, 20*time.Second)
	c.Shards = cmp.Or(c.Shards, DefaultShards)
	c.Replication = cmp.Or(c.Replication, 3)
	c.ReplaceAfter = cmp.Or(c.ReplaceAfter, 10*time.Minute)
	c.ArenaBytes = cmp.Or(c.ArenaBytes, c.Memory.Arena, 1<<30)
	c.MaxRegionBytes = cmp.Or(c.MaxRegionBytes, rdma.DefaultRegionSize)
	c.MemoryReuseDelay = cmp.Or(c.MemoryReuseDelay, 10*time.Second)
	c.CacheBytes = cmp.Or(c.CacheBytes, int64(c.Memory.BlockCache), 64<<20)
	c.MaxInlineBytes = cmp.Or(c.MaxInlineBytes, 1<<20)
	c.MinFreeDisk = cmp.Or(c.MinFreeDisk, 256<<20)
	c.OriginRequestLifetime = cmp.Or(c.OriginRequestLifetime, time.Minute)
	c.FlushTimeout = cmp.Or(c.FlushTimeout, 30*time.Second)
	c.StopTimeout = cmp.Or(c.StopTimeout, 15*time.Second)
	c.State = canonicalURL(c.State)
	c.StateLease = cmp.Or(c.StateLease, 15*time.Second)
	c.LockTTL = cmp.Or(c.LockTTL, 30*time.Second)
	c.ChunkGrace = cmp.Or(c.ChunkGrace, time.Minute)
	c.IdleTime = cmp.Or(c.IdleTime, time.Hour)
	c.Copies = cmp.Or(c.Copies, 2)
	c.PieceChunks = cmp.Or(c.PieceChunks, layout.PieceChunks)
	c.TickInterval = cmp.Or(c.TickInterval, 100*time.Millisecond)
	c.ElectionTicks = cmp.Or(c.ElectionTicks, 10)
	c.QuiesceTicks = cmp.Or(c.QuiesceTicks, c.ElectionTicks)
	c.LogRetainBytes = cmp.Or(c.LogRetainBytes, max(4<<20, (512<<20)/uint64(c.Shards)))
	c.SnapshotRate = cmp.Or(c.SnapshotRate, c.Memory.Machine.SnapshotRate())
	c.FS = cmp.Or(c.FS, fsutil.Private)
	c.Clock = cmp.Or(c.Clock, clock.System)
	c.Logger = cmp.Or(c.Logger, slog.Default())
	if c.Listen == nil {
		c.Listen = net.Listen
	}
	return c
}

// canonicalURL returns an invalid URL unchanged, for Validate to reject.
func canonicalURL(raw string) string {
	if url, err := objecturl.ParseDir(raw); err == nil {
		return url
	}
	return raw
}

// Validate checks the configuration with its defaults applied. Any error wraps ErrConfig.
func (c Config) Validate() error {
	c = c.withDefaults()
	arenaConfig := arena.Config{
		Shards:         c.Shards,
		LimitBytes:     c.ArenaBytes,
		MaxRegionBytes: c.MaxRegionBytes,
		ReuseDelay:     c.MemoryReuseDelay,
	}
	return configError(cmp.Or(c.validateNode(), c.validateLimits(), c.stateSettings().Validate(),
		c.Auth.Validate(c.TLS, max(c.BootstrapExpect, len(c.Join))), arenaConfig.Validate()))
}

// checkFixed rejects settings that differ from the values fixed at cluster bootstrap. It must run
// before defaults are applied to c, so that it can skip the fields that the user left unset.
func (c Config) checkFixed(m *kvdv1.ClusterSpec) error {
	check := func(flag string, want, have uint32) error {
		if want == 0 || want == have {
			return nil
		}
		return fmt.Errorf("--%s is %d, but the cluster was created with %d; remove the setting, "+
			"or restore a backup into a new cluster to change it", flag, want, have)
	}
	return configError(cmp.Or(check("shards", c.Shards, m.GetShards()),
		check("replication", c.Replication, max(m.GetReplication(), m.GetTargetReplication()))))
}

// configError wraps a non-nil error in ErrConfig.
func configError(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w: %w", ErrConfig, err)
}

func (c Config) validateNode() error {
	switch {
	case c.BootstrapExpect < 0:
		return fmt.Errorf("--bootstrap-expect %d must be positive", c.BootstrapExpect)
	case c.isCache() && len(c.Join) == 0:
		return errors.New("--role cache requires --join with the addresses of the servers")
	case c.BootstrapExpect > 1 && len(c.Join) == 0:
		return errors.New("--bootstrap-expect requires --join with the addresses of the nodes")
	case c.DataDir == "":
		return errors.New("--data-dir is required")
	case (c.NoZone && c.Zone != "") || (c.NoRack && c.Rack != ""):
		return errors.New("cannot both set and clear the zone or rack")
	}
	for _, s := range c.Stores {
		if s.MessagesInErrors {
			return fmt.Errorf("the errors of object store %s would show its messages to clients; log them instead", s.URL)
		}
	}
	for _, addr := range c.Join {
		if _, _, err := membership.SplitJoinAddress(addr); err != nil {
			return err
		}
	}
	if c.AdvertiseAddr != "" {
		if host, _, err := membership.SplitJoinAddress(c.AdvertiseAddr); err != nil || net.ParseIP(host).IsUnspecified() {
			return fmt.Errorf("--advertise address %q must be a reachable HOST or HOST:PORT", c.AdvertiseAddr)
		}
	}
	for name, value := range map[string]string{"zone": c.Zone, "rack": c.Rack, "host": c.Host} {
		if len(value) > meta.MaxNodeText {
			return fmt.Errorf("%s name has %d bytes, but the limit is %d", name, len(value), meta.MaxNodeText)
		}
	}
	for name, addr := range map[string]string{"listen": c.ListenAddr, "gossip-listen": c.Gossip.Listen} {
		if _, _, err := net.SplitHostPort(addr); addr != "" && err != nil {
			return fmt.Errorf("--%s address %q must be HOST:PORT, such as 10.0.0.1:7400", name, addr)
		}
	}
	return nil
}

func (c Config) validateLimits() error {
	switch {
	case c.Shards > datadir.MaxShards:
		return fmt.Errorf("--shards %d must be between 1 and %d", c.Shards, datadir.MaxShards)
	case c.Replication%2 == 0 || c.Replication > datadir.MaxReplication:
		return fmt.Errorf("--replication %d must be 1, 3, 5 or 7", c.Replication)
	case c.Copies < 2 || c.Copies > 3:
		return fmt.Errorf("--copies %d must be 2 or 3", c.Copies)
	case c.PieceChunks < 1 || c.PieceChunks > layout.PieceChunks:
		return fmt.Errorf("--piece-chunks %d must be between 1 and %d", c.PieceChunks, layout.PieceChunks)
	case c.OriginRequestLifetime < 0:
		return fmt.Errorf("origin request lifetime %v must not be negative", c.OriginRequestLifetime)
	case c.StateLease < time.Second:
		return fmt.Errorf("--state-lease %v must be at least 1s", c.StateLease)
	case c.LockTTL != 0 && c.LockTTL < time.Second:
		return fmt.Errorf("--lock-ttl %v must be at least 1s", c.LockTTL)
	case c.ChunkGrace != 0 && c.ChunkGrace < time.Millisecond:
		return fmt.Errorf("chunk grace period %v must be at least 1ms", c.ChunkGrace)
	case c.MaxInlineBytes < 0 || c.MaxInlineBytes > MaxInlineLimit:
		return fmt.Errorf("inline size limit %d must be between 1 and %d bytes", c.MaxInlineBytes, MaxInlineLimit)
	case c.ElectionTicks < 3:
		return fmt.Errorf("election timeout of %d ticks must be at least 3", c.ElectionTicks)
	case c.SnapshotRate > 0 && c.SnapshotRate < minSnapshotRate:
		return fmt.Errorf("--snapshot-rate %d must be at least %d bytes per second, or 0 for no limit",
			c.SnapshotRate, minSnapshotRate)
	case c.TickInterval < time.Millisecond:
		return fmt.Errorf("tick interval %v must be at least 1ms", c.TickInterval)
	}
	return nil
}

// sharedSettings returns the settings that must be the same on all nodes, by flag name. It omits
// the parameters of stores, because nodes may reach one at different endpoints.
func (c Config) sharedSettings() map[string]string {
	var stores []string
	for _, s := range c.Stores {
		stores = append(stores, s.URL)
	}
	slices.Sort(stores)
	return map[string]string{
		"auth":            string(cmp.Or(c.Auth.Mode, AuthOff)),
		"copies":          strconv.Itoa(c.Copies),
		"max-inline-size": strconv.Itoa(c.MaxInlineBytes),
		"store":           cmp.Or(strings.Join(stores, ","), "none"),
	}
}

func (c Config) isCache() bool { return c.Role == kvdv1.Role_ROLE_CACHE }

// cacheID returns the ID that a cache node requests when it joins, which determines the chunks that
// it caches. It returns zero for a server.
func (c Config) cacheID() uint64 {
	if !c.isCache() {
		return 0
	}
	return cache.ShareID(c.Host, c.ListenAddr)
}
