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
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
)

const (
	// pollTimeout bounds one request of a cache node for the cluster's metadata.
	pollTimeout = metadataWait + 2*time.Second
	// See pollDelay.
	minPollDelay     = 50 * time.Millisecond
	maxPollDelay     = time.Second
	pollDelayPerNode = 4 * time.Millisecond
	// noLeaderDelay is the time to wait after every server has failed to respond or has reported
	// that the meta group has no leader.
	noLeaderDelay = 250 * time.Millisecond

	metadataFile = "metadata.json"
)

// Members provides this node's identity and the node registry. membership.Manager implements it.
type Members interface {
	Self() *kvdv1.Identity
	Nodes() (nodes []*kvdv1.NodeRecord, index uint64)
}

// A Registrar registers this node with its cluster. membership.Registrar implements it.
type Registrar interface {
	// Rejoin registers this cache node again if the cluster has deleted its record. A Mirror calls
	// it when no server has responded, because servers reject a node that has no record.
	Rejoin(context.Context) error
}

// MirrorConfig configures a Mirror. All fields but State.Store are required.
type MirrorConfig struct {
	// State holds the in-memory namespaces, tokens, registry and shard map that the Mirror fills.
	State   State
	Members Members
	Dialer  peer.Dialer
	// FS and Dir say where the Mirror saves the cluster's metadata, so that the node can serve
	// after a restart even if no server is reachable.
	FS     vfs.FS
	Dir    string
	Logger *slog.Logger
}

// Mirror keeps a read-only duplicate of the meta group's state on a cache node, by polling the
// servers. It never goes back to an older log index. It implements Group and Machine, so a Client
// can treat it as a replica that is never the leader. It is safe for concurrent use.
type Mirror struct {
	cfg MirrorConfig

	installMu sync.Mutex      // serializes Install
	unsaved   *kvdv1.Metadata // the latest metadata, until it is on disk; used only by Run

	mu struct {
		sync.Mutex
		index   uint64
		changed chan struct{} // closed and replaced when newer metadata is installed
		leader  raft.NodeID
		// confirmedAt is when the metadata was last known to be current: the start of the latest
		// successful poll of a server that knew the meta group's leader.
		confirmedAt time.Time
	}
}

// NewMirror returns a Mirror that holds none of the cluster's metadata yet.
func NewMirror(cfg MirrorConfig) *Mirror {
	cfg.Logger = logutil.RateLimited(cfg.Logger)
	m := &Mirror{cfg: cfg}
	m.mu.changed = make(chan struct{})
	return m
}

// Run polls the servers to keep this node's copy of the cluster's metadata current, until ctx is
// done.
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

// servers returns the servers in the order in which to poll them. The first one depends on this
// node's ID, which spreads the cache nodes over the servers.
func (m *Mirror) servers() []*kvdv1.NodeRecord {
	nodes, _ := m.cfg.Members.Nodes()
	servers := slices.DeleteFunc(Servers(nodes), func(r *kvdv1.NodeRecord) bool { return r.GetState() == Removed })
	first := m.cfg.Members.Self().GetNodeId() % uint64(max(len(servers), 1))
	return slices.Concat(servers[first:], servers[:first])
}

// pollWhileLeaderKnown polls one server and installs each new version of the cluster's metadata,
// until a poll fails or the server knows no leader of the meta group. It reports whether the server
// responded at all.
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
		if leader == 0 || !syncutil.Sleep(ctx, pollDelay(resp.GetMetadata())) {
			return answered
		}
	}
}

// pollDelay returns the time to wait after a response with md, which may be nil, so that a burst of
// changes causes only a few transfers of all metadata. The more nodes ask, the longer each waits, so
// the servers send about as many copies per second in a large cluster as in a small one.
func pollDelay(md *kvdv1.Metadata) time.Duration {
	delay := time.Duration(len(md.GetNodes())) * pollDelayPerNode
	return min(max(delay, minPollDelay), maxPollDelay)
}

func (m *Mirror) poll(ctx context.Context, server *kvdv1.NodeRecord) (*kvdv1.GetMetadataResponse, error) {
	conn := m.cfg.Dialer.ConnTo(server.GetNodeId())
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()
	return kvdv1.NewPeerClient(conn).GetMetadata(ctx, &kvdv1.GetMetadataRequest{
		From:          m.cfg.Members.Self(),
		ToIncarnation: server.GetIncarnation(),
		Index:         m.AppliedIndex(),
	})
}

// noteLeader records the meta group's leader according to a poll that was sent at the given time.
// The leader is zero if the poll failed or the server knew none.
func (m *Mirror) noteLeader(leader raft.NodeID, sent time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.mu.leader = leader
	if leader != 0 {
		m.mu.confirmedAt = sent
	}
}

// Install replaces this node's copy of the cluster's metadata with md if md has a higher Raft log
// index. The caller must not modify md afterward.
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

// Load installs the cluster's metadata that an earlier process has saved to disk, if that file
// exists and is intact.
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

// save writes this node's copy of the cluster's metadata to disk if it has changed since the last
// successful save.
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
	// The file on disk still holds older metadata. Remove it, because a restarted node would load
	// it and could accept a token that has since been revoked.
	_ = m.cfg.FS.Remove(m.path())
}

func (m *Mirror) path() string { return m.cfg.FS.PathJoin(m.cfg.Dir, metadataFile) }

// IsCurrent reports whether this node's copy of the cluster's metadata has recently been compared
// with a server that knows the meta group's leader.
func (m *Mirror) IsCurrent() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.mu.leader != 0 && time.Since(m.mu.confirmedAt) < 2*pollTimeout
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

// Status implements Group. Only the Leader field of the result is set.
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
