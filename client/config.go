package client

import (
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Config configures a Client. A zero field selects its default, so Endpoints alone is enough.
type Config struct {
	// Endpoints lists the gRPC addresses (host:port) of one or more nodes. The Client discovers the
	// rest. To use a URL without a cluster, leave it empty and import package client/local.
	Endpoints []string
	// Namespace is the name of the namespace to use. The default is "default".
	//
	// It can also be a URL such as s3://bucket/prefix, and keys are then relative to that. Dial returns
	// ErrDenied if the token has no grant on the URL, and ErrInvalid for a URL that the cluster is not set up
	// to reach, or that names an object. A URL without objects is an empty directory.
	Namespace string
	// Writable lets the Client write under its URL. Dial returns ErrDenied unless the token has a grant to
	// write there. Changes fail likewise under the URL of a grant or named namespace that lies inside the Client's.
	// Writable is implied in a namespace that has no origin, or that an operator has made writable.
	Writable bool
	// ClusterID is the ID of the expected cluster. By default it is learned from the endpoints.
	// Nodes of any other cluster reject requests with ErrWrongCluster. See Dial for successors.
	ClusterID string
	// ClientName identifies the client in server logs, in at most 256 bytes. The default is program@host:pid.
	ClientName string

	// Consistency applies to reads that do not specify one. See DefaultConsistency.
	Consistency Consistency
	// MaxAge is how long reads may miss that another program has replaced or deleted an object in the origin.
	// The default is one minute. They never miss a change from before Dial, nor a write through the namespace.
	//
	// Some calls ask the origin every time: List, reads of absent keys, and reads by a writable Client or in a
	// directory that another namespace writes. Reads of a dirty key, which the origin lacks, never ask it.
	//
	// While the origin is down, a call that has to ask it waits until its context is done, and then fails with
	// ErrOriginUnavailable. It never falls back on older data.
	MaxAge time.Duration

	// DialTimeout bounds Dial. It defaults to 30 s because all processes of a job may connect at once.
	DialTimeout time.Duration
	// ConnectTimeout bounds the first attempt to reach a node, and defaults to 2 s. Retries may allow longer.
	ConnectTimeout time.Duration
	// CallTimeout bounds calls whose context has no deadline. The default is 5 s.
	CallTimeout time.Duration

	// Token authenticates the client. Alternatively, TokenFile names a file that contains the
	// token; it is checked for changes at most once per second. At most one may be set.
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

	// Transport selects how values are read: "verbs" (RDMA), "shm" (shared memory), "tcp" or "grpc". The
	// default is "auto", which uses shm for nodes on the same host and verbs for others, falling back to tcp.
	// Nodes that do not offer the named transport are read over gRPC, which is logged and shown in Stats.
	Transport string
	// RequireRDMA makes Dial fail with ErrNoRDMA unless every reachable node can be read through an
	// RDMA device. Shared memory does not qualify. To check this, Dial connects to every node, and
	// waits for it to register its memory. Reads fail with ErrNoRDMA if a node later reaches a limit
	// of its device. While a link or device is down, the node is read over gRPC, never tcp.
	RequireRDMA bool
	// HostID identifies this host. Shared memory is tried for nodes with the same ID. The default
	// is detected.
	HostID string
	// ReadAheadBytes limits the memory that all open Readers together use to read ahead. The default
	// follows the machine: 128 MiB up to 16 cores, and 8 MiB for each core above that, if memory
	// allows. A quarter of it is enough for data that the nodes have. The rest is used only to hide the
	// latency of an origin.
	ReadAheadBytes int

	// Dialer, if set, opens the network connections for gRPC.
	Dialer func(ctx context.Context, addr string) (net.Conn, error)
	// Logger gets the Client's records, each with the attribute sdk=kvd. If it is nil, they are discarded,
	// except for one warning per process to [slog.Default] if the host has an RDMA device, but the program was
	// built without cgo or cannot load libibverbs.
	Logger *slog.Logger
}

// unwrap returns cfg in the form that package core takes.
func (cfg Config) unwrap() kvd.Config {
	return kvd.Config{
		Endpoints:           cfg.Endpoints,
		Namespace:           cfg.Namespace,
		Writable:            cfg.Writable,
		ClusterID:           cfg.ClusterID,
		ClientName:          cfg.ClientName,
		Consistency:         kvd.Consistency(cfg.Consistency),
		MaxAge:              cfg.MaxAge,
		DialTimeout:         cfg.DialTimeout,
		ConnectTimeout:      cfg.ConnectTimeout,
		CallTimeout:         cfg.CallTimeout,
		Token:               cfg.Token,
		TokenFile:           cfg.TokenFile,
		AllowPlaintextToken: cfg.AllowPlaintextToken,
		TLS:                 cfg.TLS,
		CAFile:              cfg.CAFile,
		RequireTLS:          cfg.RequireTLS,
		AllowPlaintextReads: cfg.AllowPlaintextReads,
		Transport:           cfg.Transport,
		RequireRDMA:         cfg.RequireRDMA,
		HostID:              cfg.HostID,
		ReadAheadBytes:      cfg.ReadAheadBytes,
		Dialer:              cfg.Dialer,
		Logger:              cfg.Logger,
	}
}

// FromEnv fills the unset fields of cfg from environment variables:
//
//   - KVD_ENDPOINTS is a comma-separated list of endpoints, as "kvd dev" prints it. There is no default.
//   - KVD_TOKEN or KVD_TOKEN_FILE provides the token.
//   - KVD_CA, KVD_CERT, KVD_KEY and KVD_SERVER_NAME enable TLS; see [TLSFiles]. KVD_CA also sets CAFile.
//   - KVD_TLS=1 enables TLS with the system's root certificates.
func FromEnv(cfg Config) (Config, error) {
	filled, err := core.FromEnv(core.Config{Config: cfg.unwrap()})
	cfg.Endpoints = filled.Endpoints
	cfg.Token = filled.Token
	cfg.TokenFile = filled.TokenFile
	cfg.TLS = filled.TLS
	cfg.CAFile = filled.CAFile
	return cfg, err
}

// Consistency is the guarantee that a read provides.
type Consistency uint8

// The levels of consistency.
const (
	// DefaultConsistency selects Config.Consistency. If that is not set either, reads are linearizable,
	// with one exception: while a namespace with an origin has no quorum, those outside the directories that
	// clients have written to go on, with the newest revisions and tags that the nodes know. That does not apply
	// to a writable namespace that is opened by name.
	DefaultConsistency Consistency = iota
	// Linearizable reads reflect every write that was acknowledged, or observed by another
	// linearizable read, before the read started.
	Linearizable
	// Stale reads return committed but possibly old state. Any replica can serve them. Config.MaxAge still limits
	// how long they miss a change in an origin, and checking a key that was written through the cluster needs a quorum.
	Stale
)

// String returns "default", "linearizable" or "stale".
func (level Consistency) String() string { return kvd.Consistency(level).String() }

// TLSFiles names the PEM files for a client's TLS configuration.
type TLSFiles struct {
	// CA contains the trusted root certificates. The default is the system pool. To have a Client
	// reload it when it changes, also set Config.CAFile.
	CA string
	// Cert and Key are the client certificate for mutual TLS. Set both or neither. They are
	// reloaded when the files change.
	Cert, Key string
	// ServerName is the name expected in node certificates. The default is the dialed host.
	ServerName string
}

// LoadTLS builds a TLS configuration from files. Any error that it returns matches [ErrInvalid].
func LoadTLS(f TLSFiles) (*tls.Config, error) { return core.LoadTLS(kvd.TLSFiles(f)) }
