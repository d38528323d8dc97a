package pieces

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// maxLocated limits the pieces in a response to Locate.
	maxLocated = 1024
)

// Replicas provides access to the node's shard replicas. replica.Manager implements it.
type Replicas interface {
	// Get returns nil if the node has no replica of the shard.
	Get(shard uint32) *replica.Replica
	All() []*replica.Replica
}

// Shards provides linearizable reads of the shards that this node leads. kv.Shards implements it.
type Shards interface {
	// Barrier returns the replica of a shard that this node leads, once it has every acknowledged
	// write.
	Barrier(ctx context.Context, shard uint32) (*replica.Replica, error)
}

// Registry lists the cluster's nodes. membership.Manager implements it.
type Registry interface {
	// Nodes returns all nodes, including removed ones, and a number that changes whenever that list
	// does.
	Nodes() ([]*kvdv1.NodeRecord, uint64)
}

// DirectoryConfig configures a Directory. All fields are required.
type DirectoryConfig struct {
	// Copies is how many nodes must have each piece synced to a drive, if the cluster has that many
	// nodes.
	Copies int

	Replicas Replicas
	Shards   Shards
	Registry Registry
	Health   *peerhealth.Table
	// MetaVoters returns the voters of the meta group. It is called only on servers.
	MetaVoters func() []uint64

	Life   *lifecycle.State
	Clock  clock.Clock
	Logger *slog.Logger
}

// A Directory answers questions about the pieces in the shards that a node leads: where a piece's
// copies are, whether they can be read, and whether a copy that a node reports still belongs to a
// piece. It is safe for concurrent use.
type Directory struct {
	cfg     DirectoryConfig
	members atomic.Pointer[members]
	// These signals make the Manager poll and repair before its next tick.
	pollDue, repairDue syncutil.Signal

	mu       sync.Mutex
	leading  map[uint32]*leader  // by shard
	monitors map[uint32]*Monitor // by namespace ID
}

// NewDirectory returns a Directory.
func NewDirectory(cfg DirectoryConfig) *Directory {
	return &Directory{
		cfg:       cfg,
		pollDue:   syncutil.NewSignal(),
		repairDue: syncutil.NewSignal(),
		leading:   map[uint32]*leader{},
		monitors:  map[uint32]*Monitor{},
	}
}

// view returns what the Directory now knows about the cluster's nodes.
func (d *Directory) view() view {
	records, version := d.cfg.Registry.Nodes()
	m := d.members.Load()
	if m == nil || m.version != version {
		m = newMembers(records, version)
		d.members.Store(m)
	}
	return view{
		members:  m,
		health:   d.cfg.Health.HolderStates(d.cfg.Clock.Now()),
		required: min(d.cfg.Copies, max(m.staying, 1)),
	}
}

// leaderOf returns this node's in-memory state as the leader of a shard, or a status error if it
// does not serve as leader.
func (d *Directory) leaderOf(shard uint32) (*leader, error) {
	r := d.cfg.Replicas.Get(shard)
	d.mu.Lock()
	defer d.mu.Unlock()
	if r == nil {
		delete(d.leading, shard)
		return nil, rpcerr.NoReplica(shard)
	}
	term := r.ServedTerm()
	if term == 0 {
		delete(d.leading, shard)
		return nil, notServing(r)
	}
	l := d.leading[shard]
	if l == nil || l.replica != r || l.term != term {
		l = newLeader(&d.cfg, r, term)
		d.leading[shard] = l
	}
	return l, nil
}

// leaders returns the shards that this node leads and that record any piece, in order.
func (d *Directory) leaders() (leaders []*leader) {
	for _, r := range d.cfg.Replicas.All() {
		if len(r.CopiesByNode()) == 0 {
			continue
		}
		if l, err := d.leaderOf(r.Number); err == nil {
			leaders = append(leaders, l)
		}
	}
	slices.SortFunc(leaders, func(a, b *leader) int { return cmp.Compare(a.replica.Number, b.replica.Number) })
	return leaders
}

// takeSurveyRequests returns the leaders that want all members to be polled, and clears their
// requests.
func (d *Directory) takeSurveyRequests() (leaders []*leader) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, l := range d.leading {
		if l.surveyRequested.Swap(false) {
			leaders = append(leaders, l)
		}
	}
	return leaders
}

// notServing returns the error of a replica that does not serve as leader.
func notServing(r *replica.Replica) error {
	if r.Raft.Status().Leading {
		return rpcerr.FromRaft(raft.ErrNotReady, r.Number, r.Raft)
	}
	return rpcerr.NotLeader(r.Number, r.Raft)
}

// Monitor returns a Monitor for the pieces of a namespace, which lasts for one term of r, the
// leader of the namespace's shard. The caller must call its Run method, and then RemoveMonitor.
func (d *Directory) Monitor(r *replica.Replica, term uint64, ns *kvdv1.NamespaceInfo) *Monitor {
	m := NewMonitor(MonitorConfig{
		Namespace: ns.GetId(),
		Shard:     r.Shard,
		Cluster:   monitoredShard{directory: d, replica: r, term: term, namespace: ns.GetId()},
		Logger:    d.cfg.Logger.With("namespace", ns.GetName()),
	})
	d.mu.Lock()
	defer d.mu.Unlock()
	d.monitors[ns.GetId()] = m
	return m
}

// RemoveMonitor forgets a Monitor whose Run method has returned.
func (d *Directory) RemoveMonitor(m *Monitor) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.monitors[m.cfg.Namespace] == m {
		delete(d.monitors, m.cfg.Namespace)
	}
}

// monitoredShard is the Cluster through which a Monitor checks the health of nodes and commits
// evictions. Its commits take effect only during the given Raft term.
type monitoredShard struct {
	directory *Directory
	replica   *replica.Replica
	term      uint64
	namespace uint32
}

func (s monitoredShard) Condition(p *kvdv1.Piece) Condition { return s.directory.view().condition(p) }

func (s monitoredShard) Commit(ctx context.Context, steps ...*kvdv1.WriteBackOp_Step) error {
	cfg := &s.directory.cfg
	op := &kvdv1.WriteBackOp{NamespaceId: s.namespace, Term: s.term, Steps: steps}
	return s.replica.CommitWriteBack(ctx, cfg.Life, cfg.Clock.Now(), op)
}

// evictForReader is called when a reader needs p and none of its holders is reachable. If the
// values that use p have all been uploaded to the origin, it evicts them, so that readers go to the
// origin, and returns true.
//
// Without a waiting reader, such values are evicted only once their nodes are presumed dead.
// Otherwise a restart of the whole cluster, which makes nodes briefly unreachable, would evict them
// needlessly.
func (d *Directory) evictForReader(ctx context.Context, r *replica.Replica, p *kvdv1.Piece) bool {
	d.mu.Lock()
	m := d.monitors[p.GetNamespaceId()]
	d.mu.Unlock()
	if m == nil || isDirty(r.Shard, p) {
		return false
	}
	return m.EvictForReader(ctx) == nil
}

// locate serves Pieces.Locate. It returns the records that say which nodes store a range of the
// chunks of a value that a client wrote. Unless the request allows a stale read, the response also
// lists as lost the pieces that have just been evicted, or that no node can supply except nodes
// that are presumed dead.
func (d *Directory) locate(ctx context.Context, req *kvdv1.LocatePiecesRequest) (*kvdv1.LocatePiecesResponse, error) {
	id, err := parsePieceID(req)
	if err != nil {
		return nil, err
	}
	shard := id.blob.Shard()
	r := d.cfg.Replicas.Get(shard)
	if r == nil {
		return nil, rpcerr.NoReplica(shard)
	}
	if !req.GetStale() {
		if r, err = d.cfg.Shards.Barrier(ctx, shard); err != nil {
			return nil, err
		}
	}
	pieces, err := r.Pieces(id.blob, id.first, min(req.GetChunks(), maxLocated*layout.PieceChunks))
	if err := checkRead(r, err); err != nil {
		return nil, err
	}
	pieces = slices.DeleteFunc(pieces, func(p *kvdv1.Piece) bool { return p.GetNamespaceId() != req.GetNamespaceId() })
	resp := &kvdv1.LocatePiecesResponse{Pieces: pieces[:min(len(pieces), maxLocated)]}
	if req.GetStale() {
		// A stale read may be served by a follower. Only the leader tracks the health of holders,
		// so resp.Lost is left empty.
		return resp, nil
	}
	v := d.view()
	mayReturn := func(m *member) bool { return v.health[m.GetNodeId()] != peerhealth.Dead }
	for _, p := range resp.Pieces {
		evicted := v.condition(p) >= Unreachable && d.evictForReader(ctx, r, p)
		holders := append(v.syncedMembers(p), v.stalledMembers(p)...)
		if evicted || !slices.ContainsFunc(holders, mayReturn) {
			resp.Lost = append(resp.Lost, p.GetFirstChunk())
		}
	}
	return resp, nil
}

// checkRead takes the error of a read from r, and returns a status error unless the result of the
// read can be used.
func checkRead(r *replica.Replica, err error) error {
	switch {
	case r.Retired():
		// This node is deleting its replica of the shard, so the read may have missed records that
		// exist, and its result cannot be used.
		return rpcerr.NoReplica(r.Number)
	case err != nil:
		return rpcerr.FromEngine(err)
	}
	return nil
}

// report serves Pieces.Report: it returns those of a node's copies that no piece's record lists,
// which the reporting node then deletes.
func (d *Directory) report(ctx context.Context, req *kvdv1.ReportCopiesRequest) (*kvdv1.ReportCopiesResponse, error) {
	l, err := d.leaderOf(req.GetShard())
	if err != nil {
		return nil, err
	}
	// A linearizable read for every report would keep waking an idle Raft group, so the node's
	// files are first compared with the local replica, which may be stale. Wrongly keeping a file
	// is harmless, because a later report deletes it. Wrongly deleting one could lose data, so if
	// any file appears unneeded, the comparison is repeated after a linearizable read.
	released, err := d.compareReport(l, req)
	if err != nil {
		return nil, err
	}
	if needsLinearizableRead(released) {
		if _, err := d.cfg.Shards.Barrier(ctx, req.GetShard()); err != nil {
			return nil, err
		}
		if released, err = d.compareReport(l, req); err != nil {
			return nil, err
		}
	}
	return &kvdv1.ReportCopiesResponse{Released: released}, nil
}

// needsLinearizableRead reports whether the IDs in released, of the files for which a possibly
// stale replica has no record, must be checked again before a node is told to delete those files. A
// stale replica may lack the record of a new file, whose deletion could lose an acknowledged write
// (invariant 5 in doc.go).
func needsLinearizableRead(released []uint64) bool {
	return len(released) > 0 && !chaos.Broken(chaos.SweepStale)
}

// compareReport compares a node's list of its copies with the records of pieces, and returns the
// IDs of the copies that no record lists.
//
// A node that rejoins the cluster under a new ID reports copies that the records assign to its old
// ID. If the recorded node has left the cluster or has not synced the copy, compareReport notes
// which node reported it, so that repair can correct the record.
func (d *Directory) compareReport(l *leader, req *kvdv1.ReportCopiesRequest) (released []uint64, err error) {
	v := d.view()
	for _, reported := range req.GetCopies() {
		id, err := parsePieceID(reported)
		if err != nil {
			return nil, err
		}
		if id.blob.Shard() != req.GetShard() {
			return nil, rpcerr.Invalid("blob %x is not in shard %d", id.blob, req.GetShard())
		}
		p, err := l.piece(id)
		if err != nil {
			return nil, err
		}
		i := slices.IndexFunc(p.GetCopies(), func(c *kvdv1.PieceCopy) bool { return c.GetId() == reported.GetId() })
		if i < 0 {
			released = append(released, reported.GetId())
			continue
		}
		c := p.GetCopies()[i]
		if c.GetNodeId() != req.GetNodeId() && (!c.GetSynced() || !v.isMember(c.GetNodeId())) {
			l.addReportedCopy(c.GetId(), req.GetNodeId())
		}
	}
	return released, nil
}
