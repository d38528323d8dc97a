package grpcapi

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/attachment"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// Limits for callers that have not been authenticated.
const (
	// unauthenticatedTimeout is the time allowed for sending the complete request.
	unauthenticatedTimeout = 5 * time.Second
	// maxUnauthenticatedBytes limits the size of an unauthenticated request, because a streaming
	// RPC keeps its request in memory until it ends.
	maxUnauthenticatedBytes = 4 << 10
)

// authenticate identifies the caller and rejects requests that name another cluster's ID. A wrong
// cluster ID is reported in preference to invalid credentials, because it explains why they are
// invalid.
func (s *Server) authenticate(ctx context.Context, r rule) (auth.Principal, error) {
	p, err := s.identify(ctx, r)
	if err != nil && s.hasOutdatedCertificate(ctx) {
		// A connection keeps the certificate with which it began, so only a new one can present the renewed one.
		_ = evictor{connOf(ctx)}.Close()
		return p, errOutdatedCertificate
	}
	for _, want := range metadata.ValueFromIncomingContext(ctx, kvdv1.ClusterIDHeader) {
		switch id := s.cfg.Members.ClusterID(); {
		case id == want:
		case id == "":
			return p, rpcerr.ErrStarting
		case err != nil || r.audience == anyone || r.audience == joiners:
			// Reveal this cluster's ID only to authenticated callers.
			return p, rpcerr.New(kvdv1.ErrorDetail_REASON_WRONG_CLUSTER,
				"wrong cluster: node does not belong to cluster %.64s%s", want, s.stateHint())
		default:
			return p, rpcerr.New(kvdv1.ErrorDetail_REASON_WRONG_CLUSTER,
				"wrong cluster: node belongs to cluster %s, expected %.64s%s", id, want, s.stateHint())
		}
	}
	return p, err
}

var errOutdatedCertificate = rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
	"the connection's certificate is no longer valid; connect again")

// hasOutdatedCertificate reports whether an RPC's connection began with a node's certificate that has since
// expired, or whose CA is no longer trusted.
func (s *Server) hasOutdatedCertificate(ctx context.Context) bool {
	t := s.cfg.Auth.Credentials.TLS
	if t == nil || !connOf(ctx).signedByPeerCA {
		return false
	}
	from, _ := grpcpeer.FromContext(ctx)
	return !t.SignedByPeerCA(from.AuthInfo)
}

// stateHint returns advice to append to a wrong-cluster error if this cluster found no saved state
// in the bucket when it began, because a mistyped --state may be why it is not the successor of the
// client's cluster. A mistake of the client looks the same, and its remedy destroys nothing, so that
// comes first. The advice does not name the state, because the caller is not authenticated.
func (s *Server) stateHint() string {
	spec := s.cfg.Members.Spec()
	if spec.GetState() == "" || spec.GetGeneration() > 1 {
		return ""
	}
	return "; check the client's endpoints and cluster ID first; the node's cluster began with an empty --state, " +
		"so if it should be a successor and has nothing to keep, " +
		"correct that flag and start the servers again with empty data directories"
}

// identify determines the caller from the connection and the headers. A joining node can be
// authenticated only with the address in its request body, so it gets the zero Principal here.
func (s *Server) identify(ctx context.Context, r rule) (auth.Principal, error) {
	switch r.audience {
	case anyone, joiners:
		return auth.Principal{}, nil
	case peers:
		return s.cfg.Auth.Peer(ctx)
	case clients, operators:
		p, err := s.cfg.Auth.ClientOrPeer(ctx)
		p.ForClients = p.Peer && r.forwarded
		return p, err
	}
	return auth.Principal{}, rpcerr.New(kvdv1.ErrorDetail_REASON_DENIED,
		"cannot authorize the request: this method has no access rule defined on the server")
}

// arrivedKey is the context key of a func() to call once the whole request has arrived. It lifts
// the time and memory limits that apply while the request is in transit.
type arrivedKey struct{}

// checkHeaders runs before gRPC buffers a request. It rejects invalid credentials, limits how long
// a request that is still unauthenticated may take to arrive, and limits the memory of large
// requests.
func (s *Server) checkHeaders(ctx context.Context, info *tap.Info) (context.Context, error) {
	r, known := rules[info.FullMethodName]
	p, err := s.authenticate(ctx, r)
	if err != nil && known { // gRPC itself rejects unknown methods
		// If checkHeaders returns an error, gRPC keeps the RPC's deadline timer in memory until the
		// deadline passes. An attacker could exhaust memory with such timers. An RPC with a distant
		// deadline is therefore only marked as rejected, and rejectingRegistrar or interceptStream
		// fails it later. So is an RPC with an unknown token, whose answer depends on the meta
		// group's leader, because checkHeaders must not block.
		deadline, hasDeadline := ctx.Deadline()
		distant := hasDeadline && time.Until(deadline) > unauthenticatedTimeout
		if !distant && !auth.IsUnknownToken(err) {
			s.recordAuthFailure(ctx, info.FullMethodName, err)
			return ctx, err
		}
		ctx = context.WithValue(ctx, rejectedKey{}, err)
	}
	if err != nil || r.audience == anyone || r.audience == joiners {
		release := connOf(ctx).acquireSlot()
		ctx, cancel := context.WithCancel(ctx)
		timer := time.AfterFunc(unauthenticatedTimeout, cancel)
		context.AfterFunc(ctx, func() {
			timer.Stop()
			release()
		})
		return context.WithValue(ctx, arrivedKey{}, func() { timer.Stop() }), nil
	}
	connOf(ctx).markAuthenticated()
	ctx = s.withRequester(ctx)
	if r.pooled {
		ctx, err = connOf(ctx).attachments.Claim(ctx, func(size int) (func(), error) {
			return s.cfg.Limiter.Acquire(p.Account(), admission.Cost{Bytes: int64(size)})
		})
		if err != nil {
			return ctx, err
		}
	}
	if r.sheddable {
		ctx, cancel := context.WithCancel(ctx)
		disarm := context.AfterFunc(s.cfg.Limiter.Overload(), cancel)
		return onArrival(ctx, func() { disarm() }), nil
	}
	if r.requestBytes > 0 {
		release, err := s.cfg.Limiter.Acquire(p.Account(), admission.Cost{Bytes: r.requestBytes})
		if err != nil {
			return ctx, err
		}
		return onArrival(ctx, release), nil
	}
	return ctx, nil
}

// withRequester adds the requester that an RPC names to its context, if the node has requesters.
func (s *Server) withRequester(ctx context.Context) context.Context {
	if s.cfg.Requesters == nil {
		return ctx
	}
	ids := metadata.ValueFromIncomingContext(ctx, kvdv1.RequesterHeader)
	if len(ids) == 0 {
		return ctx
	}
	return origin.WithRequester(ctx, s.cfg.Requesters.Get(ids[0]))
}

// rejectedKey is the context key of the error with which checkHeaders rejected an RPC.
type rejectedKey struct{}

// rejection returns the error with which to fail an RPC that checkHeaders has rejected, or nil.
func (s *Server) rejection(ctx context.Context) error {
	rejected, _ := ctx.Value(rejectedKey{}).(error)
	if auth.IsUnknownToken(rejected) {
		// Even if the token proves valid, the client has to retry, because this RPC is subject to the
		// limits for unauthenticated callers.
		if _, err := s.cfg.Auth.Recheck(ctx); err != nil {
			return err
		}
	}
	return rejected
}

// rejectingRegistrar wraps the unary handlers so that an RPC rejected by checkHeaders fails without
// waiting for its request body. The body may be larger than an unauthenticated connection is
// allowed to send.
type rejectingRegistrar struct{ *Server }

func (r rejectingRegistrar) RegisterService(desc *grpc.ServiceDesc, impl any) {
	d := *desc
	d.Methods = slices.Clone(d.Methods)
	for i, m := range d.Methods {
		d.Methods[i].Handler = func(
			srv any, ctx context.Context, decode func(any) error, next grpc.UnaryServerInterceptor,
		) (any, error) {
			if err := r.rejection(ctx); err != nil {
				r.recordAuthFailure(ctx, "/"+d.ServiceName+"/"+m.MethodName, err)
				return nil, err
			}
			return m.Handler(srv, ctx, decode, next)
		}
	}
	r.grpc.RegisterService(&d, impl)
}

// onArrival arranges for f to run once, when the request has arrived or its RPC has ended.
func onArrival(ctx context.Context, f func()) context.Context {
	stop := context.AfterFunc(ctx, f)
	return context.WithValue(ctx, arrivedKey{}, func() {
		if stop() {
			f()
		}
	})
}

// requestReceived is called once the request body has been read. It lifts the limits that
// checkHeaders set for the time the body was in transit. If the method needs no credentials, it
// also checks the request's size.
func requestReceived(ctx context.Context, r rule, req any) error {
	if arrived, ok := ctx.Value(arrivedKey{}).(func()); ok {
		arrived()
	}
	if r.audience == anyone {
		if size := proto.Size(req.(proto.Message)); size > maxUnauthenticatedBytes {
			return rpcerr.Invalid("request of %d bytes exceeds the limit of %d for unauthenticated requests",
				size, maxUnauthenticatedBytes)
		}
	}
	return nil
}

// applyRule enforces a method's access rule and returns the authenticated caller. req is nil for a
// streaming RPC.
func (s *Server) applyRule(ctx context.Context, r rule, req any) (auth.Principal, error) {
	p, err := s.authenticate(ctx, r)
	switch {
	case err != nil:
	case r.audience == joiners:
		p, err = s.cfg.Auth.Joiner(ctx, req.(*kvdv1.JoinRequest).GetNode().GetAddress())
	case r.audience == operators:
		err = s.cfg.Auth.RecheckDenial(ctx, p, p.RequireOperator())
	}
	if err != nil {
		return p, err
	}
	if err := checkProtocol(ctx, r); err != nil {
		return p, err
	}
	if err := peer.CheckRecipient(ctx, s.cfg.Members.Self()); err != nil {
		return p, err
	}
	if !r.duringStartup && !s.cfg.Life.Ready() {
		return p, rpcerr.ErrStarting
	}
	forClients := r.audience != peers && r.audience != joiners
	if forClients && !r.duringStartup && !s.cfg.StateLease.Restored(s.cfg.Members.Spec()) {
		return p, rpcerr.ErrStarting
	}
	return p, nil
}

// checkProtocol rejects a caller that has no protocol version in common with this node.
func checkProtocol(ctx context.Context, r rule) error {
	if r.anyProtocol {
		return nil
	}
	var versions compat.Range
	if values := metadata.ValueFromIncomingContext(ctx, compat.HeaderKey); len(values) > 0 {
		versions = compat.ParseRange(values[0])
	}
	caller := "the client"
	if r.audience == peers || r.audience == joiners {
		caller = "the calling node"
	}
	if err := compat.CheckProtocol(caller, versions, "the cluster", compat.Protocol); err != nil {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_PROTOCOL, "%v", err)
	}
	return nil
}

func (s *Server) interceptUnary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	return track(ctx, s, info.FullMethod, func() (_ any, err error) {
		r := rules[info.FullMethod]
		if err := requestReceived(ctx, r, req); err != nil {
			return nil, err
		}
		if r.pooled {
			attached := attachment.FromContext(ctx)
			defer attached.Free()
			if err := attached.Merge(ctx, req.(proto.Message)); err != nil {
				return nil, err
			}
		}
		p, err := s.applyRule(ctx, r, req)
		if err != nil {
			s.auditDenial(ctx, p, info.FullMethod, req, err)
			return nil, err
		}
		if r.audience != anyone && !r.selfAdmitting { // health checks must succeed under overload
			release, err := s.cfg.Limiter.Acquire(p.Account(), admission.Request(0))
			if err != nil {
				return nil, err
			}
			defer release()
		}
		if r.audited {
			if err := s.admitAudited(ctx, p); err != nil {
				return nil, err
			}
		}
		var resp any
		err = s.recoverPanic(info.FullMethod, func() (err error) {
			resp, err = handler(auth.NewContext(ctx, p), req)
			return err
		})
		err = s.cfg.Auth.RecheckDenial(ctx, p, err)
		if !r.audited {
			s.auditDenial(ctx, p, info.FullMethod, req, err)
		} else if !isBootstrapPoll(resp) {
			s.audit(ctx, p, info.FullMethod, req, err)
		}
		if err != nil {
			return nil, err
		}
		return s.queueResponse(ctx, r, p, resp)
	})
}

// recoverPanic runs a handler, and turns a panic into the failure of its request. A panic while
// delivering Raft messages or snapshots still crashes the node, because it may have left replicated
// state half changed.
func (s *Server) recoverPanic(method string, handler func() error) error {
	if method == kvdv1.Peer_Raft_FullMethodName || method == kvdv1.Peer_Snapshot_FullMethodName {
		return handler()
	}
	err := syncutil.Catch(handler)
	if stack := syncutil.PanicStack(err); stack != "" {
		s.panicLog.Error("request panicked", "method", method, "err", err, "stack", stack)
		return status.Error(codes.Internal, err.Error())
	}
	return err
}

// track runs one unary request, records its metrics and makes shutdown wait for it.
func track[Resp any](ctx context.Context, s *Server, method string, f func() (Resp, error)) (resp Resp, err error) {
	if !s.cfg.Life.Requests.Enter() {
		return resp, rpcerr.ErrShuttingDown
	}
	defer s.cfg.Life.Requests.Leave()
	start := time.Now()
	resp, err = f()
	s.record(ctx, method, start, err)
	return resp, err
}

// record updates the metrics for a finished unary request or streamed write.
func (s *Server) record(ctx context.Context, method string, start time.Time, err error) {
	s.requests.WithLabelValues(method, status.Code(err).String()).Inc()
	s.latency.WithLabelValues(method).Observe(time.Since(start).Seconds())
	s.recordAuthFailure(ctx, method, err)
}

// interceptStream is the interceptor for streaming RPCs. It enforces the method's access rule, and
// ends a stream when the token that opened it is revoked or expires.
func (s *Server) interceptStream(
	srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler,
) (err error) {
	defer func() { s.recordAuthFailure(ss.Context(), info.FullMethod, err) }()
	if err := s.rejection(ss.Context()); err != nil {
		return err
	}
	r := rules[info.FullMethod]
	p, err := s.applyRule(ss.Context(), r, nil)
	if err != nil {
		s.auditDenial(ss.Context(), p, info.FullMethod, nil, err)
		return err
	}
	if r.audience == anyone || r.unaryLike {
		ss = chargedStream{ss, s, r, p}
	}
	if r.audience != anyone && !r.selfAdmitting {
		release, err := s.cfg.Limiter.Acquire(p.Account(), admission.Cost{Streams: 1})
		if err != nil {
			return err
		}
		defer release()
	}
	switch {
	case r.audited:
		err = s.admitAudited(ss.Context(), p)
	case info.FullMethod == kvdv1.Access_OpenSession_FullMethodName:
		ss, err = s.auditSession(ss, p)
	}
	if err != nil {
		return err
	}
	ctx, stop := s.cfg.Auth.Watch(auth.NewContext(ss.Context(), p), p)
	defer stop()
	stream := &serverStream{ServerStream: ss, ctx: ctx, rule: r}
	err = s.recoverPanic(info.FullMethod, func() error { return handler(srv, stream) })
	err = s.cfg.Auth.RecheckDenial(ctx, p, err)
	if r.audited {
		s.audit(ctx, p, info.FullMethod, stream.request, err)
	} else {
		s.auditDenial(ctx, p, info.FullMethod, nil, err)
	}
	if tokenRevoked(ctx) {
		return s.cfg.Auth.RecheckRevocation(ss.Context(), p)
	}
	return err
}

func tokenRevoked(ctx context.Context) bool {
	return ctx.Err() != nil && errors.Is(context.Cause(ctx), meta.ErrTokenRevoked)
}

// serverStream is a stream whose context carries the authenticated caller. It delivers no more
// messages once the caller's token is revoked or has expired.
type serverStream struct {
	grpc.ServerStream
	ctx     context.Context
	rule    rule
	request any // the last message received; set only for audited methods
}

func (s *serverStream) Context() context.Context { return s.ctx }

func (s *serverStream) RecvMsg(m any) error {
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	if tokenRevoked(s.ctx) {
		return meta.ErrTokenRevoked
	}
	if s.rule.audited {
		s.request = m
	}
	return requestReceived(s.ctx, s.rule, m)
}

// recordAuthFailure counts and logs err if it is an authentication or authorization failure.
func (s *Server) recordAuthFailure(ctx context.Context, method string, err error) {
	switch rpcerr.ReasonOf(err) {
	case kvdv1.ErrorDetail_REASON_UNAUTHENTICATED:
		s.authFailures.WithLabelValues("unauthenticated").Inc()
	case kvdv1.ErrorDetail_REASON_DENIED:
		s.authFailures.WithLabelValues("denied").Inc()
	default:
		return
	}
	var from string
	if p, ok := grpcpeer.FromContext(ctx); ok {
		from = fmt.Sprint(p.Addr)
	}
	s.authLog.Warn("rejected unauthorized request", "from", from, "method", method,
		"err", status.Convert(err).Message())
}
