package session

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/bufpool"
	"github.com/kvd-io/kvd/storage/layout"
)

// A Session is one connection to one boot (process lifetime) of a node, together with the memory
// regions, control record slots and index tables discovered through it. They are discarded
// together, so state from different boots never mixes. Reconnecting creates a new session, which
// reuses the gRPC stream if it is still open.
type Session struct {
	c           *connector
	boot        *nodeBoot
	Incarnation uint32 // copy of boot.incarnation
	NodeID      uint64
	BootID      uint64
	id          []byte
	remote      *conn.Remote
	stream      *stream

	Conn        rdma.Conn    // nil if the node is read over gRPC
	Query       rdma.Querier // nil if conn does not support server-side lookups
	Sync        bool         // caches conn.Synchronous()
	Via         int          // index into Transports.Names
	noTransport bool         // one-sided reads are enabled, but no transport works
	note        string       // human-readable reason for the choice of transport; see Session.reason
	// skipped lists the preferred transports that could not be used when the session was created.
	skipped []skippedTransport
	// failures lists the transports that failed for this session. Other sessions with the node avoid
	// them only after Session.recordFailures.
	failures []skippedTransport

	replicas []Replica     // indexed by shard ID; element 0 is unused
	regions  *regionSet    // nil if Conn is nil
	buffers  *bufpool.Pool // nil unless Conn needs registered memory

	reads      *readLog
	lookupTime atomic.Int64                     // not yet reported, in nanoseconds
	ChunkTable atomic.Pointer[kvdv1.IndexTable] // index of cached chunks; nil if unknown

	inflight singleflight.Group // deduplicates concurrent requests for routes and regions

	chains  sync.Pool    // of *Chain
	latency atomic.Int64 // moving average of batch latency, in nanoseconds
	// Health is that of the one-sided connection, which can hang while the node answers RPCs. It is
	// Slow if a READ was late, and Failed if one is so overdue that others would probably hang too.
	Health nodehealth.Record

	published atomic.Bool // set by Node.publish

	broken chan struct{} // closed by Session.Fail
	fault  atomic.Pointer[error]
	ended  atomic.Bool // new reads must not use the session
}

// Ended reports whether new reads must not use the session.
func (s *Session) Ended() bool { return s.ended.Load() }

// Node returns the session's node, or nil if it has left the cluster.
func (s *Session) Node() *Node { return s.c.members.Node(s.NodeID) }

// CanLend reports whether the node can read this process's memory. s may be nil.
func (s *Session) CanLend() bool {
	if s == nil {
		return false
	}
	_, ok := s.Conn.(rdma.Lender)
	return ok
}

// LacksReplica reports whether the node is known to have no replica of the shard.
func (s *Session) LacksReplica(shard uint32) bool {
	info := s.replicas[shard].info.Load()
	return info != nil && !info.local
}

// Latency returns the moving average of the durations passed to RecordLatency.
func (s *Session) Latency() time.Duration { return time.Duration(s.latency.Load()) }

// Replica returns what the session knows about its node's replica of a shard.
func (s *Session) Replica(shard uint32) *Replica { return &s.replicas[shard] }

// stillSkipped returns s.skipped with the outcome of each transport's latest attempt. A connection that
// is lost says little, and only the next attempt finds the cause.
func (s *Session) stillSkipped() []skippedTransport {
	list := slices.Clone(s.skipped)
	for i, p := range list {
		if why, text := s.boot.latest(p.transport); p.why.retryable() && why != pathUsable {
			list[i] = skippedTransport{p.transport, why, text}
		}
	}
	return list
}

// reason explains why the session uses its transport.
func (s *Session) reason() string {
	if len(s.skipped) == 0 {
		return s.note
	}
	var parts []string
	for _, p := range s.stillSkipped() {
		parts = append(parts, s.c.transports.list[p.transport].name+": "+p.text)
	}
	return strings.Join(parts, "; ")
}

// Replica is a session's view of one shard's replica on its node.
type Replica struct {
	info atomic.Pointer[ReplicaInfo] // nil until the node reports a route

	// gen is the highest layout generation observed. seenAt is the start time, from Env.Nanos,
	// of the latest request that observed gen.
	gen    atomic.Uint64
	seenAt atomic.Int64
}

// Info returns the latest route that the node reported, or nil.
func (p *Replica) Info() *ReplicaInfo { return p.info.Load() }

// Gen returns the highest layout generation observed.
func (p *Replica) Gen() uint64 { return p.gen.Load() }

// SeenAt returns the start time, from Env.Nanos, of the latest request that observed Gen.
func (p *Replica) SeenAt() int64 { return p.seenAt.Load() }

// ReplicaInfo is a decoded Route message. It is immutable.
type ReplicaInfo struct {
	local    bool // the node has a replica
	slot     uint32
	record   layout.Record
	Table    layout.Table // ID is zero if there is no table
	TableGen uint64
	leader   uint64 // node ID, or zero if unknown
	configID uint64
	voters   []uint64
	outgoing []uint64
}

// Observe updates the replica's known state from a control record. The posted parameter is the
// start time of the request that fetched the record; if it is zero, seenAt does not advance.
func (p *Replica) Observe(rec *layout.Record, posted int64) {
	storeMax(&p.gen, rec.LayoutGen)
	if posted != 0 {
		for {
			have := p.seenAt.Load()
			if have >= posted || p.seenAt.CompareAndSwap(have, posted) {
				return
			}
		}
	}
}

// storeMax atomically sets *to to v if v is larger.
func storeMax(to *atomic.Uint64, v uint64) {
	for {
		have := to.Load()
		if have >= v || to.CompareAndSwap(have, v) {
			return
		}
	}
}

// stream is an OpenSession stream. The server keeps the session open until the stream ends.
type stream struct {
	remote *conn.Remote
	opened *kvdv1.SessionOpened
	in     grpc.ServerStreamingClient[kvdv1.SessionEvent]
	ended  chan error // receives the error that ended the stream
	// pendingMembers holds a membership update until Node.publish makes the session available.
	pendingMembers atomic.Pointer[kvdv1.Topology]
	stop           func() // cancels the stream
}

// skippedTransport records why a session does not use a transport.
type skippedTransport struct {
	transport int // index in Transports.list
	why       pathReason
	text      string
}

func closedByNode(e *kvdv1.SessionClosing) error {
	return fmt.Errorf("%w: node closed the session: %s", kvd.ErrUnavailable, e.GetReason())
}

// prepare connects using the first transport that works, and fetches the routes over gRPC. If that
// fetch fails, the node is at fault or the attempt was abandoned, so no transport counts as failed.
func (s *Session) prepare(ctx context.Context) error {
	s.connect(ctx, len(s.c.transports.list))
	if err := s.FetchRoutes(ctx, nil); err != nil {
		return err
	}
	s.recordFailures()
	return nil
}

// recordFailures starts the retry backoff of the transports that failed for this session.
func (s *Session) recordFailures() {
	for _, f := range s.failures {
		s.boot.failed(f.transport, f.why, f.text)
	}
}

// connect selects the first of Transports.list[:limit] that works. If none does, the session uses gRPC.
func (s *Session) connect(ctx context.Context, limit int) {
	cfg := &s.c.cfg
	switch {
	case s.remote.Relayed():
		s.noTransport = cfg.Transport != TransportGRPC && s.stream.opened.GetOneSided()
		s.note = "relayed, because the node is reachable only through another node"
		return
	case cfg.Transport == TransportGRPC:
		s.note = "gRPC is configured"
		return
	case !s.stream.opened.GetOneSided():
		s.note = "the namespace disables READs"
		return
	}
	s.noTransport = true
	for i, t := range s.c.transports.list[:limit] {
		if !s.c.transports.enabled(t) {
			continue
		}
		why, text := s.skip(i)
		if why == pathUsable {
			err := s.handshake(ctx, i)
			if err == nil {
				s.noTransport = false
				s.boot.connected(i)
				break
			}
			why = classifyPath(err)
			text = err.Error()
			s.failures = append(s.failures, skippedTransport{i, why, text})
		}
		s.skipped = append(s.skipped, skippedTransport{i, why, text})
	}
	s.note = s.describeChoice()
}

// skip returns the reason not to try transport i, or pathUsable.
func (s *Session) skip(i int) (pathReason, string) {
	t, opened := s.c.transports.list[i], s.stream.opened
	switch {
	case !slices.Contains(opened.GetTransports(), t.name):
		if len(opened.GetTransports()) == 0 {
			return pathNotServed, "not served by the node"
		}
		return pathNotServed, "not served by the node, which serves " + strings.Join(opened.GetTransports(), ", ")
	case s.c.cfg.Transport == TransportAuto && t.name == shmName && !sameHost(s.c.cfg.HostID, opened.GetHostId()):
		return pathOtherHost, "another host"
	case t.plain && !s.c.transports.mayReadPlain():
		return pathPlain, plaintextReason
	}
	for _, f := range s.failures {
		if f.transport == i {
			return f.why, f.text
		}
	}
	return s.boot.blocked(i, time.Now())
}

// handshakeTimedOut reports whether the session uses gRPC because a transport was too slow to connect.
func (s *Session) handshakeTimedOut() bool {
	timedOut := func(p skippedTransport) bool { return p.why == pathTimeout }
	return s.Conn == nil && slices.ContainsFunc(s.stillSkipped(), timedOut)
}

func (s *Session) describeChoice() string {
	configured := s.c.cfg.Transport
	switch {
	case len(s.skipped) > 0:
		return s.reason()
	case s.Conn != nil && configured != TransportAuto:
		return "configured"
	case s.Conn != nil:
		return "preferred"
	default:
		return "no provider named " + configured
	}
}

// handshake connects with transport i and makes the node's control records readable. The connection
// may take only half of the remaining time, so that the next transport can still be tried. The
// region descriptor may take the rest, so that a connection that came late is not wasted.
func (s *Session) handshake(ctx context.Context, i int) error {
	connectCtx := ctx
	if deadline, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		connectCtx, cancel = context.WithTimeout(ctx, time.Until(deadline)/2)
		defer cancel()
	}
	c, err := s.offer(connectCtx, s.c.transports.list[i])
	if err != nil {
		return err
	}
	describe := func(ctx context.Context, ids []uint32) ([]*kvdv1.Region, error) {
		return s.describeRegions(ctx, s.c.transports.list[i].name, ids)
	}
	regions := newRegionSet(c, describe, s.c.steady.Nanos)
	if err := regions.load(ctx, uint32(rdma.ControlRegion)); err != nil {
		return errors.Join(err, c.Close())
	}
	s.Conn = c
	s.Via = i + 1
	s.regions = regions
	s.Sync = c.Synchronous()
	s.Query, _ = c.(rdma.Querier)
	s.buffers = s.c.transports.list[i].buffers
	s.c.transports.buffers.CompareAndSwap(nil, s.buffers)
	return nil
}

func (s *Session) offer(ctx context.Context, t *transport) (rdma.Conn, error) {
	initiator, err := t.start()
	if err != nil {
		return nil, err
	}
	accept := func(ctx context.Context, offer []byte) ([]byte, error) {
		resp, err := s.remote.Access.Connect(ctx, &kvdv1.ConnectRequest{
			SessionId: s.id,
			Transport: t.name,
			Offer:     offer,
		})
		if err != nil {
			return nil, conn.FromRPC(s.remote.Addr, err)
		}
		return resp.GetAnswer(), nil
	}
	nodes := max(len(s.stream.opened.GetMembers()), len(s.c.members.All()))
	return rdma.Connect(ctx, initiator, rdma.Remote{Accept: accept, Targets: nodes})
}

// FetchRoutes fetches and applies the routes of the given shards, or of all shards if none is
// given.
func (s *Session) FetchRoutes(ctx context.Context, shards []uint32) error {
	began := s.c.steady.Nanos()
	published := s.published.Load()
	req := &kvdv1.RoutesRequest{SessionId: s.id, Shards: shards, OmitMembers: !published}
	resp, err := s.remote.Access.Routes(ctx, req)
	if err != nil {
		err = conn.FromRPC(s.remote.Addr, err)
		if conn.ReasonOf(err) == kvdv1.ErrorDetail_REASON_SESSION_CLOSED {
			s.Fail(err)
		}
		return err
	}
	if n := s.c.members.Node(s.NodeID); n != nil {
		n.health.Answered()
	}
	for _, r := range resp.GetRoutes() {
		s.applyRoute(r, began)
	}
	if published {
		s.c.members.applyFrom(s.remote, resp.GetMembers(), resp.GetMembersVersion())
	}
	return nil
}

// applyRoute records a route and returns false if it is invalid or outdated. The began parameter is
// the request's start time from Env.Nanos, or zero for a route pushed by the node.
func (s *Session) applyRoute(r *kvdv1.Route, began int64) bool {
	if r.GetShard() == 0 || int(r.GetShard()) >= len(s.replicas) {
		return false
	}
	info := decodeRoute(r)
	p := &s.replicas[r.GetShard()]
	if info.local && !s.Identifies(&info.record, r.GetShard()) {
		return false // the replica was removed, or its control record is not yet initialized
	}
	// Ignore a route pushed by the node if a Routes RPC has already returned a newer one.
	have := p.info.Load()
	if began == 0 && have != nil && have.local && info.local && info.record.Applied < have.record.Applied {
		return false
	}
	p.info.Store(info)
	if info.local {
		p.Observe(&info.record, began)
	}
	return true
}

// Identifies reports whether a control record has the given shard ID and this session's node ID and
// boot ID.
func (s *Session) Identifies(rec *layout.Record, shard uint32) bool {
	return rec.Shard == uint64(shard) && rec.Replica == s.NodeID && rec.BootID == s.BootID
}

func decodeRoute(r *kvdv1.Route) *ReplicaInfo {
	info := &ReplicaInfo{
		leader:   r.GetLeaderNode(),
		configID: r.GetConfigId(),
		voters:   r.GetVoters(),
		outgoing: r.GetVotersOutgoing(),
	}
	l := r.GetLocal()
	if l == nil {
		return info
	}
	info.record, info.local = layout.DecodeRecord(l.GetRecord())
	info.slot = l.GetSlot()
	if t := l.GetTable(); t != nil && t.GetBuckets() > 0 && t.GetOverflow() <= layout.MaxOverflow {
		info.TableGen = t.GetLayoutGen()
		info.Table = DecodeTable(t)
	}
	return info
}

// DecodeTable converts the address of an index table from its wire format.
func DecodeTable(t *kvdv1.IndexTable) layout.Table {
	return layout.Table{
		ID: t.GetTableId(), Place: layout.Place{Region: t.GetRegion(), Offset: t.GetOffset()},
		Buckets: t.GetBuckets(), Overflow: t.GetOverflow(),
	}
}

// RecordLatency updates the latency estimate with a batch that has completed.
func (s *Session) RecordLatency(took time.Duration) {
	old := s.latency.Load()
	if old == 0 {
		s.latency.Store(int64(took))
	} else {
		s.latency.Store(old + (int64(took)-old)/8)
	}
	s.Health.Answered()
}

// end marks the session unusable and immediately wakes calls that are waiting to retry.
func (s *Session) end() {
	if !s.ended.Swap(true) && s.published.Load() {
		s.c.changed.Notify()
	}
}

// Fail ends the session and makes Node.run reconnect. It does not block and may be called from any
// goroutine.
func (s *Session) Fail(err error) {
	s.end()
	if s.fault.CompareAndSwap(nil, &err) {
		close(s.broken)
	}
}

// close closes the connection, which fails any in-flight READs.
func (s *Session) close() {
	s.end()
	s.reads.closed.Notify()
	if s.Conn != nil {
		if err := s.Conn.Close(); err != nil && !errors.Is(err, rdma.ErrClosed) {
			s.c.cfg.Logger.Debug("failed to close connection",
				slog.String("address", s.remote.Addr), slog.Any("err", err))
		}
	}
}
