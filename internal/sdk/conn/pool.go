// Package conn manages a client's gRPC connections. It attaches credentials, binds requests to one
// cluster and classifies errors.
package conn

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/experimental"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/connpool"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// LogSource marks the SDK's records among those of the program that uses it.
var LogSource = slog.String("sdk", "kvd")

// maxMessageBytes limits the size of a gRPC message.
const maxMessageBytes = 64 << 20

// flowWindow is the flow control window for streams and connections. Fixing it at gRPC's maximum
// disables bandwidth estimation, whose frequent pings each cost the server as much as a small
// write.
const flowWindow = 16 << 20

// Config is the subset of core.Config that a Pool needs, with defaults already applied.
type Config struct {
	Endpoints           []string
	ClusterID           string
	Token, TokenFile    string
	AllowPlaintextToken bool
	TLS                 *tls.Config
	RootCAs             func() *x509.CertPool // see ReloadCAs; nil to use those of TLS
	ConnectTimeout      time.Duration
	Requester           string // sent as kvdv1.RequesterHeader, if set
	Dialer              func(ctx context.Context, addr string) (net.Conn, error)
	Connect             func(addr string) (grpc.ClientConnInterface, error)
	Logger              *slog.Logger
}

// Remote holds the gRPC clients for one address.
type Remote struct {
	Addr string
	// Epoch is the Pool's epoch when it made this Remote. The Remote's requests reach only the
	// cluster of that epoch.
	Epoch uint32

	KV         kvdv1.KVClient
	Blobs      kvdv1.BlobsClient
	Pieces     kvdv1.PiecesClient
	Holder     kvdv1.HolderClient
	Evictable  kvdv1.EvictableClient
	Cache      kvdv1.CacheClient
	Revisions  kvdv1.RevisionsClient
	WriteBack  kvdv1.WriteBackClient
	ServerCopy kvdv1.ServerCopyClient
	Access     kvdv1.AccessClient
	Cluster    kvdv1.ClusterClient
	Operator   kvdv1.OperatorClient
	Backup     kvdv1.BackupClient
	Gossip     kvdv1.GossipClient
	Integrity  kvdv1.IntegrityClient
	Monitor    kvdv1.MonitorClient
	// BulkHolder is like Holder, but spreads concurrent requests over several connections, and may send
	// one twice. Its calls take an attachment.Field.
	BulkHolder kvdv1.HolderClient
	// BulkEvictable is to Evictable what BulkHolder is to Holder.
	BulkEvictable kvdv1.EvictableClient

	cc      grpc.ClientConnInterface
	reach   *reachability // belongs to cc
	fetches fetchStreams
	bound   boundConn
}

// FromResult is like FromRPC for the status of one request in a stream, which may be a denial to wait for.
func (r *Remote) FromResult(ctx context.Context, err error) error {
	return FromRPC(r.Addr, r.bound.mark(ctx, r.bound.bearer.token(tokenCheckInterval), err))
}

// Ping makes a request that costs the node almost nothing, and reports whether it was answered.
func (r *Remote) Ping(ctx context.Context) bool { return ping(ctx, r.cc) }

func ping(ctx context.Context, cc grpc.ClientConnInterface) bool {
	_, err := healthpb.NewHealthClient(cc).Check(ctx, &healthpb.HealthCheckRequest{})
	return isResponse(err)
}

// Disconnect closes the current connection, which fails its requests. The next request opens another.
func (r *Remote) Disconnect() {
	if c := r.reach.socket.Load(); c != nil {
		_ = (*c).Close()
	}
}

// AnyCluster returns a client whose requests the node accepts whichever cluster it belongs to.
func (r *Remote) AnyCluster() kvdv1.AccessClient { return kvdv1.NewAccessClient(r.cc) }

// Pool holds one lazily opened connection per address. It is safe for concurrent use.
type Pool struct {
	Renewal *Renewal

	cfg        Config
	bearer     *bearer                 // nil if no token is configured
	binding    atomic.Pointer[binding] // replaced under mu
	mismatches sync.Map                // addresses already logged by LogMismatch
	relaying   atomic.Bool
	probes     syncutil.Group

	mu struct {
		sync.Mutex
		remotes map[string]*Remote
		closed  bool
	}
}

// NewPool returns an empty Pool. It fails if the token is invalid or cannot be read.
func NewPool(cfg Config) (*Pool, error) {
	b, err := newBearer(&cfg)
	if err != nil {
		return nil, err
	}
	p := &Pool{Renewal: NewRenewal(cfg.Logger), cfg: cfg, bearer: b}
	p.binding.Store(&binding{})
	p.mu.remotes = make(map[string]*Remote)
	return p, p.Bind(cfg.ClusterID)
}

// Get returns the connection to addr without waiting for it to be established.
func (p *Pool) Get(addr string) (*Remote, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.mu.closed {
		return nil, kvd.ErrClosed
	}
	if r := p.mu.remotes[addr]; r != nil {
		return r, nil
	}
	if err := p.cfg.CheckPlaintext(addr); err != nil {
		return nil, err
	}
	cc, err := p.connect(addr)
	if err != nil {
		return nil, fmt.Errorf("%w: cannot use endpoint %q: %v", kvd.ErrInvalid, addr, err)
	}
	dial := func(ctx context.Context) (*auxiliary, error) { return p.dialAuxiliary(ctx, addr) }
	reach := &reachability{auxiliaries: connpool.New(connpool.Process, dial)}
	p.mu.remotes[addr] = p.newRemote(addr, cc, reach, p.binding.Load())
	return p.mu.remotes[addr], nil
}

func (p *Pool) newRemote(addr string, cc grpc.ClientConnInterface, reach *reachability, b *binding) *Remote {
	bound := boundConn{cc, b, addr, p.Renewal, p.bearer}
	bulk := bound
	bulk.cc = bulkConn{ClientConnInterface: cc, reach: reach, primaryOnly: p.cfg.Connect != nil}
	return &Remote{
		Addr:       addr,
		Epoch:      b.epoch,
		cc:         cc,
		reach:      reach,
		bound:      bound,
		KV:         kvdv1.NewKVClient(bound),
		Access:     kvdv1.NewAccessClient(bound),
		Cluster:    kvdv1.NewClusterClient(bound),
		Operator:   kvdv1.NewOperatorClient(bound),
		Backup:     kvdv1.NewBackupClient(bound),
		Integrity:  kvdv1.NewIntegrityClient(bound),
		Gossip:     kvdv1.NewGossipClient(bound),
		Monitor:    kvdv1.NewMonitorClient(bound),
		Blobs:      kvdv1.NewBlobsClient(bound),
		Pieces:     kvdv1.NewPiecesClient(bound),
		Holder:     kvdv1.NewHolderClient(bound),
		BulkHolder: kvdv1.NewHolderClient(bulk),

		Evictable:     kvdv1.NewEvictableClient(bound),
		BulkEvictable: kvdv1.NewEvictableClient(bulk),
		Cache:         kvdv1.NewCacheClient(bound),
		Revisions:     kvdv1.NewRevisionsClient(bound),
		WriteBack:     kvdv1.NewWriteBackClient(bound),
		ServerCopy:    kvdv1.NewServerCopyClient(bound),
	}
}

func (p *Pool) connect(addr string) (grpc.ClientConnInterface, error) {
	if p.cfg.Connect != nil {
		return p.cfg.Connect(addr)
	}
	return p.newClient(addr, p.dial, p.transportCredentials())
}

func (p *Pool) transportCredentials() credentials.TransportCredentials {
	if p.cfg.TLS == nil {
		return insecure.NewCredentials()
	}
	return clientTLS{credentials.NewTLS(p.cfg.TLS), p.cfg.TLS, p.cfg.RootCAs}
}

func (p *Pool) newClient(
	addr string, dial func(context.Context, string) (net.Conn, error), creds credentials.TransportCredentials,
	overrides ...grpc.DialOption,
) (*grpc.ClientConn, error) {
	setup := &setupObserver{
		TransportCredentials: creds,
		dialer:               dial,
		checksPreface:        p.cfg.TLS != nil || slices.Contains(p.cfg.Endpoints, addr),
	}
	opts := []grpc.DialOption{
		grpc.WithTransportCredentials(setup),
		grpc.WithContextDialer(setup.dial),
		grpc.WithUnaryInterceptor(setup.interceptUnary),
		grpc.WithStreamInterceptor(setup.interceptStream),
		grpc.WithUserAgent("kvd-go"),
		grpc.WithPerRPCCredentials(compat.Header{}),
		// Only the caller knows which requests are safe to retry.
		grpc.WithDisableRetry(),
		grpc.WithDisableServiceConfig(),
		// Hosts often set https_proxy for internet access. It must not capture cluster traffic.
		grpc.WithNoProxy(),
		// Pings are rare, because a node answers those of thousands of idle clients, and patient,
		// because it may be short of CPU time. A host that has lost power is noticed sooner: gRPC also
		// makes the timeout the socket's TCP_USER_TIMEOUT, which applies to the kernel's keepalives.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{
			Time: time.Minute, Timeout: 20 * time.Second, PermitWithoutStream: true,
		}),
		grpc.WithInitialWindowSize(flowWindow), grpc.WithInitialConnWindowSize(flowWindow),
		grpc.WithWriteBufferSize(256 << 10), // fewer system calls for large values
		grpc.WithReadBufferSize(256 << 10), experimental.WithBufferPool(protoalias.Buffers),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay:  20 * time.Millisecond,
				Multiplier: 1.6,
				Jitter:     0.2,
				MaxDelay:   time.Second,
			},
			// Pool.dial limits the TCP handshake, which takes only the kernels. The handshakes of TLS
			// and HTTP/2 get longer, since starting them again would add to a busy host's load.
			MinConnectTimeout: 5 * p.cfg.ConnectTimeout,
		}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxMessageBytes), grpc.MaxCallSendMsgSize(maxMessageBytes)),
	}
	if p.bearer != nil {
		opts = append(opts, grpc.WithPerRPCCredentials(p.bearer))
	}
	if p.cfg.Requester != "" {
		opts = append(opts, grpc.WithPerRPCCredentials(requester(p.cfg.Requester)))
	}
	return grpc.NewClient("passthrough:///"+addr, append(opts, overrides...)...)
}

// Close closes all connections, which cancels their RPCs.
func (p *Pool) Close() {
	p.mu.Lock()
	remotes := p.mu.remotes
	p.mu.remotes = nil
	p.mu.closed = true
	p.mu.Unlock()
	for _, r := range remotes {
		if c, ok := r.cc.(io.Closer); ok {
			_ = c.Close() // fails only if already closed
		}
		r.reach.auxiliaries.Close()
	}
	p.probes.Close()
}

// A requester adds its value to each request as [kvdv1.RequesterHeader].
type requester string

func (r requester) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{kvdv1.RequesterHeader: string(r)}, nil
}

func (requester) RequireTransportSecurity() bool { return false }
