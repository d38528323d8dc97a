package client

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/tuning"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
)

// Consistency is the guarantee that a read provides.
type Consistency uint8

const (
	// DefaultConsistency selects Config.Consistency. If that is not set either, reads are linearizable,
	// with one exception: while a cache namespace has no quorum, those outside the directories that clients
	// have written to go on, with the newest revisions and tags that the nodes know. That does not apply to
	// a writable namespace that is opened by name.
	DefaultConsistency Consistency = iota
	// Linearizable reads reflect every write that was acknowledged, or observed by another
	// linearizable read, before the read started.
	Linearizable
	// Stale reads return committed but possibly old state. Any replica can serve them.
	Stale
)

// String returns the name used in flags, logs and metrics.
func (l Consistency) String() string {
	switch l {
	case Linearizable:
		return "linearizable"
	case Stale:
		return "stale"
	default:
		return "default"
	}
}

// ParseConsistency is the inverse of [Consistency.String]. It maps "" to DefaultConsistency.
func ParseConsistency(s string) (Consistency, error) {
	for _, l := range []Consistency{Linearizable, Stale} {
		if s == l.String() {
			return l, nil
		}
	}
	if s == "" || s == "default" {
		return DefaultConsistency, nil
	}
	return DefaultConsistency, fmt.Errorf("%w: consistency %q must be linearizable or stale", ErrInvalid, s)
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
	//
	// It can also be a URL such as s3://bucket/prefix, and keys are then relative to that. Dial returns
	// ErrDenied if the token has no grant on the URL, and ErrInvalid for a URL that the cluster is not set up
	// to reach, or that names an object. A URL without objects is an empty directory.
	Namespace string
	// Writable lets the Client write under its URL. Dial returns ErrDenied unless the token has a grant to
	// write there, and while a client with another grant writes to any part of it. Writable is implied in a
	// namespace that an operator has made writable.
	Writable bool
	// ClusterID is the ID of the expected cluster. By default it is learned from the endpoints.
	// Nodes of any other cluster reject requests with ErrWrongCluster. See [Dial] for successors.
	ClusterID string
	// Timeline, if set, makes the Client stand in for the one that was opened on it, so
	// that it is fenced whenever that one would be. It is for programs that dial again on behalf of a
	// job that keeps running.
	Timeline Timeline
	// ClientName identifies the client in server logs. The default is program@host:pid.
	ClientName string

	// Transport selects how values are read: TransportAuto (the default), TransportGRPC or the name
	// of a provider. Nodes that do not offer the named provider are read over gRPC, which is logged
	// and counted in Stats.
	Transport string
	// RequireRDMA makes Dial fail with ErrNoRDMA unless every reachable node can be read through an
	// RDMA device. Shared memory does not qualify. If a device fails later, the node is read over
	// gRPC, never tcp, until the device recovers. To check this, Dial connects to every node.
	RequireRDMA bool
	// Providers lists the available transports in order of preference. The default is shm, verbs
	// and tcp. Client.Close closes each rdma.Initiator that the Client created from these
	// providers.
	Providers []rdma.Provider
	// HostID identifies this host. Shared memory is tried for nodes with the same ID. The default
	// is shm.HostID().
	HostID string

	// Consistency applies to reads that do not specify one. See [DefaultConsistency].
	Consistency Consistency
	// TTL is how long reads in a cache namespace may miss a change that another program has made in the
	// origin. The default is one minute. They never miss one from before Dial, nor a write through the
	// namespace. A writable Client, and any in a directory that another namespace writes, asks
	// the origin each time that it reads a key, unless the key is dirty.
	//
	// While the origin is down, reads use what was written through the namespace or what the Client last
	// saw, and log a warning. The next write of such a key is uploaded only if that turns out to be right.
	TTL time.Duration

	// Token authenticates the client. Alternatively, TokenFile names a file that contains the
	// token; it is checked for changes at most once per second. At most one may be set. A new token
	// must grant all of the Client's namespace. With a narrower one, calls return ErrDenied, so dial again.
	Token, TokenFile string
	// AllowPlaintextToken permits sending the token to non-loopback addresses without TLS, which
	// exposes it to eavesdropping.
	AllowPlaintextToken bool
	// TLS, if set, secures gRPC and the tcp transport. See LoadTLS.
	TLS *tls.Config
	// CAFile, if set with TLS, names a PEM file whose certificates replace TLS.RootCAs. Each new connection
	// checks it for changes, so that the Client outlasts a replacement of the CA.
	CAFile string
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

	// ReadAheadBytes limits the memory that all open Readers together use to read ahead. The default
	// follows the machine: 128 MiB up to 16 cores, and 8 MiB for each core above that, if memory
	// allows. A quarter of it is enough for data that the nodes have. The rest is used only to hide the
	// latency of an origin.
	ReadAheadBytes int

	// Dialer, if set, opens the network connections for gRPC.
	Dialer func(ctx context.Context, addr string) (net.Conn, error)
	// Connect, if set, replaces gRPC connections entirely, for programs that run nodes in-process.
	// A returned connection that implements io.Closer is closed with the Client.
	Connect func(addr string) (grpc.ClientConnInterface, error)

	// Logger gets the Client's records, each with the attribute sdk=kvd. If it is nil, they are discarded.
	Logger *slog.Logger

	hiddenParams //nolint:unused // tuning.Of reaches it through an interface
}

type hiddenParams = tuning.Hidden //nolint:unused // see Config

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
	if c.HostID == "" {
		c.HostID = shm.HostID()
	}
	setDefault(&c.DialTimeout, 30*time.Second)
	setDefault(&c.ConnectTimeout, 2*time.Second)
	setDefault(&c.CallTimeout, 5*time.Second)
	setDefault(&c.TTL, time.Minute)
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	params := tuning.Of(&c)
	params.SetDefaults()
	setDefault(&c.ReadAheadBytes, params.Machine.ClientBytes())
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
	if len(c.Endpoints) == 0 && tuning.Of(&c).Direct == nil {
		return fmt.Errorf("%w: no endpoints: specify the host:port of at least one kvd node", ErrInvalid)
	}
	var errs []error
	if err := objecturl.CheckName(c.Namespace); err != nil {
		errs = append(errs, fmt.Errorf("%w namespace: %w", ErrInvalid, err))
	}
	if c.ReadAheadBytes < 0 {
		errs = append(errs, fmt.Errorf("%w: ReadAheadBytes must not be negative", ErrInvalid))
	}
	for _, e := range c.Endpoints {
		if _, _, err := net.SplitHostPort(e); err != nil {
			errs = append(errs, fmt.Errorf("%w: endpoint %q must be host:port (%v)", ErrInvalid, e, err))
		}
	}
	if _, err := conn.ParseTimeline(c.Timeline); err != nil {
		errs = append(errs, err)
	}
	if c.Consistency > Stale {
		errs = append(errs, fmt.Errorf("%w: consistency %d must be Linearizable or Stale",
			ErrInvalid, c.Consistency))
	}
	for _, d := range []struct {
		name  string
		value time.Duration
	}{
		{"DialTimeout", c.DialTimeout}, {"ConnectTimeout", c.ConnectTimeout}, {"CallTimeout", c.CallTimeout},
		{"TTL", c.TTL},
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
		Endpoints:           c.Endpoints,
		ClusterID:           c.ClusterID,
		ConnectTimeout:      c.ConnectTimeout,
		Token:               c.Token,
		TokenFile:           c.TokenFile,
		AllowPlaintextToken: c.AllowPlaintextToken,
		TLS:                 c.TLS,
		RootCAs:             conn.ReloadCAs(c.CAFile, c.TLS),
		Requester:           tuning.Of(&c).Requester,
		Dialer:              c.Dialer,
		Connect:             c.Connect,
		Logger:              c.Logger,
	}
}

func (c Config) sessionConfig() session.Config {
	params := tuning.Of(&c)
	timeline, _ := conn.ParseTimeline(c.Timeline) // checked by Validate
	return session.Config{
		Config:              c.connConfig(),
		Namespace:           c.Namespace,
		Writable:            c.Writable,
		DerivedURL:          params.DerivedURL,
		Targets:             params.Targets,
		Timeline:            timeline,
		ClientName:          c.ClientName,
		Transport:           c.Transport,
		Providers:           c.Providers,
		HostID:              c.HostID,
		RequireRDMA:         c.RequireRDMA,
		RequireTLS:          c.RequireTLS,
		AllowPlaintextReads: c.AllowPlaintextReads,
		DialTimeout:         c.DialTimeout,
		CallTimeout:         c.CallTimeout,
		StallTimeout:        params.StallTimeout,
		RetryMin:            params.RetryMin,
		RetryMax:            params.RetryMax,
		Machine:             params.Machine,
		Jitter:              params.Jitter,
		Clock:               params.Clock,
	}
}
