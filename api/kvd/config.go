package kvd

import (
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net"
	"time"

	"google.golang.org/grpc"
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
	// Stale reads return committed but possibly old state. Any replica can serve them. For a key that was
	// written through the cluster, they do not check whether another program has since changed the origin.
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
	// write there, and while a client with a wider grant writes inside the token's own. Changes fail likewise
	// in the directory of a writer with a narrower grant. Writable is implied in a namespace that an operator
	// has made writable.
	Writable bool
	// ClusterID is the ID of the expected cluster. By default it is learned from the endpoints.
	// Nodes of any other cluster reject requests with ErrWrongCluster. See client.Dial for successors.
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
	// RDMA device. Shared memory does not qualify. To check this, Dial connects to every node, and
	// waits for it to register its memory. Reads fail with ErrNoRDMA if a node later reaches a limit
	// of its device. While a link or device is down, the node is read over gRPC, never tcp.
	RequireRDMA bool
	// HostID identifies this host. Shared memory is tried for nodes with the same ID. The default
	// is detected.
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
	// One that leads to a node's gRPC port must add the header in docs/reference/compatibility.md.
	Connect func(addr string) (grpc.ClientConnInterface, error)

	// Logger gets the Client's records, each with the attribute sdk=kvd. If it is nil, they are discarded.
	Logger *slog.Logger

	// Requester is the ID under which the process has registered with its host's local cache, which then uses
	// that process's credentials for the origin. Leave it empty for a cluster.
	Requester string
}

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
