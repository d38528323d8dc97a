// Package grpcapi exposes a node's components as gRPC services.
//
// Every method has an access rule, and a method without one is denied. The interceptors apply the
// rule: they authenticate the caller, check that the request is addressed to this cluster and that
// the node is ready, and apply admission control. Rights in a namespace are checked by the
// component that receives the caller's auth.Principal.
//
// gRPC buffers a request before any interceptor runs, so callers are also authenticated as soon as
// their headers arrive. Until then, a connection may send little data and can be evicted; see conn.
package grpcapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"google.golang.org/grpc"
	"google.golang.org/grpc/experimental"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/reflection"
	"google.golang.org/grpc/stats"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/connlimit"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/audit"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/access/clientsession"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cache/jobs"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
	"github.com/kvd-io/kvd/server/internal/checkpoint/cleanup"
	"github.com/kvd-io/kvd/server/internal/checkpoint/holder"
	"github.com/kvd-io/kvd/server/internal/checkpoint/ownership"
	"github.com/kvd-io/kvd/server/internal/checkpoint/writeback"
	"github.com/kvd-io/kvd/server/internal/cluster/controller"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/membership"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/grpcapi/activity"
	"github.com/kvd-io/kvd/server/internal/kvstore/kv"
	"github.com/kvd-io/kvd/server/internal/kvstore/quota"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/kvstore/snapshot"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
	"github.com/kvd-io/kvd/server/internal/state"
	"github.com/kvd-io/kvd/storage/arena"
)

const (
	// maxStreams limits the concurrent RPCs on one connection. Further ones wait in the client.
	maxStreams = 1 << 16
	// maxHeaderBytes limits the size of a request's headers. With gRPC's default, every open stream
	// could hold 16 MiB of headers in memory.
	maxHeaderBytes = 64 << 10
	// handshakeTimeout limits how long a new connection may take to complete its handshake. With
	// gRPC's default, a client that sends nothing could delay shutdown by two minutes.
	handshakeTimeout = 10 * time.Second
	// streamGrace is how long Drain waits for streams to end.
	streamGrace = 500 * time.Millisecond
)

// Config configures a Server. All fields except Metrics, Stats and StreamWindowBytes are required.
type Config struct {
	Auth    *auth.Authenticator
	Limiter *admission.Limiter
	Audit   *audit.Log
	// Requesters is nil unless the node reads origins with the credentials of its clients.
	Requesters *origin.Requesters
	// IsCacheNode is set if the node never has a replica.
	IsCacheNode bool

	Activity *activity.Recorder
	Members  *membership.Manager
	Gossip   *membership.Gossip
	Exporter *clientsession.Exporter
	Disk     *datadir.DiskMonitor
	Stalls   *lifecycle.Stalls
	// StateLease says whether the cluster has loaded its saved state from the bucket. It is used
	// only once Life is ready.
	StateLease *meta.StateLease

	// StreamWindowBytes limits how much data a client may send on a stream before the server reads
	// it. The default is peer.WindowBytes.
	StreamWindowBytes int32

	// The Server does not act on these settings. It only includes them in Status responses and in
	// backups.
	Version        string
	MaxInlineBytes int
	ArenaBytes     uint64
	SharedSettings map[string]string

	Life    *lifecycle.State
	Clock   clock.Clock
	Logger  *slog.Logger
	Metrics prometheus.Registerer
	Traffic *traffic.Counters
	Stats   stats.Handler
}

// Backend holds the components behind the gRPC services that can be created only once the node's
// storage is open.
type Backend struct {
	KV         *kv.Service
	Queues     kv.Queues
	Cache      *readthrough.Server
	Revisions  *jobs.Service
	Evictable  kvdv1.EvictableServer
	WriteBack  *writeback.Service
	Access     *writeback.AccessMonitor
	Ownership  *ownership.Service
	Cleanup    *cleanup.Service
	Catalogs   *catalog.Store
	Pieces     kvdv1.PiecesServer
	Holder     *holder.Service
	State      *state.Service
	Sessions   *clientsession.Manager
	Quotas     *quota.Manager
	Meta       *meta.Client
	Registrar  *membership.Registrar
	Controller *controller.Controller
	Replicas   *replica.Manager
	Snapshots  *snapshot.Manager
	Integrity  kvdv1.IntegrityServer
	Host       *raft.Host
	Arena      *arena.Arena
}

// Server is a node's gRPC server.
type Server struct {
	cfg     Config
	started time.Time
	current atomic.Pointer[Backend]
	grpc    *grpc.Server // nil until Serve

	unauthenticated            *connlimit.Set // see maxUnauthenticated
	authLog, shedLog, panicLog *slog.Logger

	requests     *prometheus.CounterVec
	latency      *prometheus.HistogramVec
	authFailures *prometheus.CounterVec
	sheds        prometheus.Counter
}

// New returns a Server that is not yet listening.
func New(cfg Config) *Server {
	metrics := promauto.With(cfg.Metrics)
	return &Server{
		cfg:             cfg,
		started:         cfg.Clock.Now(),
		unauthenticated: connlimit.NewSet(maxUnauthenticated),
		authLog:         logutil.RateLimited(cfg.Logger),
		panicLog:        logutil.RateLimited(cfg.Logger),
		shedLog:         logutil.RateLimited(cfg.Logger),
		sheds: metrics.NewCounter(prometheus.CounterOpts{
			Name: "kvd_memory_pressure_total", Help: "Times the node shed client requests because its heap was nearly full.",
		}),
		requests: metrics.NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_rpc_total", Help: "Unary gRPC requests and streamed writes, by method and status code.",
		}, []string{"method", "code"}),
		latency: metrics.NewHistogramVec(prometheus.HistogramOpts{
			Name: "kvd_rpc_seconds", Help: "Latency of unary gRPC requests and streamed writes, by method.",
			Buckets: prometheus.ExponentialBuckets(50e-6, 2, 18),
		}, []string{"method"}),
		authFailures: metrics.NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_auth_failures_total",
			Help: "Requests rejected for lack of a valid token (unauthenticated) or a permission (denied).",
		}, []string{"reason"}),
	}
}

// SetBackend makes the services that need the node's storage available, all at once. It must be
// called once, before the node accepts Raft messages or client requests.
func (s *Server) SetBackend(b *Backend) { s.current.Store(b) }

// backend returns the components that need storage, or nil until SetBackend has been called. The
// Server listens before then, because a node gets its identity from its peers. Methods that are
// served during startup must therefore check for nil.
func (s *Server) backend() *Backend { return s.current.Load() }

// Serve accepts connections on l in the background and takes ownership of l.
func (s *Server) Serve(l net.Listener) {
	options := []grpc.ServerOption{
		grpc.Creds(connCredentials{s.cfg.Auth.Credentials.Transport(), s}),
		grpc.InTapHandle(s.checkHeaders),
		grpc.UnaryInterceptor(s.interceptUnary),
		grpc.StreamInterceptor(s.interceptStream),
		grpc.MaxRecvMsgSize(peer.MaxMessageBytes),
		grpc.MaxSendMsgSize(peer.MaxMessageBytes),
		// A large write buffer lets value chunks be sent with few system calls. A connection holds
		// the buffer only while it writes.
		grpc.WriteBufferSize(256 << 10),
		// This package wraps each accepted connection in its own buffer (see readBuffer), so
		// disable gRPC's to avoid copying the data twice.
		grpc.ReadBufferSize(0),
		experimental.BufferPool(protoalias.Buffers),
		grpc.MaxHeaderListSize(maxHeaderBytes),
		grpc.MaxConcurrentStreams(maxStreams),
		grpc.ConnectionTimeout(handshakeTimeout),
		// Make Stop wait for all RPC handlers, because the node closes its storage once Stop
		// returns.
		grpc.WaitForHandlers(true),
		grpc.ForceServerCodecV2(protoalias.Codec),
		// Fixed flow control windows disable gRPC's bandwidth estimation, whose pings slow down
		// small puts.
		grpc.InitialWindowSize(cmp.Or(s.cfg.StreamWindowBytes, peer.WindowBytes)),
		grpc.InitialConnWindowSize(peer.WindowBytes),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{
			MinTime: 5 * time.Second, PermitWithoutStream: true,
		}),
		// kvd's clients ping more often than this, so only a paused one is pinged. The kernel's
		// keepalives notice a dead host within 30 seconds, because gRPC also makes the timeout the
		// socket's TCP_USER_TIMEOUT. The client of a busy host must not be disconnected for being slow,
		// since connecting again costs both sides far more.
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: 90 * time.Second, Timeout: 20 * time.Second}),
	}
	if s.cfg.Stats != nil {
		options = append(options, grpc.StatsHandler(s.cfg.Stats))
	}
	s.grpc = grpc.NewServer(options...)
	s.register(rejectingRegistrar{s})
	kvdv1.RegisterBackupServer(rejectingRegistrar{s}, newBackupService(s))
	kvdv1.RegisterRelayServer(rejectingRegistrar{s}, newRelayService(s))
	healthpb.RegisterHealthServer(s.grpc, s.cfg.Life.Health())
	reflection.Register(s.grpc)
	s.cfg.Auth.WarnIfExposed(s.cfg.Logger, l.Addr())
	l = admission.ReserveDescriptors(l, s.cfg.Logger)
	s.cfg.Life.Go(func(context.Context) {
		if err := s.grpc.Serve(l); err != nil && !errors.Is(err, grpc.ErrServerStopped) {
			s.cfg.Life.Fail(fmt.Errorf("server: serve gRPC on %s: %w", l.Addr(), err))
		}
	})
}

func (s *Server) register(r grpc.ServiceRegistrar) {
	kvdv1.RegisterKVServer(r, kvService{Server: s})
	kvdv1.RegisterBlobsServer(r, blobService{Server: s})
	s.registerBackend(r, &kvdv1.Pieces_ServiceDesc, func(b *Backend) any { return b.Pieces })
	s.registerBackend(r, &kvdv1.Copies_ServiceDesc, func(b *Backend) any { return b.Holder })
	s.registerBackend(r, &kvdv1.Holder_ServiceDesc, func(b *Backend) any { return b.Holder })
	s.registerBackend(r, &kvdv1.Cache_ServiceDesc, func(b *Backend) any { return b.Cache })
	s.registerBackend(r, &kvdv1.Revisions_ServiceDesc, func(b *Backend) any { return b.Revisions })
	s.registerBackend(r, &kvdv1.Evictable_ServiceDesc, func(b *Backend) any { return b.Evictable })
	s.registerBackend(r, &kvdv1.WriteBack_ServiceDesc, func(b *Backend) any { return b.WriteBack })
	s.registerBackend(r, &kvdv1.ServerCopy_ServiceDesc, func(b *Backend) any {
		return writeback.CopyService{Service: b.WriteBack}
	})
	s.registerBackend(r, &kvdv1.Ownership_ServiceDesc, func(b *Backend) any { return b.Ownership })
	s.registerBackend(r, &kvdv1.Cleanup_ServiceDesc, func(b *Backend) any { return b.Cleanup })
	s.registerBackend(r, &kvdv1.State_ServiceDesc, func(b *Backend) any { return b.State })
	s.registerBackend(r, &kvdv1.Access_ServiceDesc, func(b *Backend) any { return b.Sessions })
	kvdv1.RegisterClusterServer(r, clusterService{Server: s})
	kvdv1.RegisterOperatorServer(r, operatorService{Server: s})
	s.registerBackend(r, &kvdv1.Integrity_ServiceDesc, func(b *Backend) any { return b.Integrity })
	kvdv1.RegisterMonitorServer(r, monitorService{Server: s})
	kvdv1.RegisterPeerServer(r, peerService{Server: s})
	kvdv1.RegisterGossipServer(r, s.cfg.Gossip)
}

// registerBackend registers a service that a component of the Backend implements. gRPC needs all
// services before it listens, when the Backend does not exist yet, so each request calls component
// to find the implementation.
func (s *Server) registerBackend(r grpc.ServiceRegistrar, desc *grpc.ServiceDesc, component func(*Backend) any) {
	d := *desc
	d.Methods = slices.Clone(d.Methods)
	d.Streams = slices.Clone(d.Streams)
	for i, m := range d.Methods {
		pooled := rules["/"+d.ServiceName+"/"+m.MethodName].pooled
		d.Methods[i].Handler = func(
			_ any, ctx context.Context, decode func(any) error, next grpc.UnaryServerInterceptor,
		) (any, error) {
			b := s.backend()
			if b == nil {
				return nil, rpcerr.ErrStarting
			}
			if !pooled {
				return m.Handler(component(b), ctx, decode, next)
			}
			var request protoalias.Pooled
			defer request.Free()
			decodePooled := func(v any) error {
				request.Message = v.(proto.Message)
				return decode(&request)
			}
			return m.Handler(component(b), ctx, decodePooled, next)
		}
	}
	// Unlike the unary handlers, the stream handlers need not check that s.backend() is non-nil,
	// because interceptStream runs first and rejects requests while the node is starting.
	for i, st := range d.Streams {
		d.Streams[i].Handler = func(_ any, ss grpc.ServerStream) error { return st.Handler(component(s.backend()), ss) }
	}
	r.RegisterService(&d, nil)
}

// ShedLoad ends all write streams and cancels the unary writes that are still arriving. gRPC
// buffers a request before admission control sees it and has no limit across streams, so this is
// the only way to reclaim that memory.
func (s *Server) ShedLoad() {
	s.sheds.Inc()
	s.shedLog.Warn("heap is nearly full; shedding client requests (raise --memory if this persists)")
	s.cfg.Limiter.Shed()
}

// Drain stops accepting connections and waits briefly for open streams to end. Some streams, such
// as health watches, never end on their own, so the caller must call Stop afterward.
func (s *Server) Drain(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, streamGrace)
	s.cfg.Life.Go(func(context.Context) {
		defer cancel()
		s.grpc.GracefulStop()
	})
	<-ctx.Done()
}

// Stop closes all connections and waits for the handlers to return.
func (s *Server) Stop() {
	if s.grpc != nil {
		s.grpc.Stop()
	}
}

// RegisterAs registers the services with r without interceptors, so that every request runs as p.
// The simulator uses it instead of Serve, once the node is ready.
func (s *Server) RegisterAs(r grpc.ServiceRegistrar, p auth.Principal) {
	s.register(principalRegistrar{r, p})
}

type principalRegistrar struct {
	next      grpc.ServiceRegistrar
	principal auth.Principal
}

func (r principalRegistrar) RegisterService(desc *grpc.ServiceDesc, impl any) {
	d := *desc
	d.Methods = slices.Clone(d.Methods)
	d.Streams = slices.Clone(d.Streams)
	for i, m := range d.Methods {
		d.Methods[i].Handler = func(
			srv any, ctx context.Context, decode func(any) error, next grpc.UnaryServerInterceptor,
		) (any, error) {
			return m.Handler(srv, auth.NewContext(ctx, r.principal), decode, next)
		}
	}
	for i, m := range d.Streams {
		d.Streams[i].Handler = func(srv any, ss grpc.ServerStream) error {
			return m.Handler(srv, &serverStream{ServerStream: ss, ctx: auth.NewContext(ss.Context(), r.principal)})
		}
	}
	r.next.RegisterService(&d, impl)
}
