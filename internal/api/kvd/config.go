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

// Consistency is the guarantee that a read provides. Package client documents the levels.
type Consistency uint8

// The levels of consistency.
const (
	DefaultConsistency Consistency = iota
	Linearizable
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
	// TransportGRPC disables READs.
	TransportGRPC = "grpc"
)

// IsOneSided reports whether the named transport reads a node's memory without the node's CPU.
// Over tcp, a thread of the node serves each READ.
func IsOneSided(transport string) bool { return transport == "verbs" || transport == "shm" }

// Config has the fields of client.Config, which documents them, and Connect.
type Config struct {
	Endpoints  []string
	Namespace  string
	Writable   bool
	ClusterID  string
	ClientName string

	Consistency Consistency
	MaxAge      time.Duration

	DialTimeout    time.Duration
	ConnectTimeout time.Duration
	CallTimeout    time.Duration

	Token, TokenFile    string
	AllowPlaintextToken bool
	TLS                 *tls.Config
	CAFile              string
	RequireTLS          bool
	AllowPlaintextReads bool

	Transport      string
	RequireRDMA    bool
	HostID         string
	ReadAheadBytes int

	Dialer func(ctx context.Context, addr string) (net.Conn, error)
	Logger *slog.Logger

	// Connect, if set, replaces gRPC connections entirely. A returned connection that implements io.Closer is
	// closed with the Client. It must add compat.Header to each request.
	Connect func(addr string) (grpc.ClientConnInterface, error)
}

// TLSFiles is the internal form of client.TLSFiles.
type TLSFiles struct {
	CA         string
	Cert, Key  string
	ServerName string
}
