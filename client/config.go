package client

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/internal/clock"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
)

// Consistency is the guarantee that a read provides.
type Consistency uint8

const (
	// DefaultConsistency selects Config.Consistency.
	DefaultConsistency Consistency = iota
	// Linearizable reads reflect every write that was acknowledged, or observed by another
	// linearizable read, before the read started.
	Linearizable
	// Session reads reflect this Client's own writes and never return older state than it has
	// already seen. Any sufficiently up-to-date replica can serve them.
	Session
	// Stale reads return committed but possibly old state.
	Stale
)

// String returns the name used in flags, logs and metrics.
func (l Consistency) String() string {
	switch l {
	case Linearizable:
		return "linearizable"
	case Session:
		return "session"
	case Stale:
		return "stale"
	default:
		return "default"
	}
}

// ParseConsistency is the inverse of [Consistency.String]. It maps "" to DefaultConsistency.
func ParseConsistency(s string) (Consistency, error) {
	for _, l := range []Consistency{Linearizable, Session, Stale} {
		if s == l.String() {
			return l, nil
		}
	}
	if s == "" || s == "default" {
		return DefaultConsistency, nil
	}
	return DefaultConsistency, fmt.Errorf("%w: consistency %q must be linearizable, session or stale", ErrInvalid, s)
}

// Special values for Config.Transport, which also accepts a provider name such as "shm" or "tcp".
const (
	// TransportAuto uses shm for nodes on the same host and verbs for others, falling back to tcp.
	TransportAuto = "auto"
	// TransportGRPC disables one-sided reads.
	TransportGRPC = "grpc"
)

// Config configures a Client. Only Endpoints is required.
type Config struct {
	// Endpoints lists the gRPC addresses (host:port) of one or more nodes. The Client discovers the
	// rest.
	Endpoints []string
	// Namespace is the namespace to use. The default is "default".
	Namespace string
	// ClusterID is the ID of the expected cluster. By default it is learned from the endpoints.
	// Nodes of any other cluster reject requests with ErrWrongCluster.
	ClusterID string
	// ClientName identifies the client in server logs. The default is program@host:pid.
	ClientName string

	// Transport selects how values are read: TransportAuto (the default), TransportGRPC or the name
	// of a provider. Nodes that do not offer the named provider are read over gRPC, which is logged
	// and counted in Stats.
	Transport string
	// RequireRDMA makes Dial fail with ErrNoRDMA unless every reachable node can be read through an
	// RDMA device. Shared memory does not qualify. If a device fails later, the node is read over
	// gRPC, never tcp, until the device recovers.
	RequireRDMA bool
	// Providers lists the available transports in order of preference. The default is shm, verbs
	// and tcp. Client.Close closes each rdma.Initiator that the Client created from these
	// providers.
	Providers []rdma.Provider
	// HostID identifies this host. Shared memory is tried for nodes with the same ID. The default
	// is shm.HostID().
	HostID string

	// Consistency applies to reads that do not specify one. The default is Linearizable.
	Consistency Consistency

	// Token authenticates the client. Alternatively, TokenFile names a file that contains the
	// token; it is checked for changes at most once per second. At most one may be set.
	Token, TokenFile string
	// AllowPlaintextToken permits sending the token to non-loopback addresses without TLS, which
	// exposes it to eavesdropping.
	AllowPlaintextToken bool
	// TLS, if set, secures gRPC and the tcp transport. See LoadTLS.
	TLS *tls.Config
	// RequireTLS makes TLS mandatory. Unless AllowPlaintextReads is set, it also disables
	// transports that send values over the network unencrypted, such as verbs.
	RequireTLS          bool
	AllowPlaintextReads bool

	// DialTimeout bounds Dial. It defaults to 30 s because all processes of a job may connect at
	// once. ConnectTimeout bounds the first attempt to reach a node and defaults to 2 s; retries
	// may allow longer.
	DialTimeout    time.Duration
	ConnectTimeout time.Duration
	// CallTimeout bounds calls whose context has no deadline. The default is 5 s.
	CallTimeout time.Duration
	// RetryMin and RetryMax bound the exponential backoff between attempts. The defaults are 2 ms
	// and 200 ms. If a node is overloaded, a put larger than 256 KiB waits longer: between RetryMax
	// and 8*RetryMax.
	RetryMin, RetryMax time.Duration
	// StallTimeout is how long a READ may be outstanding before its connection is replaced. Gets
	// avoid the stalled connection in the meantime. The default is 3 s.
	StallTimeout time.Duration
	// HedgeMin is the minimum time that a linearizable read waits for one voter's Raft term before
	// it also asks another voter. Lower values reduce tail latency at the cost of more READs. The
	// default is 1 ms.
	HedgeMin time.Duration

	// MaxLocations limits the number of keys whose address in a node's memory the Client remembers,
	// which saves an index lookup when they are read again. Each takes about 64 bytes, allocated on
	// demand. The default is 1<<22, and a negative value remembers none.
	MaxLocations int

	// ReadAheadBytes limits the memory that all open Readers together use to read ahead. The default
	// is 128 MiB. A quarter of it is enough for data that the nodes have. The rest is used only to hide
	// the latency of an origin.
	ReadAheadBytes int

	// Dialer, if set, opens the network connections for gRPC.
	Dialer func(ctx context.Context, addr string) (net.Conn, error)
	// Connect, if set, replaces gRPC connections entirely, for programs that run nodes in-process.
	// A returned connection that implements io.Closer is closed with the Client.
	Connect func(addr string) (grpc.ClientConnInterface, error)
	// Jitter returns a uniform value in [0, 1) that randomizes backoff. id identifies the shard or
	// node being retried, which lets simulations be deterministic. Jitter must be safe for
	// concurrent use. The default uses math/rand/v2.
	Jitter func(id uint64) float64

	Logger *slog.Logger // nil discards logs
	Clock  Clock        // nil uses the system clock
}

// Clock provides the time used to expire values and known addresses.
type Clock interface {
	Now() time.Time
}

// WithDefaults returns a copy of c with defaults for its unset fields. Dial calls it automatically.
func (c Config) WithDefaults() Config {
	if c.Namespace == "" {
		c.Namespace = "default"
	}
	if c.ClientName == "" {
		c.ClientName = defaultClientName()
	}
	if c.Transport == "" {
		c.Transport = TransportAuto
	}
	if c.Consistency == DefaultConsistency {
		c.Consistency = Linearizable
	}
	if c.HostID == "" {
		c.HostID = shm.HostID()
	}
	setDefault(&c.DialTimeout, 30*time.Second)
	setDefault(&c.ConnectTimeout, 2*time.Second)
	setDefault(&c.CallTimeout, 5*time.Second)
	setDefault(&c.RetryMin, 2*time.Millisecond)
	setDefault(&c.RetryMax, 200*time.Millisecond)
	setDefault(&c.StallTimeout, 3*time.Second)
	setDefault(&c.HedgeMin, time.Millisecond)
	setDefault(&c.MaxLocations, 1<<22)
	setDefault(&c.ReadAheadBytes, 128<<20)
	if c.Jitter == nil {
		c.Jitter = func(uint64) float64 { return rand.Float64() }
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.Clock == nil {
		c.Clock = clock.System
	}
	return c
}

func setDefault[T comparable](field *T, value T) {
	var zero T
	if *field == zero {
		*field = value
	}
}

// Validate checks the configuration. Any error that it returns matches [ErrInvalid].
func (c Config) Validate() error {
	if len(c.Endpoints) == 0 {
		return fmt.Errorf("%w: no endpoints: specify the host:port of at least one kvd node", ErrInvalid)
	}
	var errs []error
	if c.ReadAheadBytes < 0 {
		errs = append(errs, fmt.Errorf("%w: ReadAheadBytes must not be negative", ErrInvalid))
	}
	for _, e := range c.Endpoints {
		if _, _, err := net.SplitHostPort(e); err != nil {
			errs = append(errs, fmt.Errorf("%w: endpoint %q must be host:port (%v)", ErrInvalid, e, err))
		}
	}
	if c.Consistency > Stale {
		errs = append(errs, fmt.Errorf("%w: consistency %d must be Linearizable, Session or Stale",
			ErrInvalid, c.Consistency))
	}
	for _, d := range []struct {
		name  string
		value time.Duration
	}{
		{"DialTimeout", c.DialTimeout}, {"ConnectTimeout", c.ConnectTimeout}, {"CallTimeout", c.CallTimeout},
		{"RetryMin", c.RetryMin}, {"RetryMax", c.RetryMax}, {"HedgeMin", c.HedgeMin},
		{"StallTimeout", c.StallTimeout},
	} {
		if d.value < 0 {
			errs = append(errs, fmt.Errorf("%w: %s %v must not be negative", ErrInvalid, d.name, d.value))
		}
	}
	for _, e := range c.Endpoints {
		if err := c.connConfig().CheckPlaintext(e); err != nil {
			errs = append(errs, err)
		}
	}
	if c.Token != "" && c.TokenFile != "" {
		errs = append(errs, fmt.Errorf("%w: both a token and a token file (%s) are set; use only one",
			ErrInvalid, c.TokenFile))
	}
	if c.RequireTLS && c.TLS == nil {
		errs = append(errs, fmt.Errorf("%w: RequireTLS is set but TLS is not configured", ErrInvalid))
	}
	if c.RetryMin > c.RetryMax && c.RetryMax > 0 {
		errs = append(errs, fmt.Errorf("%w: RetryMin %v exceeds RetryMax %v", ErrInvalid, c.RetryMin, c.RetryMax))
	}
	return errors.Join(errs...)
}

func defaultClientName() string {
	host, err := os.Hostname()
	if err != nil {
		host = "unknown"
	}
	return fmt.Sprintf("%s@%s:%d", filepath.Base(os.Args[0]), host, os.Getpid())
}

func (c Config) connConfig() conn.Config {
	return conn.Config{
		Endpoints: c.Endpoints, ClusterID: c.ClusterID, ConnectTimeout: c.ConnectTimeout,
		Token: c.Token, TokenFile: c.TokenFile, AllowPlaintextToken: c.AllowPlaintextToken, TLS: c.TLS,
		Dialer: c.Dialer, Connect: c.Connect, Logger: c.Logger,
	}
}

func (c Config) sessionConfig() session.Config {
	return session.Config{
		Config: c.connConfig(), Namespace: c.Namespace, ClientName: c.ClientName,
		Transport: c.Transport, Providers: c.Providers, HostID: c.HostID,
		RequireRDMA: c.RequireRDMA, RequireTLS: c.RequireTLS, AllowPlaintextReads: c.AllowPlaintextReads,
		DialTimeout: c.DialTimeout, CallTimeout: c.CallTimeout, StallTimeout: c.StallTimeout,
		RetryMin: c.RetryMin, RetryMax: c.RetryMax, Jitter: c.Jitter, Clock: c.Clock,
	}
}
