package session

import (
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/rdma"
)

// Special values for Config.Transport.
const (
	TransportAuto = "auto"
	TransportGRPC = "grpc"
)

// Config configures a Cluster. Its fields, and their defaults, are those of core.Config.
type Config struct {
	conn.Config
	Namespace  string
	Writable   bool
	DerivedURL bool
	Targets    []string
	Timeline   *kvdv1.Timeline
	ClientName string

	Transport           string
	Providers           []rdma.Provider
	HostID              string
	RequireRDMA         bool
	RequireTLS          bool
	AllowPlaintextReads bool
	PoolBytes           int // limits the memory that the client registers for its own buffers

	DialTimeout        time.Duration
	CallTimeout        time.Duration
	OriginTimeout      time.Duration // may be zero
	StallTimeout       time.Duration
	RetryMin, RetryMax time.Duration

	Machine machine.Size
	Jitter  func(id uint64) float64
	Clock   interface{ Now() time.Time }
}

// NewBackoff returns an exponential backoff from first to limit, with jitter keyed by id.
func (c *Config) NewBackoff(id uint64, first, limit time.Duration) *backoff.Backoff {
	return &backoff.Backoff{Min: first, Max: limit, Jitter: func() float64 { return c.Jitter(id) }}
}

// A Cluster is a client's view of one namespace of a cluster. It is safe for concurrent use.
type Cluster struct {
	*Env
	Members    *Members
	Routes     *Routes
	Transports *Transports
	Loan       *Loan
	connector  *connector

	gets                        getLog
	reportsTo                   atomic.Uint64 // the node of ReportLoaders, or zero
	failedReports               atomic.Uint32 // moves ReportLoaders on to the next node
	waitWarning, blockedWarning rate.Sometimes
}

func newCluster(cfg Config, pool *conn.Pool) *Cluster {
	env := newEnv(cfg)
	transports := &Transports{cfg: &env.cfg}
	connector := &connector{Env: env, pool: pool, transports: transports}
	members := newMembers(connector)
	routes := &Routes{env: env, members: members}
	connector.members = members
	connector.routes = routes
	connector.drops = newDropWatcher(connector)
	c := &Cluster{Env: env, Members: members, Routes: routes, Transports: transports, connector: connector}
	c.Loan = &Loan{windowBytes: env.cfg.Machine.SaveBytes()}
	c.gets.unreported = syncutil.NewSignal()
	c.waitWarning.Interval = warningInterval
	c.blockedWarning.Interval = warningInterval
	return c
}

// ID returns the ID of the cluster.
func (c *Cluster) ID() string { return c.connector.pool.ClusterID() }

// Epoch returns how many times the client has moved on to a successor of its cluster. Log indexes,
// and so writer IDs, leases and the versions of records, have a meaning only within one epoch.
func (c *Cluster) Epoch() uint32 { return c.connector.pool.Epoch() }

// Renewal decides whether calls wait for new credentials.
func (c *Cluster) Renewal() *conn.Renewal { return c.connector.pool.Renewal }

// Permanent reports whether a call should stop retrying. If a node of another cluster has taken
// over one member's address, the call continues as long as other members may be reachable, or that
// cluster may be a successor.
func (c *Cluster) Permanent(err error) bool {
	if errors.Is(err, kvd.ErrWrongCluster) {
		if c.connector.awaitsSuccessor() {
			return false
		}
		return !slices.ContainsFunc(c.Members.All(), func(n *Node) bool { return n.Live() != nil || n.untried() })
	}
	return conn.Permanent(err)
}

// Close closes all sessions and connections and waits for the background goroutines.
func (c *Cluster) Close() error {
	if !c.Members.close() {
		return nil
	}
	flushReports(c.Members.Sessions())
	if c.gets.hasGets() {
		c.reportGets()
	}
	c.cancel()
	c.connector.pool.Close()
	err := c.Transports.close()
	c.tasks.Close()
	c.Loan.Close()
	return err
}
