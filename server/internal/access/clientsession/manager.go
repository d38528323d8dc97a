package clientsession

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/access/locate"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
)

// An Evictor learns which keys are in use in the namespaces that evict. evictable.Service implements it.
type Evictor interface {
	// NoteReads records lookups that a client has made with READs.
	NoteReads(ns *kvdv1.NamespaceInfo, reads []*kvdv1.KeyRead)
	// MayEvictSoon reports whether a namespace is so near its limit that reads must be reported promptly.
	MayEvictSoon(ns *kvdv1.NamespaceInfo) bool
}

// Cache describes the chunks (parts of the origin's objects) that this node caches.
// readthrough.Service implements it.
type Cache interface {
	// Table returns where in this node's memory clients find the hash index of a namespace's cached
	// chunks, or nil.
	Table(namespace uint32) *kvdv1.IndexTable
}

// Ownership decides which namespace may write where. grpcapi.Server implements it.
type Ownership interface {
	// Inherit returns nil once the readers of a directory know where other namespaces write in it.
	Inherit(ctx context.Context, ns *kvdv1.NamespaceInfo, dir string) error
	// AcquirePrefix makes a namespace the owner of a directory, or returns a status error.
	AcquirePrefix(ctx context.Context, ns *kvdv1.NamespaceInfo, dir string) error
}

// Namespaces looks up namespaces, and keeps those that are opened. meta.Client implements it.
type Namespaces interface {
	auth.Namespaces
	Boundaries() meta.Boundaries
	LatestBoundaries(context.Context) (b meta.Boundaries, confirmed bool)
	CancelKnownCollection(ctx context.Context, namespace uint32) error
}

// Timelines says which clients of writable namespaces are fenced. state.Service implements it.
type Timelines interface {
	// NewTimeline returns the timeline for a client that opens a namespace now, or a status error.
	NewTimeline(context.Context, *kvdv1.NamespaceInfo) (*kvdv1.Timeline, error)
	// CheckTimeline returns a status error if a timeline's clients are fenced in all directories, or may be.
	CheckTimeline(*kvdv1.Timeline) error
	// ContinueTimeline returns the timeline for a client that opens a namespace with an earlier client's timeline.
	ContinueTimeline(*kvdv1.Timeline, *kvdv1.NamespaceInfo) *kvdv1.Timeline
	// FencedTimelines returns a function that reports whether a client is fenced.
	FencedTimelines(context.Context, *kvdv1.NamespaceInfo) func(t *kvdv1.Timeline, directory string) bool
}

// Config configures a Manager.
type Config struct {
	// BootID, HostID, MaxInlineBytes and ChunkGrace are reported to clients when they
	// open a session.
	BootID         uint64
	HostID         string
	MaxInlineBytes int
	ChunkGrace     time.Duration

	// Stores are the configured object stores, which limit the length of names in writable
	// namespaces.
	Stores []origin.Store

	Arena      *arena.Arena
	Cache      Cache
	Evictor    Evictor
	Ownership  Ownership
	Members    Membership
	Namespaces Namespaces
	Timelines  Timelines
	URLs       *locate.Finder
	Exporter   *Exporter
	Topology   *Topology
	Life       *lifecycle.State
	Logger     *slog.Logger
	Traffic    *traffic.Counters
}

// Manager owns a node's sessions and implements kvdv1.AccessServer. Its RPC methods authorize the
// principal in their context and must not be called before the node is ready.
type Manager struct {
	kvdv1.UnimplementedAccessServer

	cfg      Config
	sessions *sessionTable
	loaders  loaderTable
}

// NewManager returns a Manager without sessions.
func NewManager(cfg Config) *Manager {
	return &Manager{cfg: cfg, sessions: newSessionTable()}
}

// Count returns the number of sessions, including those that are still closing.
func (m *Manager) Count() int { return m.sessions.count() }

// OpenNamespaces returns the IDs of the writable namespaces in which a client that may write has a
// session.
func (m *Manager) OpenNamespaces() []uint32 { return m.sessions.openNamespaces() }

// FindWriter reports whether a client has opened a directory for writing that overlaps the request's prefix.
func (m *Manager) FindWriter(req *kvdv1.ReleaseRequest) *kvdv1.PrefixUse {
	for _, s := range m.sessions.all() {
		isWriter := s.namespace.GetId() == req.GetNamespaceId() && s.writer.Load()
		if isWriter && objecturl.Overlap(s.directory, req.GetPrefix()) {
			return &kvdv1.PrefixUse{Kind: kvdv1.PrefixUse_KIND_WRITER, WriterDirectory: s.directory}
		}
	}
	return &kvdv1.PrefixUse{}
}

// CloseMoved ends the sessions whose URLs a new boundary has given to another namespace. No result depends on how
// soon that happens. Until then, their clients read as those above the boundary do, and cannot write.
func (m *Manager) CloseMoved() {
	bounds := sync.OnceValue(m.cfg.Namespaces.Boundaries)
	for _, s := range m.sessions.all() {
		if s.namespace.GetBucketDefault() && bounds().Moved(s.namespace, s.directory) {
			s.evict("another namespace now serves the URL")
		}
	}
}

// checkNotMoved refuses a session that CloseMoved would end. Its client then acts as after a drop.
func (m *Manager) checkNotMoved(ctx context.Context, ns *kvdv1.NamespaceInfo, dir string) error {
	if !ns.GetBucketDefault() || !m.cfg.Namespaces.Boundaries().Moved(ns, dir) {
		return nil
	}
	// This node may not have heard yet that the boundary has ended.
	if latest, _ := m.cfg.Namespaces.LatestBoundaries(ctx); !latest.Moved(ns, dir) {
		return nil
	}
	return rpcerr.New(kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE,
		"another namespace now serves %s%s; open the URL again", ns.GetOrigin(), dir)
}

// openURL prepares a directory for the first session of a client, which is the only one that names a URL. It returns
// the URLs inside the namespace that others serve.
func (m *Manager) openURL(ctx context.Context, ns *kvdv1.NamespaceInfo, dir string, writes bool) ([]string, error) {
	if writes {
		if err := m.cfg.Ownership.AcquirePrefix(ctx, ns, dir); err != nil {
			return nil, err
		}
	}
	if !ns.GetBucketDefault() {
		return nil, nil
	}
	var nested []string
	for _, excluded := range m.cfg.Namespaces.Boundaries().Excluded(ns) {
		nested = append(nested, ns.GetOrigin()+excluded)
	}
	return nested, m.cfg.Ownership.Inherit(ctx, ns, dir)
}

// EvictAll ends all sessions and sends the given reason to their clients. It does not wait for them
// to close.
func (m *Manager) EvictAll(reason string) {
	m.sessions.evict(reason, func(*session) bool { return true })
}

// CloseDropped ends the sessions and revokes the remote memory access of dropped namespaces.
func (m *Manager) CloseDropped(dropped func(namespace uint32) bool) {
	m.sessions.evict("the namespace was dropped", func(s *session) bool { return dropped(s.namespace.GetId()) })
	for _, key := range m.cfg.Exporter.domainKeys() {
		if !dropped(key.namespace) {
			continue
		}
		if err := m.cfg.Exporter.RotateKeys(key.namespace); err != nil {
			m.cfg.Logger.Warn("failed to revoke access to a dropped namespace", "err", err)
		}
	}
}

// AwaitToken blocks until all sessions and connections of a token are closed, or ctx is done.
func (m *Manager) AwaitToken(ctx context.Context, tokenID string) error {
	return m.sessions.awaitToken(ctx, tokenID)
}

// RotateKeys ends a namespace's sessions on this node and invalidates its memory access keys.
func (m *Manager) RotateKeys(ctx context.Context, req *kvdv1.RotateKeysRequest) (*kvdv1.RotateKeysResponse, error) {
	ns, err := auth.FromContext(ctx).AuthorizeName(ctx, m.cfg.Namespaces, meta.RightAdmin, req.GetNamespace())
	if err != nil {
		return nil, err
	}
	start := time.Now()
	reason := "the access keys of " + objecturl.Describe(ns.GetName()) + " were rotated; open a new session"
	evicted := m.sessions.evict(reason, func(s *session) bool { return s.namespace.GetId() == ns.GetId() })
	if err := m.cfg.Exporter.RotateKeys(ns.GetId()); err != nil {
		return nil, transportError("rotate the memory access keys of "+objecturl.Describe(ns.GetName()), err)
	}
	m.cfg.Logger.Info("rotated memory access keys",
		"namespace", ns.GetName(), "sessions_closed", evicted, "duration", time.Since(start))
	return &kvdv1.RotateKeysResponse{Sessions: uint32(evicted)}, nil
}

func (m *Manager) locationOf(ctx context.Context, req *kvdv1.OpenSessionRequest) (locate.Location, error) {
	if req.GetUrl() == "" {
		prefix := req.GetPrefix()
		if len(prefix) > meta.MaxURLBytes || prefix != dirset.Dir(prefix) {
			return locate.Location{}, rpcerr.Invalid("the prefix is not one that a node has issued")
		}
		return locate.Location{Namespace: req.GetNamespace(), Prefix: prefix}, nil
	}
	return m.cfg.URLs.Find(ctx, req.GetUrl(), req.GetWritable())
}

// OpenSession opens a session and serves its event stream until the client or the node ends it.
func (m *Manager) OpenSession(req *kvdv1.OpenSessionRequest, stream kvdv1.Access_OpenSessionServer) error {
	err := m.openSession(req, stream)
	switch reason := rpcerr.ReasonOf(err); {
	case req.GetUrl() != "" && reason == kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE:
		return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 10*time.Millisecond,
			"the URL's namespace has just changed; the next attempt finds the new one")
	case reason == kvdv1.ErrorDetail_REASON_NOT_SAVED:
		// The directory has been acquired, so the next attempt succeeds, as those of the job's other ranks do.
		return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 10*time.Millisecond,
			"%s", rpcerr.Item(err).GetMessage())
	}
	return err
}

func (m *Manager) openSession(req *kvdv1.OpenSessionRequest, stream kvdv1.Access_OpenSessionServer) error {
	ctx := stream.Context()
	spec := m.cfg.Members.Spec()
	if want, have := req.GetClusterId(), spec.GetClusterId(); want != "" && want != have {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_WRONG_CLUSTER,
			"node belongs to cluster %s, but the client expects %s; check the endpoints", have, want)
	}
	if req.GetLayoutVersion() != layout.Version {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_LAYOUT_VERSION,
			"node uses memory layout version %d, but the client uses %d; use a client from the same release",
			layout.Version, req.GetLayoutVersion())
	}
	if len(req.GetClientName()) > maxClientNameBytes {
		return rpcerr.Invalid("client name is %d bytes long; the limit is %d",
			len(req.GetClientName()), maxClientNameBytes)
	}
	if len(req.GetTimeline().GetClusterDigest()) > maxClientNameBytes {
		return rpcerr.Invalid("the timeline is not one that a node has issued")
	}
	location, err := m.locationOf(ctx, req)
	if err != nil {
		return err
	}
	p := auth.FromContext(ctx)
	ns, err := p.AuthorizeName(ctx, m.cfg.Namespaces, meta.RightRead|meta.RightWrite, location.Namespace)
	if err != nil {
		return err
	}
	if err := m.checkNotMoved(ctx, ns, location.Prefix); err != nil {
		return err
	}
	asksToWrite := req.GetWritable() && ns.GetOrigin() != ""
	if asksToWrite {
		if err := p.RequireWriteBack(ns); err != nil {
			return err
		}
	}
	writable := asksToWrite || ns.GetWritable()
	timeline := req.GetTimeline()
	if timeline != nil && writable {
		timeline = m.cfg.Timelines.ContinueTimeline(timeline, ns)
	}
	// Another node opens a session only to read this one's memory.
	if timeline == nil && writable && !auth.ClaimsPeer(ctx) {
		if timeline, err = m.cfg.Timelines.NewTimeline(ctx, ns); err != nil {
			return err
		}
	}
	s, err := m.sessions.open(req.GetClientName(), p, ns, location.Prefix)
	if err != nil {
		return err
	}
	defer m.sessions.close(s)
	isFenced := rpcerr.ReasonOf(m.cfg.Timelines.CheckTimeline(timeline)) == kvdv1.ErrorDetail_REASON_CLIENT_FENCED
	s.writer.Store(writable && !auth.ClaimsPeer(ctx) && p.Allows(meta.RightWrite, ns))
	s.timeline.Store(timeline)
	// A collection that this node does not know of yet will find the session.
	if err := m.cfg.Namespaces.CancelKnownCollection(ctx, ns.GetId()); err != nil {
		return err
	}
	// The session must count as a writer first, or a new boundary could take its directory at once.
	var nested []string
	if req.GetUrl() != "" {
		if nested, err = m.openURL(ctx, ns, location.Prefix, asksToWrite && !isFenced); err != nil {
			return err
		}
	}
	// If another process is running with this node's identity, no session may stay open. Detecting
	// such a process ends the sessions in m.sessions (see EvictAll), so this check must come after
	// the session is added. In the opposite order, a detection between the two steps would leave
	// the session open.
	if m.cfg.Life.Conflicted() {
		return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 500*time.Millisecond,
			"another process is running as node %d; sessions are disabled until the duplicate stops",
			m.cfg.Members.NodeID())
	}
	// Note the topology's current sequence number, so that the client is later sent events only for
	// topology changes that happen from now on.
	_, _, sent, _ := m.cfg.Topology.since(0)
	members, version := m.members(req.GetOmitMembers())
	opened := &kvdv1.SessionOpened{
		SessionId:      []byte(s.id),
		ClusterId:      spec.GetClusterId(),
		NodeId:         m.cfg.Members.NodeID(),
		BootId:         m.cfg.BootID,
		NamespaceId:    ns.GetId(),
		Namespace:      meta.PreferredName(ns),
		Prefix:         location.Prefix,
		Origin:         ns.GetOrigin(),
		Writable:       writable,
		Immutable:      ns.GetImmutable(),
		Evict:          ns.GetEvict(),
		OneSided:       ns.GetOneSided() && s.canRead,
		Shards:         spec.GetShards(),
		HashSeed:       spec.GetHashSeed(),
		Protocol:       compat.Protocol.Max,
		LayoutVersion:  layout.Version,
		MaxKeyBytes:    layout.MaxKeySize,
		MaxInlineBytes: uint32(m.cfg.MaxInlineBytes),
		ChunkGraceMs:   uint64(m.cfg.ChunkGrace.Milliseconds()),
		HostId:         m.cfg.HostID,
		Transports:     m.transportsFor(s),
		Members:        members,
		MembersVersion: version,
	}
	opened.Timeline = timeline
	opened.NestedUrls = nested
	opened.GrantedUrl = p.GrantedURL(ns)
	opened.Unconfined = origin.IsUnconfined(m.cfg.Stores, ns.GetOrigin())
	opened.Generation = spec.GetGeneration()
	opened.ClusterCreatedUnixMs = spec.GetCreatedUnixMs()
	opened.OriginEndpoint = origin.Endpoint(m.cfg.Stores, ns.GetOrigin())
	if writable {
		opened.MaxNameBytes = uint32(origin.Locate(m.cfg.Stores, ns.GetOrigin()).MaxNameSize())
	}
	if m.cfg.Cache != nil && opened.GetOneSided() {
		opened.ChunkTable = m.cfg.Cache.Table(ns.GetId())
	}
	if err := stream.Send(&kvdv1.SessionEvent{Event: &kvdv1.SessionEvent_Opened{Opened: opened}}); err != nil {
		return err
	}
	reason := m.serve(s, req.GetTopology(), sent, stream)
	if reason == "" {
		return nil
	}
	// Tell the client why the session ended. A failure is harmless, because the client also sees
	// the stream end.
	_ = stream.Send(&kvdv1.SessionEvent{
		Event: &kvdv1.SessionEvent_Closing{Closing: &kvdv1.SessionClosing{Reason: reason}},
	})
	return nil
}

// transportsFor returns the transports that the session may use.
func (m *Manager) transportsFor(s *session) []string {
	var names []string
	for _, t := range m.cfg.Exporter.targets {
		if s.canRead && meetsEncryption(t.Target, s.namespace) {
			names = append(names, t.name)
		}
	}
	return names
}

// meetsEncryption reports whether the transport satisfies the namespace's encryption requirement.
func meetsEncryption(t rdma.Target, ns *kvdv1.NamespaceInfo) bool {
	c, ok := t.(rdma.Confidential)
	return allowsPlaintext(ns) || (ok && c.Confidential())
}

func allowsPlaintext(ns *kvdv1.NamespaceInfo) bool {
	return !ns.GetRequireTls() || ns.GetPlaintextReads()
}

// Connect accepts a transport connection and ties its lifetime to the session.
func (m *Manager) Connect(ctx context.Context, req *kvdv1.ConnectRequest) (*kvdv1.ConnectResponse, error) {
	s, d, err := m.sessionDomain(ctx, req.GetSessionId(), req.GetTransport())
	if err != nil {
		return nil, err
	}
	if err := s.reserve(); err != nil {
		return nil, err
	}
	answer, ep, err := m.cfg.Exporter.accept(ctx, d, s, req.GetOffer())
	if err != nil {
		s.unreserve()
		return nil, transportError("connect over transport "+req.GetTransport(), err)
	}
	// There is no new endpoint if the offer only added a rail (a path over another RDMA port) to an
	// existing connection.
	if ep == nil {
		s.unreserve()
		return &kvdv1.ConnectResponse{Answer: answer}, nil
	}
	if !s.add(ep) {
		_ = ep.Close()
		return nil, errSessionClosed
	}
	m.cfg.Life.Go(func(context.Context) {
		<-ep.Done()
		s.remove(ep)
	})
	return &kvdv1.ConnectResponse{Answer: answer}, nil
}

// ReadLent fills dst from client memory that is exposed to this node over a connection of the given
// session, which must be the caller's; see rdma.Lender.
func (m *Manager) ReadLent(ctx context.Context, session, dst []byte, offset uint64) error {
	s, err := m.sessions.get(session, auth.FromContext(ctx))
	if err != nil {
		return err
	}
	return s.readLent(dst, offset)
}

// sessionDomain checks that a session may use a transport and returns the RDMA protection domain of
// its namespace.
func (m *Manager) sessionDomain(ctx context.Context, id []byte, transport string) (*session, *domain, error) {
	s, err := m.sessions.get(id, auth.FromContext(ctx))
	if err != nil {
		return nil, nil, err
	}
	switch {
	case !s.canRead:
		return nil, nil, rpcerr.New(kvdv1.ErrorDetail_REASON_DENIED,
			"%v lacks read permission on %s", auth.FromContext(ctx), objecturl.Describe(s.namespace.GetName()))
	case !s.namespace.GetOneSided():
		return nil, nil, rpcerr.New(kvdv1.ErrorDetail_REASON_DENIED,
			"READs are disabled for %s; use gRPC", objecturl.Describe(s.namespace.GetName()))
	}
	for _, t := range m.cfg.Exporter.targets {
		if t.name == transport && !meetsEncryption(t.Target, s.namespace) {
			return nil, nil, rpcerr.New(kvdv1.ErrorDetail_REASON_DENIED,
				"%s requires TLS, but transport %s is not encrypted; use gRPC or one of %v",
				objecturl.Describe(s.namespace.GetName()), transport, m.transportsFor(s))
		}
	}
	d, err := m.cfg.Exporter.domain(s.namespace.GetId(), transport)
	if err != nil {
		return nil, nil, transportError("expose memory over transport "+transport, err)
	}
	return s, d, nil
}

func transportError(op string, err error) error {
	switch {
	case errors.Is(err, errRegistering):
		return rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "%s: %v", op, err)
	case errors.Is(err, rdma.ErrUnsupported), errors.Is(err, rdma.ErrHandshake):
		return rpcerr.Invalid("%s: %v", op, err)
	case errors.Is(err, rdma.ErrExhausted):
		return rpcerr.New(kvdv1.ErrorDetail_REASON_EXHAUSTED, "%s: %v", op, err)
	case errors.Is(err, rdma.ErrRevoked):
		return rpcerr.New(kvdv1.ErrorDetail_REASON_DENIED, "%s: %v", op, err)
	}
	return status.Errorf(codes.Internal, "%s: %v", op, err)
}

// Regions returns the lengths and access keys of the requested regions, or of all regions if the
// request names none.
func (m *Manager) Regions(ctx context.Context, req *kvdv1.RegionsRequest) (*kvdv1.RegionsResponse, error) {
	_, d, err := m.sessionDomain(ctx, req.GetSessionId(), req.GetTransport())
	if err != nil {
		return nil, err
	}
	if len(req.GetRegions()) > maxRegionsPerRequest {
		return nil, rpcerr.Invalid("request names %d memory regions; the limit is %d",
			len(req.GetRegions()), maxRegionsPerRequest)
	}
	if ids := req.GetRegions(); len(ids) > 0 {
		d.awaitRegion(ctx, rdma.RegionID(ids[0]))
	}
	return &kvdv1.RegionsResponse{Regions: d.regions(req.GetRegions())}, nil
}

// Routes returns the routes of the requested shards, or of all shards if the request names none.
func (m *Manager) Routes(ctx context.Context, req *kvdv1.RoutesRequest) (*kvdv1.RoutesResponse, error) {
	s, err := m.sessions.get(req.GetSessionId(), auth.FromContext(ctx))
	if err != nil {
		return nil, err
	}
	members, version := m.members(req.GetOmitMembers())
	r := &kvdv1.RoutesResponse{Members: members, MembersVersion: version}
	shards := req.GetShards()
	if len(shards) > maxRoutesPerRequest {
		return nil, rpcerr.Invalid("routing request names %d shards; the limit is %d", len(shards), maxRoutesPerRequest)
	}
	if len(shards) == 0 {
		for i := range m.cfg.Members.Spec().GetShards() {
			shards = append(shards, i+1)
		}
	}
	for _, number := range shards {
		if route := m.cfg.Topology.Route(number, s.namespace.GetId()); route != nil {
			r.Routes = append(r.Routes, route)
		}
	}
	return r, nil
}

// members returns the version of the member list and, unless the caller has asked to omit it, the
// list. A list without a version is always returned, since nothing else can tell whether it is news.
func (m *Manager) members(omit bool) ([]*kvdv1.Member, uint64) {
	if version := m.cfg.Topology.membersVersion(); omit && version != 0 {
		return nil, version
	}
	return m.cfg.Members.Members()
}

// ReportReads accepts a client's report of the reads that it made directly from this node's memory.
func (m *Manager) ReportReads(ctx context.Context, req *kvdv1.ReportReadsRequest) (*kvdv1.ReportReadsResponse, error) {
	s, err := m.sessions.get(req.GetSessionId(), auth.FromContext(ctx))
	if err != nil {
		return nil, err
	}
	if len(req.GetHits()) > maxHitsPerRequest {
		return nil, rpcerr.Invalid("report of recently read keys names %d keys; the limit is %d",
			len(req.GetHits()), maxHitsPerRequest)
	}
	if req.GetUsage() != nil {
		m.recordUsage(s, req.GetUsage())
	}
	m.recordGets(s, req.GetGets())
	s.recordWritten(req.GetWrittenBytes())
	m.loaders.record(s.namespace.GetName(), req.GetLoaders())
	resp := &kvdv1.ReportReadsResponse{SpareMemory: true, IntervalMs: uint32(m.reportInterval().Milliseconds())}
	if s.canRead && m.cfg.Arena != nil {
		memory := m.cfg.Arena.OpenNamespace(s.namespace.GetId())
		resp.SpareMemory = memory.RecordReads(req.GetHits())
	}
	if s.canRead && s.namespace.GetEvict() {
		m.cfg.Evictor.NoteReads(s.namespace, req.GetKeyReads())
		if m.cfg.Evictor.MayEvictSoon(s.namespace) {
			resp.SpareMemory = false // The evictor needs prompt reports, however much memory there is.
		} else {
			resp.IntervalMs = max(resp.GetIntervalMs(), uint32(unhurriedReportInterval.Milliseconds()))
		}
	}
	return resp, nil
}

// serve blocks until the session ends. If the client has subscribed to topology changes, it streams
// those after the given sequence number. It returns the node's reason for ending the session, or ""
// if the stream ended first.
func (m *Manager) serve(s *session, subscribed bool, sent uint64, stream kvdv1.Access_OpenSessionServer) string {
	ended := stream.Context().Done()
	if subscribed {
		// Sending an event blocks if the client stops reading the stream, and this function then
		// cannot notice that the session has ended. Close the session from another goroutine, or
		// such a client could keep its access to the node's memory.
		done := make(chan struct{})
		defer close(done)
		m.cfg.Life.Go(func(context.Context) {
			select {
			case <-s.evicted:
				m.sessions.close(s)
			case <-ended:
				m.sessions.close(s)
			case <-done:
			}
		})
	}
	for {
		var more <-chan struct{}
		if subscribed {
			var event *kvdv1.Topology
			event, sent, more = m.cfg.Topology.eventSince(sent, s.namespace.GetId())
			if event != nil {
				if stream.Send(&kvdv1.SessionEvent{Event: &kvdv1.SessionEvent_Topology{Topology: event}}) != nil {
					return ""
				}
			}
		}
		select {
		case <-ended: // the client left, or its token is no longer valid
			return ""
		case <-s.evicted:
			return s.evictReason
		case <-m.cfg.Life.Stopping():
			return "the node is shutting down"
		case <-more:
		}
	}
}
