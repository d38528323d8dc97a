package server

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/server/internal/auth"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// A session grants one client access to one namespace on this node. It lasts as long as its
// OpenSession stream.
type session struct {
	id        string
	client    string
	owner     string // ID of the token that opened the session; empty without authentication
	namespace *kvdv1.NamespaceInfo
	canRead   bool // whether the owner has read permission and may access memory

	// evicted is closed when the node ends the session, after evictReason has been set.
	evicted     chan struct{}
	evictReason string
	evictOnce   sync.Once
	closeOnce   sync.Once

	mu struct {
		sync.Mutex
		endpoints   map[rdma.Endpoint]struct{}
		connections int // endpoints plus handshakes in progress
		closed      bool
	}
}

// logID returns a prefix of the session ID that is safe to log.
func (s *session) logID() string { return hex.EncodeToString([]byte(s.id[:4])) }

const (
	// These limits bound the resources that clients can hold on a node.
	maxSessions           = 1 << 14
	maxSessionsPerToken   = maxSessions / 2
	maxSessionConnections = 256
	maxClientNameBytes    = 256
	// These limits bound the cost of a single request.
	maxRegionsPerRequest = 1 << 14
	maxRoutesPerRequest  = 1 << 12
)

// reserve claims a connection slot. The caller must then call add or unreserve.
func (s *session) reserve() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.mu.closed:
		return errSessionClosed
	case s.mu.connections == maxSessionConnections:
		return rpcerr.New(kvdv1.ErrorDetail_REASON_EXHAUSTED, "session has reached its limit of %d connections", maxSessionConnections)
	}
	s.mu.connections++
	return nil
}

func (s *session) unreserve() {
	s.mu.Lock()
	s.mu.connections--
	s.mu.Unlock()
}

// add attaches a connection to the session. It returns false if the session is closed.
func (s *session) add(ep rdma.Endpoint) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.closed {
		return false
	}
	s.mu.endpoints[ep] = struct{}{}
	return true
}

func (s *session) remove(ep rdma.Endpoint) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.mu.endpoints, ep)
	s.mu.connections--
}

// evict signals the session's stream handler to return.
func (s *session) evict(why string) {
	s.evictOnce.Do(func() {
		s.evictReason = why
		close(s.evicted)
	})
}

// close closes the session's connections. Concurrent callers all block until that is done.
func (s *session) close() { s.closeOnce.Do(s.revoke) }

func (s *session) revoke() {
	s.mu.Lock()
	eps := s.mu.endpoints
	s.mu.endpoints, s.mu.closed = nil, true
	s.mu.Unlock()
	// A device can be slow to close a connection, so close them in parallel to revoke access
	// promptly.
	var closing sync.WaitGroup
	for ep := range eps {
		closing.Go(func() { _ = ep.Close() })
	}
	closing.Wait()
}

func (s *session) isClosed() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.closed
}

var errSessionClosed = rpcerr.New(kvdv1.ErrorDetail_REASON_SESSION_CLOSED, "session is closed or unknown; open a new session")

// sessionTable holds a node's open sessions.
type sessions struct {
	mu struct {
		sync.Mutex
		byID map[string]*session
		// owned counts sessions by token ID. It has no zero entries.
		owned map[string]int
		// ended is closed and replaced whenever a session ends.
		ended chan struct{}
	}
}

func newSessions() *sessions {
	s := &sessions{}
	s.mu.byID, s.mu.owned, s.mu.ended = map[string]*session{}, map[string]int{}, make(chan struct{})
	return s
}

func (s *sessions) open(client string, c auth.Principal, ns *kvdv1.NamespaceInfo) (*session, error) {
	var id [16]byte
	if _, err := rand.Read(id[:]); err != nil {
		panic("server: no randomness: " + err.Error()) // bug: crypto/rand never fails on Linux
	}
	x := &session{
		id: string(id[:]), client: client, owner: c.ID(), namespace: ns, canRead: c.Allows(meta.RightRead, ns.GetName()),
		evicted: make(chan struct{}),
	}
	x.mu.endpoints = map[rdma.Endpoint]struct{}{}
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.mu.byID) >= maxSessions {
		return nil, rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_EXHAUSTED, time.Second, "node has reached its limit of %d sessions; share one client per process", maxSessions)
	}
	if x.owner != "" {
		if s.mu.owned[x.owner] >= maxSessionsPerToken {
			return nil, rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_EXHAUSTED, time.Second, "%v has reached its limit of %d sessions on this node; share one client per process", c.Token.Name(), maxSessionsPerToken)
		}
		s.mu.owned[x.owner]++
	}
	s.mu.byID[x.id] = x
	return x, nil
}

// close ends a session. The session stays in the table until its connections are closed, so that
// awaitOwner cannot return early.
func (s *sessions) close(x *session) {
	x.close()
	s.mu.Lock()
	if s.mu.byID[x.id] != nil && x.owner != "" {
		if s.mu.owned[x.owner]--; s.mu.owned[x.owner] == 0 {
			delete(s.mu.owned, x.owner)
		}
	}
	delete(s.mu.byID, x.id)
	close(s.mu.ended)
	s.mu.ended = make(chan struct{})
	s.mu.Unlock()
}

// get returns an open session. It reports another principal's session as closed.
func (s *sessions) get(id []byte, c auth.Principal) (*session, error) {
	s.mu.Lock()
	x := s.mu.byID[string(id)]
	s.mu.Unlock()
	if x == nil || x.owner != c.ID() || x.isClosed() {
		return nil, errSessionClosed
	}
	return x, c.CheckTLS(x.namespace)
}

// evict signals the matching sessions to end and returns their number.
func (s *sessions) evict(namespace uint32, why string) (n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, x := range s.mu.byID {
		if x.namespace.GetId() == namespace {
			x.evict(why)
			n++
		}
	}
	return n
}

// awaitOwner blocks until the owner has no sessions or ctx is done.
func (s *sessions) awaitOwner(ctx context.Context, owner string) error {
	for {
		s.mu.Lock()
		ended, left := s.mu.ended, false
		for _, x := range s.mu.byID {
			left = left || x.owner == owner
		}
		s.mu.Unlock()
		if !left {
			return nil
		}
		select {
		case <-ended:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

func (s *sessions) count() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.mu.byID)
}

// OpenSession opens a session and serves its event stream until the client or the node ends it.
func (n *Node) OpenSession(req *kvdv1.OpenSessionRequest, stream kvdv1.Access_OpenSessionServer) error {
	if !n.life.Ready() {
		return rpcerr.ErrStarting
	}
	id := n.identity.Load()
	if want, have := req.GetClusterId(), id.Manifest.GetClusterId(); want != "" && want != have {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_WRONG_CLUSTER, "node belongs to cluster %s, but the client expects %s; check the endpoints", have, want)
	}
	if req.GetLayoutVersion() != layout.Version {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_LAYOUT_VERSION, "node uses memory layout version %d, but the client uses %d; use a client from the same release", layout.Version, req.GetLayoutVersion())
	}
	if len(req.GetClientName()) > maxClientNameBytes {
		return rpcerr.Invalid("client name is %d bytes long; the limit is %d", len(req.GetClientName()), maxClientNameBytes)
	}
	ns, err := auth.FromContext(stream.Context()).AuthorizeName(stream.Context(), n.metaClient, meta.RightRead|meta.RightWrite, req.GetNamespace())
	if err != nil {
		return err
	}
	s, err := n.sessions.open(req.GetClientName(), auth.FromContext(stream.Context()), ns)
	if err != nil {
		return err
	}
	defer n.sessions.close(s)
	if n.life.Conflicted() {
		return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 500*time.Millisecond, "another process is running as node %d; sessions are disabled until the duplicate stops", n.id())
	}
	_, _, told, _ := n.topology.since(0) // later changes are sent as events
	members, version := n.memberList()
	opened := &kvdv1.SessionOpened{
		SessionId: []byte(s.id), ClusterId: id.Manifest.GetClusterId(), NodeId: n.id(), BootId: n.bootID,
		NamespaceId: ns.GetId(), Immutable: ns.GetImmutable(), OneSided: ns.GetOneSided() && s.canRead,
		Shards: id.Manifest.GetShards(), HashSeed: id.Manifest.GetHashSeed(), LayoutVersion: layout.Version,
		MaxKeyBytes: layout.MaxKeySize, MaxValueBytes: uint32(n.cfg.MaxValueBytes),
		HostId: n.cfg.HostID, Transports: n.transportsFor(s), Members: members, MembersVersion: version,
	}
	if err := stream.Send(&kvdv1.SessionEvent{Event: &kvdv1.SessionEvent_Opened{Opened: opened}}); err != nil {
		return err
	}
	why := n.serveSession(s, req.GetTopology(), told, stream)
	if why == "" {
		return nil
	}
	// This is best effort, since the client also sees the stream end.
	_ = stream.Send(&kvdv1.SessionEvent{Event: &kvdv1.SessionEvent_Closing{Closing: &kvdv1.SessionClosing{Reason: why}}})
	return nil
}

// transportsFor returns the transports that the session may use.
func (n *Node) transportsFor(s *session) []string {
	var names []string
	for _, t := range n.export.targets {
		if s.canRead && mayCarry(t.Target, s.namespace) {
			names = append(names, t.name)
		}
	}
	return names
}

// mayCarry reports whether the transport satisfies the namespace's encryption requirement.
func mayCarry(t rdma.Target, ns *kvdv1.NamespaceInfo) bool {
	if !ns.GetRequireTls() || ns.GetPlaintextReads() {
		return true
	}
	c, ok := t.(rdma.Confidential)
	return ok && c.Confidential()
}

// Connect accepts a transport connection and ties its lifetime to the session.
func (n *Node) Connect(ctx context.Context, req *kvdv1.ConnectRequest) (*kvdv1.ConnectResponse, error) {
	s, d, err := n.sessionDomain(ctx, req.GetSessionId(), req.GetTransport())
	if err != nil {
		return nil, err
	}
	if err := s.reserve(); err != nil {
		return nil, err
	}
	answer, ep, err := n.export.accept(ctx, d, s, req.GetOffer())
	if err != nil {
		s.unreserve()
		return nil, failTransport(req.GetTransport(), err)
	}
	if !s.add(ep) {
		_ = ep.Close()
		return nil, errSessionClosed
	}
	n.life.Go(func(context.Context) {
		<-ep.Done()
		s.remove(ep)
	})
	return &kvdv1.ConnectResponse{Answer: answer}, nil
}

// sessionDomain checks that a session may use a transport and returns its protection domain.
func (n *Node) sessionDomain(ctx context.Context, id []byte, transport string) (*session, *domain, error) {
	s, err := n.sessions.get(id, auth.FromContext(ctx))
	if err != nil {
		return nil, nil, err
	}
	switch {
	case !s.canRead:
		return nil, nil, auth.FromContext(ctx).Require(meta.RightRead, s.namespace.GetName())
	case !s.namespace.GetOneSided():
		return nil, nil, rpcerr.New(kvdv1.ErrorDetail_REASON_DENIED, "one-sided reads are disabled for namespace %s; use gRPC", s.namespace.GetName())
	}
	for _, t := range n.export.targets {
		if t.name == transport && !mayCarry(t.Target, s.namespace) {
			return nil, nil, rpcerr.New(kvdv1.ErrorDetail_REASON_DENIED, "namespace %s requires TLS, but transport %s is not encrypted; use gRPC or one of %v", s.namespace.GetName(), transport, n.transportsFor(s))
		}
	}
	d, err := n.export.domain(s.namespace.GetId(), transport)
	if err != nil {
		return nil, nil, failTransport(transport, err)
	}
	return s, d, nil
}

func failTransport(transport string, err error) error {
	switch {
	case errors.Is(err, rdma.ErrUnsupported), errors.Is(err, rdma.ErrHandshake):
		return rpcerr.Invalid("%s: %v", transport, err)
	case errors.Is(err, rdma.ErrExhausted):
		return rpcerr.New(kvdv1.ErrorDetail_REASON_EXHAUSTED, "%s: %v", transport, err)
	case errors.Is(err, rdma.ErrRevoked):
		return rpcerr.New(kvdv1.ErrorDetail_REASON_DENIED, "%s: %v", transport, err)
	}
	return status.Errorf(codes.Internal, "%s: %v", transport, err)
}

// Regions returns the lengths and access keys of the requested regions, or of all regions if the
// request names none.
func (n *Node) Regions(ctx context.Context, req *kvdv1.RegionsRequest) (*kvdv1.RegionsResponse, error) {
	_, d, err := n.sessionDomain(ctx, req.GetSessionId(), req.GetTransport())
	if err != nil {
		return nil, err
	}
	if len(req.GetRegions()) > maxRegionsPerRequest {
		return nil, rpcerr.Invalid("request names %d regions; the limit is %d", len(req.GetRegions()), maxRegionsPerRequest)
	}
	return &kvdv1.RegionsResponse{Regions: d.regions(req.GetRegions())}, nil
}

// Routes returns the routes of the requested shards, or of all shards if the request names none.
func (n *Node) Routes(ctx context.Context, req *kvdv1.RoutesRequest) (*kvdv1.RoutesResponse, error) {
	s, err := n.sessions.get(req.GetSessionId(), auth.FromContext(ctx))
	if err != nil {
		return nil, err
	}
	members, version := n.memberList()
	r := &kvdv1.RoutesResponse{Members: members, MembersVersion: version}
	shards := req.GetShards()
	if len(shards) > maxRoutesPerRequest {
		return nil, rpcerr.Invalid("request names %d shards; the limit is %d", len(shards), maxRoutesPerRequest)
	}
	if len(shards) == 0 {
		for i := range n.identity.Load().Manifest.GetShards() {
			shards = append(shards, i+1)
		}
	}
	for _, number := range shards {
		if route := n.route(number, s.namespace.GetId()); route != nil {
			r.Routes = append(r.Routes, route)
		}
	}
	return r, nil
}

// Route returns this node's view of a shard, or nil if the shard does not exist. If the node has a
// replica, the route includes the location of the namespace's index table.
func (n *Node) route(number, namespace uint32) *kvdv1.Route {
	if number == 0 || number > n.identity.Load().Manifest.GetShards() {
		return nil
	}
	r := &kvdv1.Route{Shard: number}
	sh := n.shard(number)
	if sh == nil {
		// Without a local replica, use the configuration recorded by the meta group.
		at := n.shardMap.Observed(number)
		r.Voters, r.VotersOutgoing, r.Learners = at.GetVoters(), at.GetVotersOutgoing(), at.GetLearners()
		return r
	}
	st := sh.Raft.Status()
	r.LeaderNode, r.ConfigId = uint64(st.Leader), st.ConfigID
	r.Voters, r.VotersOutgoing, r.Learners = st.Conf.GetVoters(), st.Conf.GetVotersOutgoing(), st.Conf.GetLearners()
	r.Local = &kvdv1.LocalReplica{Slot: sh.Record.Slot(), Record: layout.AppendRecord(nil, sh.Record.Load())}
	if sp := sh.Space(namespace); sp != nil {
		if t, gen, ok := sp.Table(); ok {
			r.Local.Table = &kvdv1.IndexTable{
				LayoutGen: gen, TableId: t.ID, Region: t.Place.Region, Offset: t.Place.Offset,
				Buckets: t.Buckets, Overflow: t.Overflow,
			}
		}
	}
	return r
}

// Members returns the cluster's members and the meta group index at which the list was current. The
// index is 0 if the list comes from the manifest.
func (n *Node) memberList() (ms []*kvdv1.Member, version uint64) {
	known := n.directory()
	for _, m := range known.nodes {
		if m.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED {
			continue
		}
		addr := m.GetAddress()
		if a, ok := n.addressOf(raft.NodeID(m.GetNodeId())); ok {
			addr = a
		}
		ms = append(ms, &kvdv1.Member{NodeId: m.GetNodeId(), Address: addr})
	}
	return ms, known.index
}
