package meta

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/logutil"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
)

const (
	// pollTimeout bounds one request for metadata.
	pollTimeout = metadataWait + 2*time.Second
	// pollPause separates requests, so that a burst of changes costs few copies.
	pollDelay = 50 * time.Millisecond
	// lostPause is the delay after no server has been able to name a leader.
	noLeaderDelay = 250 * time.Millisecond
	// maxUnknownTokens bounds the memory that callers with invalid tokens can take.
	maxUnknownTokens = 4096

	metadataFile = "metadata.json"
)

// Members is a node's view of the cluster.
type Members interface {
	Self() *kvdv1.Identity
	Nodes() (nodes []*kvdv1.NodeRecord, index uint64)
}

// A Registrar registers this node with its cluster. membership.Registrar implements it.
type Registrar interface {
	// Rejoin registers the node again if the cluster has forgotten it. A Mirror calls it when no
	// server has answered, because servers do not answer a node that they have forgotten.
	Rejoin(context.Context) error
}

// MirrorConfig configures a Mirror. All fields but State.Store are required.
type MirrorConfig struct {
	// State holds the caches that the Mirror fills.
	State   State
	Members Members
	Dialer  peer.Dialer
	// FS and Dir are where the copy is saved, so that the node can serve after a restart without servers.
	FS     vfs.FS
	Dir    string
	Logger *slog.Logger
}

// Mirror keeps a cache node's copy of the meta group's state, by polling the servers. It never goes
// back to an older log index. To a Client, it is a replica that never leads. It is safe for
// concurrent use.
type Mirror struct {
	cfg MirrorConfig

	installMu sync.Mutex      // serializes Install
	unsaved   *kvdv1.Metadata // only Run uses it

	mu struct {
		sync.Mutex
		index       uint64
		changed     chan struct{} // closed and replaced when index changes
		leader      raft.NodeID
		confirmedAt time.Time
		// unknownSince holds when each unknown token ID was first presented.
		unknownSince map[string]time.Time
	}
}

// NewMirror returns a Mirror that has no copy yet.
func NewMirror(cfg MirrorConfig) *Mirror {
	cfg.Logger = logutil.RateLimited(cfg.Logger)
	m := &Mirror{cfg: cfg}
	m.mu.changed = make(chan struct{})
	m.mu.unknownSince = map[string]time.Time{}
	return m
}

// Run keeps the copy current until ctx is done.
func (m *Mirror) Run(ctx context.Context, registrar Registrar) {
	for ctx.Err() == nil {
		answered := false
		for _, server := range m.servers() {
			answered = m.pollWhileLeaderKnown(ctx, server) || answered
		}
		if !answered {
			if err := registrar.Rejoin(ctx); err != nil && ctx.Err() == nil {
				m.cfg.Logger.Warn("no server sends the cluster's metadata; will retry", "err", err)
			}
		}
		syncutil.Sleep(ctx, noLeaderDelay)
	}
}

// servers returns the servers in an order that spreads the cache nodes over them.
func (m *Mirror) servers() []*kvdv1.NodeRecord {
	nodes, _ := m.cfg.Members.Nodes()
	servers := slices.DeleteFunc(Servers(nodes), func(r *kvdv1.NodeRecord) bool { return r.GetState() == Removed })
	first := m.cfg.Members.Self().GetNodeId() % uint64(max(len(servers), 1))
	return slices.Concat(servers[first:], servers[:first])
}

// follow polls a server for as long as it has a leader. It reports whether the server answered at all.
func (m *Mirror) pollWhileLeaderKnown(ctx context.Context, server *kvdv1.NodeRecord) (answered bool) {
	for {
		sent := time.Now()
		resp, err := m.poll(ctx, server)
		answered = answered || err == nil
		if md := resp.GetMetadata(); md.GetIndex() > m.AppliedIndex() {
			m.Install(md)
			m.unsaved = md
		}
		m.save()
		leader := raft.NodeID(resp.GetLeaderNode())
		m.noteLeader(leader, sent)
		if leader == 0 || !syncutil.Sleep(ctx, pollDelay) {
			return answered
		}
	}
}

func (m *Mirror) poll(ctx context.Context, server *kvdv1.NodeRecord) (*kvdv1.GetMetadataResponse, error) {
	conn, err := m.cfg.Dialer.ConnTo(raft.NodeID(server.GetNodeId()))
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()
	return kvdv1.NewPeerClient(conn).GetMetadata(ctx, &kvdv1.GetMetadataRequest{
		From:          m.cfg.Members.Self(),
		ToIncarnation: server.GetIncarnation(),
		Index:         m.AppliedIndex(),
	})
}

// noteLeader records the leader, or the lack of one, that a request sent at the given time has found.
func (m *Mirror) noteLeader(leader raft.NodeID, sent time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.mu.leader = leader
	if leader != 0 {
		m.mu.confirmedAt = sent
	}
}

// Install adopts md if it is newer than the current copy. md must not be modified afterward.
func (m *Mirror) Install(md *kvdv1.Metadata) {
	m.installMu.Lock()
	defer m.installMu.Unlock()
	if md.GetIndex() <= m.AppliedIndex() {
		return
	}
	m.cfg.State.install(md)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.mu.index = md.GetIndex()
	close(m.mu.changed)
	m.mu.changed = make(chan struct{})
}

// Load installs the copy that an earlier process has saved, if there is an intact one.
func (m *Mirror) Load() {
	var encoded []byte
	md := &kvdv1.Metadata{}
	err := datadir.ReadRecord(m.cfg.FS, m.path(), &encoded)
	if err == nil {
		err = proto.Unmarshal(encoded, md)
	}
	if err != nil {
		m.cfg.Logger.Warn("failed to load the saved metadata; waiting for a server to send it", "err", err)
		return
	}
	m.Install(md)
}

// save writes the newest copy to disk, unless it is there.
func (m *Mirror) save() {
	if m.unsaved == nil {
		return
	}
	encoded, err := proto.Marshal(m.unsaved)
	if err == nil {
		err = datadir.WriteRecord(m.cfg.FS, m.path(), encoded)
	}
	if err == nil {
		m.unsaved = nil
		return
	}
	m.cfg.Logger.Warn("failed to save the cluster's metadata; will retry", "err", err)
	_ = m.cfg.FS.Remove(m.path()) // the older copy may have a token that is revoked by now
}

func (m *Mirror) path() string { return m.cfg.FS.PathJoin(m.cfg.Dir, metadataFile) }

// IsCurrent reports whether a server that has a leader has just confirmed the copy.
func (m *Mirror) IsCurrent() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.mu.leader != 0 && time.Since(m.mu.confirmedAt) < 2*pollTimeout
}

// WouldKnowToken reports whether the copy would have the token with the given ID if it existed. That is
// so once the copy has been confirmed after the first call with that ID. It does not block.
func (m *Mirror) WouldKnowToken(id string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if since, ok := m.mu.unknownSince[id]; ok {
		return m.mu.confirmedAt.After(since)
	}
	if len(m.mu.unknownSince) == maxUnknownTokens {
		clear(m.mu.unknownSince)
	}
	m.mu.unknownSince[id] = time.Now()
	return false
}

// AppliedIndex implements Machine.
func (m *Mirror) AppliedIndex() uint64 {
	index, _ := m.progress()
	return index
}

// WaitApplied implements Machine.
func (m *Mirror) WaitApplied(ctx context.Context, index uint64) error {
	for have, changed := m.progress(); have < index; have, changed = m.progress() {
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

func (m *Mirror) progress() (index uint64, changed <-chan struct{}) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.mu.index, m.mu.changed
}

// Status implements Group. Only the leader is set.
func (m *Mirror) Status() raft.Status {
	m.mu.Lock()
	defer m.mu.Unlock()
	return raft.Status{Leader: m.mu.leader}
}

// Propose implements Group.
func (*Mirror) Propose(context.Context, ...[]byte) (any, uint64, error) {
	return nil, 0, raft.ErrNotLeader
}

// ReadIndex implements Group.
func (*Mirror) ReadIndex(context.Context) (uint64, error) { return 0, raft.ErrNotLeader }
