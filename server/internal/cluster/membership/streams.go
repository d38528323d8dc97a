package membership

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// maxSilence is how long a node may send nothing before its streams are closed. A running node sends
// its clock every second. gRPC's keepalive cannot take the place of this limit, because its interval
// also applies to thousands of clients.
const maxSilence = 15 * time.Second

var errSilent = status.Errorf(codes.Unavailable, "the stream has carried nothing for %v", maxSilence)

// exchangesStreams reports whether this node and a member keep streams open to each other, which
// they do unless both are cache nodes.
func (m *Manager) exchangesStreams(r *kvdv1.NodeRecord) bool { return !m.isCache() || !meta.IsCache(r) }

// ConnectPeers opens a Raft stream from a server to every current and future member, and from a
// cache node to every server. These streams are needed even if they carry no Raft messages, because
// they carry clocks, and reveal when two processes run with the same node ID.
func (m *Manager) ConnectPeers() {
	connect := func() {
		nodes, _ := m.Nodes()
		for _, r := range nodes {
			if r.GetNodeId() != m.NodeID() && !removed(r) && m.exchangesStreams(r) {
				m.transport.Connect(raft.NodeID(r.GetNodeId()))
			}
		}
	}
	m.Subscribe(connect)
	connect()
}

// ServeStream checks the handshake of an inbound Raft stream and delivers its messages to the
// handler that h returns. It returns when the stream fails, when the sender falls silent, when
// another process proves that the sender's node ID is its own, or at shutdown. h is not called
// before the node has opened its Raft groups.
func (m *Manager) ServeStream(s kvdv1.Peer_RaftServer, h func() peer.Handler) error {
	handshake, err := s.Recv()
	if err != nil {
		return err
	}
	id := handshake.GetFrom().GetNodeId()
	stream, err := m.admit(s.Context(), handshake.GetFrom(), handshake.GetToIncarnation())
	if err != nil {
		if !errors.Is(err, rpcerr.ErrStarting) {
			m.log.Warn("rejected a peer stream", "peer", id, "err", status.Convert(err).Message())
		}
		return err
	}
	defer m.inbound.remove(id, stream)
	m.transport.ReportUp(raft.NodeID(id))
	done := make(chan error, 1)
	// peer.Receive blocks on the stream and cannot be interrupted, so it runs in its own goroutine.
	// When ServeStream returns, gRPC ends the stream, and the goroutine exits.
	m.cfg.Life.Go(func(context.Context) {
		done <- peer.Receive(s, id, m.NodeID(), h(), func(st peer.Stamp) {
			stream.touch(m.cfg.Clock.Now())
			stream.advance(st.Progress)
			if !st.Clock.IsZero() {
				m.clock.Observe(id, st.Clock)
			}
		})
	})
	for silence := time.Duration(0); silence < maxSilence; silence, _ = m.SinceLastSeen(id) {
		select {
		case <-time.After(maxSilence - silence):
		case err := <-done:
			return err
		case <-stream.evicted:
			return DuplicateStatus(id)
		case <-m.cfg.Life.Stopping():
			return rpcerr.ErrShuttingDown
		}
	}
	return errSilent
}

// admit registers an inbound stream. If two processes claim the same identity, the one that
// responds at the node's address wins, unless its data directory lacks what the other has already
// done. Otherwise the first to connect wins.
func (m *Manager) admit(ctx context.Context, from *kvdv1.Identity, toIncarnation uint64) (*inboundStream, error) {
	id := from.GetNodeId()
	m.recordServerRequest(ctx, from)
	if m.cfg.Life.Hosting() && from.GetClusterId() == m.ClusterID() && m.Node(id) == nil {
		// The sender is not in this node's registry of members, perhaps because it joined during a
		// partition. Waiting for Raft to deliver its record could deadlock: if the sender now leads the
		// meta group, the record would have to arrive over this very stream. The registry is therefore
		// fetched directly from the peers.
		m.helloEach(ctx, m.Servers())
	}
	if err := m.CheckPeer(from, toIncarnation); err != nil {
		return nil, err
	}
	if !m.cfg.Life.Hosting() {
		return nil, rpcerr.ErrStarting
	}
	addr, _ := m.AddressOf(id)
	resp, err := m.hello(ctx, Peer{id, addr})
	if ctx.Err() != nil {
		// The sender has given up, so the lack of a response says nothing about who else is running.
		return nil, status.FromContextError(ctx.Err()).Err()
	}
	verified := err == nil && m.IsMember(resp.GetSelf(), id)
	if verified && resp.GetSelf().GetBootId() != from.GetBootId() {
		return nil, DuplicateStatus(id)
	}
	if reported, ok := m.reported.Load(id); ok && verified && reported != addr {
		// AddressOf prefers an address that a peer has reported in a Hello request to the one in the
		// node registry. This peer has just responded at its registered address, so the address that it
		// reported is outdated and is forgotten.
		m.reported.CompareAndDelete(id, reported)
	}
	outdated := rolledBack(from.GetBoots(), m.boots.lastSeen(id))
	stream := m.inbound.add(id, from.GetBootId(), verified && !outdated)
	if stream == nil {
		return nil, DuplicateStatus(id)
	}
	if stream.advance, err = m.RecordPeerBoot(from); err != nil {
		m.inbound.remove(id, stream)
		return nil, err
	}
	return stream, nil
}

// DuplicateStatus returns the status error that rejects a second process with a node's identity.
func DuplicateStatus(id uint64) error {
	return rpcerr.New(kvdv1.ErrorDetail_REASON_DUPLICATE_NODE,
		"node %d is already running: its data directory was copied, or the other process must be stopped first", id)
}

// HasOtherBoot reports whether a process with the given identity's node ID but a different boot ID
// is connected.
func (m *Manager) HasOtherBoot(from *kvdv1.Identity) bool {
	return len(m.inbound.otherBoots(from.GetNodeId(), from.GetBootId())) > 0
}

// Connected reports whether a node has an open Raft stream to this one. That is never so between two
// cache nodes; see Alive.
func (m *Manager) Connected(id uint64) bool { return m.inbound.connected(id) }

// SinceLastSeen returns the time since the last message from a node, or false if there was none.
// A connected node sends one every second.
func (m *Manager) SinceLastSeen(id uint64) (time.Duration, bool) { return m.inbound.sinceLastSeen(id) }

// SinceAnyHeartbeat returns the time since the last message from any connected node but the given
// one, or zero if there is no such node. It is long if this node's own link is congested.
func (m *Manager) SinceAnyHeartbeat(except uint64) time.Duration { return m.inbound.sinceAny(except) }

// outboundState tracks why one peer has been rejecting this node's streams.
type outboundState struct {
	duplicateSince time.Time // when the peer began rejecting this node as a duplicate
	refreshedAt    time.Time // when a rejection last made this node fetch the servers' registries
}

// StreamEnded implements peer.Members. It stops this node if the error that ended an outbound Raft
// stream shows that the node was removed, was rolled back, or has been a duplicate for too long.
// Calls for the same peer must not run concurrently.
func (m *Manager) StreamEnded(ctx context.Context, to raft.NodeID, opened time.Time, err error) {
	id := uint64(to)
	v, _ := m.outbound.LoadOrStore(id, &outboundState{})
	state := v.(*outboundState)
	reason := rpcerr.ReasonOf(err)
	if reason == kvdv1.ErrorDetail_REASON_WRONG_CLUSTER && time.Since(state.refreshedAt) > 5*time.Second {
		// The peer does not recognize this node. This node may have been removed from the cluster
		// during a partition, or its data directory may have been rolled back. Ask the peers to
		// find out.
		state.refreshedAt = time.Now()
		if err := m.checkNotRolledBack(m.helloEach(ctx, m.Servers())[id]); err != nil {
			m.cfg.Life.Fail(err)
		}
	}
	if reason != kvdv1.ErrorDetail_REASON_DUPLICATE_NODE {
		state.duplicateSince = time.Time{}
		return
	}
	m.beginConflict(id)
	// The peer has rejected the stream because another process uses this node's ID. This node stops
	// once the peer has rejected it continuously for DuplicateTimeout. A stream that stayed open for
	// longer than DuplicateTimeout must have been accepted at first, which means that the rejections
	// were not continuous, so the timer restarts.
	if state.duplicateSince.IsZero() || time.Since(opened) > m.cfg.DuplicateTimeout {
		state.duplicateSince = time.Now()
	}
	if time.Since(state.duplicateSince) >= m.cfg.DuplicateTimeout {
		addr, _ := m.AddressOf(id)
		m.cfg.Life.Fail(m.duplicateError(reportedBy(Peer{id, addr})))
	}
}

// beginConflict suspends one-sided reads, in which clients read this node's memory directly, until
// no peer sees a second process with this node's identity. This process may be the one running on a
// copied data directory, in which case its memory is stale. Linearizable reads over gRPC remain
// safe, because they consult a quorum.
func (m *Manager) beginConflict(reporter uint64) {
	if !m.cfg.Life.SetConflicted(true) {
		return
	}
	m.log.Warn(
		"another process has this node's identity; closing client sessions; this node will stop if the conflict persists",
		"peer", reporter, "directory", m.dir.Path(), "timeout", m.cfg.DuplicateTimeout)
	m.viewMu.Lock()
	callbacks := m.onConflict
	m.viewMu.Unlock()
	for _, f := range callbacks {
		f()
	}
	m.cfg.Life.Go(func(ctx context.Context) {
		for ctx.Err() == nil {
			if evidence, conclusive, err := m.checkWithPeers(ctx); err == nil && evidence == "" && conclusive {
				m.cfg.Life.SetConflicted(false)
				m.log.Info("identity conflict resolved: no other process is using this node's identity")
				return
			}
			syncutil.Sleep(ctx, retryInterval)
		}
	})
}

// inboundStreams tracks the open Raft streams from other nodes. All streams of a node have the same
// boot ID. A node can have several streams open, because a broken connection takes time to detect.
type inboundStreams struct {
	now func() time.Time

	mu       sync.Mutex
	open     map[uint64][]*inboundStream
	lastSeen map[uint64]time.Time // by node ID, when the last message arrived on a now closed stream
}

type inboundStream struct {
	bootID   uint64
	evicted  chan struct{} // closed when another process takes over the sender's node ID
	lastSeen atomic.Pointer[time.Time]
	advance  func(progress uint64) // records the Raft log progress that the sender reports
}

func (s *inboundStream) touch(now time.Time) { s.lastSeen.Store(&now) }

func newInboundStreams(now func() time.Time) *inboundStreams {
	return &inboundStreams{now: now, open: map[uint64][]*inboundStream{}, lastSeen: map[uint64]time.Time{}}
}

// add registers a stream from a node. If another process (boot ID) already has streams under that
// node ID, add ends those streams if evict is set, and otherwise returns nil.
func (in *inboundStreams) add(node, bootID uint64, evict bool) *inboundStream {
	in.mu.Lock()
	defer in.mu.Unlock()
	if open := in.open[node]; len(open) > 0 && open[0].bootID != bootID {
		if !evict {
			return nil
		}
		for _, s := range open {
			close(s.evicted)
		}
		delete(in.open, node)
	}
	s := &inboundStream{bootID: bootID, evicted: make(chan struct{})}
	s.touch(in.now())
	in.open[node] = append(in.open[node], s)
	return s
}

func (in *inboundStreams) remove(node uint64, s *inboundStream) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if at := *s.lastSeen.Load(); at.After(in.lastSeen[node]) {
		in.lastSeen[node] = at
	}
	in.open[node] = slices.DeleteFunc(in.open[node], func(other *inboundStream) bool { return other == s })
}

func (in *inboundStreams) forget(node uint64) {
	in.mu.Lock()
	defer in.mu.Unlock()
	delete(in.lastSeen, node)
	if len(in.open[node]) == 0 {
		delete(in.open, node)
	}
}

// otherBoots returns the boot IDs other than bootID under which the node is connected.
func (in *inboundStreams) otherBoots(node, bootID uint64) []uint64 {
	in.mu.Lock()
	defer in.mu.Unlock()
	if open := in.open[node]; len(open) > 0 && open[0].bootID != bootID {
		return []uint64{open[0].bootID}
	}
	return nil
}

func (in *inboundStreams) connected(node uint64) bool {
	in.mu.Lock()
	defer in.mu.Unlock()
	return len(in.open[node]) > 0
}

func (in *inboundStreams) sinceAny(except uint64) time.Duration {
	in.mu.Lock()
	defer in.mu.Unlock()
	var last time.Time
	for node, streams := range in.open {
		for _, s := range streams {
			if at := *s.lastSeen.Load(); node != except && at.After(last) {
				last = at
			}
		}
	}
	if last.IsZero() {
		return 0
	}
	return max(in.now().Sub(last), 0)
}

func (in *inboundStreams) sinceLastSeen(node uint64) (time.Duration, bool) {
	in.mu.Lock()
	defer in.mu.Unlock()
	last := in.lastSeen[node]
	for _, s := range in.open[node] {
		if at := *s.lastSeen.Load(); at.After(last) {
			last = at
		}
	}
	return max(in.now().Sub(last), 0), !last.IsZero()
}
