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
	// other nodes. To use a URL without a cluster, leave Endpoints empty and import package
	// client/local.
	Endpoints []string
	// Namespace is the name of the namespace to use. The default is "default".
	//
	// Namespace can also be a URL, and keys are then relative to the URL. For example, under
	// s3://bucket/prefix, the key "a.jpg" names s3://bucket/prefix/a.jpg. A URL without objects is
	// an empty directory. Dial returns ErrDenied if the token has no grant on the URL. It returns
	// ErrInvalid if the cluster is not set up to reach the URL, or if the URL names an object.
	Namespace string
	// Writable lets the Client write under its URL. Dial returns ErrDenied unless the token has a
	// grant to write there.
	//
	// If the URL of another grant or of a named namespace lies inside the Client's URL, writes and
	// deletes under the inner URL also fail with ErrDenied. For example, a Client of s3://b/runs
	// cannot write "a/model.pt" if s3://b/runs/a is a named namespace.
	//
	// Writable is implied if the namespace has no origin, or if an operator has made the namespace
	// writable.
	Writable bool
	// ClusterID is the ID of the expected cluster. By default, the Client learns the ID from the
	// endpoints. Nodes of any other cluster reject requests with ErrWrongCluster. See Dial for what
	// happens when a cluster is replaced.
	ClusterID string
	// ClientName identifies the client in server logs and on the status page. It may have at most 256
	// bytes. The default is program@host:pid, with the value of KVD_JOB, if set, as the program.
	ClientName string

	// Consistency applies to reads that do not specify one. See DefaultConsistency.
	Consistency Consistency
	// MaxAge limits how long reads may return an old version of an object after another program has
	// replaced or deleted the object in the origin. The default is one minute, so an object that is
	// replaced at 12:00 may be read in its old version until 12:01. Reads always see the changes
	// that were made before Dial, and the writes that went through the namespace.
	//
	// Some calls ask the origin every time, whatever MaxAge is: List, reads of absent keys, reads
	// by a writable Client, and reads in a directory that another namespace writes to. Reads of a
	// dirty key never ask the origin, because the origin does not have the value yet.
	//
	// While the origin is down, a call that has to ask the origin waits until its context is done,
	// and then fails with ErrOriginUnavailable. The call never falls back on older data.
	MaxAge time.Duration

	// DialTimeout limits how long Dial takes. The default is as long as 30 s because all processes
	// of a job may connect at once.
	DialTimeout time.Duration
	// ConnectTimeout limits the first attempt to reach a node. The default is 2 s. Later attempts
	// may be given more time.
	ConnectTimeout time.Duration
	// CallTimeout bounds calls whose context has no deadline. The default is 5 s.
	CallTimeout time.Duration

	// Token authenticates the client. Alternatively, TokenFile names a file that contains the
	// token. The Client checks the file for changes at most once per second. At most one of the two
	// fields may be set.
	Token, TokenFile string
	// AllowPlaintextToken permits sending the token to non-loopback addresses without TLS. Anyone
	// who can eavesdrop on the network can then read the token.
	AllowPlaintextToken bool
	// TLS, if set, secures gRPC and the tcp transport. See LoadTLS.
	TLS *tls.Config
	// CAFile, if set together with TLS, names a PEM file whose certificates replace TLS.RootCAs.
	// The Client checks the file for changes before each new connection, so it keeps working after
	// the CA has been replaced.
	CAFile string
	// RequireTLS makes TLS mandatory. Unless AllowPlaintextReads is set, RequireTLS also disables
	// the transports that send values over the network unencrypted, such as verbs.
	RequireTLS          bool
	AllowPlaintextReads bool

	// Transport selects how values are read: "verbs" (RDMA), "shm" (shared memory), "tcp" or
	// "grpc". The default is "auto", which uses shm for nodes on the same host and verbs for other
	// nodes, and falls back to tcp. If a node does not offer the selected transport, the Client
	// reads from that node over gRPC, logs the fallback, and shows it in Stats.
	Transport string
	// RequireRDMA makes Dial fail with ErrNoRDMA unless every reachable node can be read through an
	// RDMA device. Shared memory does not count as RDMA. To check the requirement, Dial connects to
	// every node, and waits until each node has registered its memory.
	//
	// If a node later reaches a limit of its device, reads fail with ErrNoRDMA. While a node's link
	// or device is down, the Client reads from that node over gRPC, and never over tcp.
	RequireRDMA bool
	// HostID identifies this host. The Client tries shared memory for the nodes that have the same
	// host ID. By default, the Client detects the ID.
	HostID string
	// ReadAheadBytes limits the memory that all open Readers together use to read ahead. The
	// default depends on the machine: it is 128 MiB for up to 16 cores, and grows by 8 MiB for each
	// further core if the machine has enough memory. A quarter of the limit is enough to read data
	// that the nodes already have. Readers use the rest only to hide the latency of an origin.
	ReadAheadBytes int

	// Dialer, if set, opens the network connections for gRPC.
	Dialer func(ctx context.Context, addr string) (net.Conn, error)
	// Logger receives the Client's log records, each of which has the attribute sdk=kvd. If Logger
	// is nil, the records are discarded, with one exception. If the host has an RDMA device, but
	// the program was built without cgo or cannot load libibverbs, the process logs one warning to
	// [slog.Default].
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

// FromEnv returns a copy of cfg whose unset fields are filled from environment variables:
//
//   - KVD_ENDPOINTS is a comma-separated list of endpoints, as "kvd dev" prints it. There is no
//     default.
//   - KVD_TOKEN or KVD_TOKEN_FILE provides the token.
//   - KVD_CA, KVD_CERT, KVD_KEY and KVD_SERVER_NAME enable TLS; see [TLSFiles]. KVD_CA also sets
//     CAFile.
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
	// DefaultConsistency selects Config.Consistency. If Config.Consistency is not set either, reads
	// are linearizable, with one exception.
	//
	// The exception keeps datasets readable while a namespace with an origin has no quorum. Reads
	// outside the directories that clients have written to then continue, and use the newest
	// revisions and tags that the nodes know. For example, a job can still read a dataset that no
	// client has written to, although two of three servers are down. The exception does not apply
	// to a writable namespace that was opened by its name.
	DefaultConsistency Consistency = iota
	// Linearizable reads reflect every write that was acknowledged, or observed by another
	// linearizable read, before the read started.
	Linearizable
	// Stale reads return committed but possibly old state, and any replica can serve them. For
	// example, a stale Get right after a Put may return the previous value.
	//
	// In a namespace with an origin, Config.MaxAge still limits how long stale reads can miss a
	// change in the origin. Checking a key that was written through the cluster needs a quorum.
	Stale
)

// String returns "default", "linearizable" or "stale".
func (level Consistency) String() string { return kvd.Consistency(level).String() }

// TLSFiles names the PEM files for a client's TLS configuration.
type TLSFiles struct {
	// CA names the file with the trusted root certificates. The default is the system pool. To make
	// a Client reload the file when it changes, also set Config.CAFile.
	CA string
	// Cert and Key name the files with the client certificate and its private key, for mutual TLS.
	// Set both or neither. The files are reloaded when they change.
	Cert, Key string
	// ServerName is the name expected in node certificates. The default is the dialed host.
	ServerName string
}

// LoadTLS builds a TLS configuration from files. Any error that it returns matches [ErrInvalid].
func LoadTLS(f TLSFiles) (*tls.Config, error) { return core.LoadTLS(kvd.TLSFiles(f)) }
