package pieces

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
)

const (
	// Scans are at least scanInterval apart. After a scan, the Monitor also rests for
	// scanRestFactor times as long as the scan took, which bounds the CPU time that a large
	// namespace costs.
	scanInterval   = time.Second
	scanRestFactor = 50

	// maxReaders is the number of EvictForReader calls that can be queued for the next scan.
	maxReaders = 256
	// maxEvictions is the maximum number of values that one Raft log entry evicts.
	maxEvictions = 256
)

// A Committer commits operations on a namespace's queued and uploaded writes, such as the eviction
// of a value that the origin already has, to the Raft log of the namespace's shard. It is valid for
// one Raft term.
type Committer interface {
	// Commit returns nil once the steps have been applied in that term.
	Commit(ctx context.Context, steps ...*kvdv1.WriteBackOp_Step) error
}

// Cluster gives a Monitor access to the Raft log and to the health of the holders. monitoredShard
// implements it.
type Cluster interface {
	Committer
	// Condition says how many copies of a piece can be read, given the current health of its
	// holders.
	Condition(*kvdv1.Piece) Condition
}

// MonitorConfig configures a Monitor. All fields are required.
type MonitorConfig struct {
	Namespace uint32
	Shard     *fsm.Shard
	Cluster   Cluster
	Logger    *slog.Logger
}

// A Monitor periodically scans the pieces of one namespace, to find the values that cannot be read
// because their holders are unreachable. If the origin has such a value, the Monitor evicts it, so
// that readers go to the origin. It lists the other values in a [Report]. The uploader then holds
// back later writes, which could make an incomplete checkpoint look complete, and the health check
// names the affected files. A Monitor is safe for concurrent use.
type Monitor struct {
	cfg   MonitorConfig
	queue fsm.Queue

	// scanning serializes scans, so that an older scan cannot replace the report of a newer one.
	scanning sync.Mutex
	report   atomic.Pointer[Report] // nil until a scan has succeeded
	// readers has a result channel for each waiting call of EvictForReader.
	readers chan chan<- error
	stopped chan struct{} // closed when Run returns
}

// A Report is the result of one scan of a namespace's pieces. It is immutable.
type Report struct {
	// Dirty says which nodes store the dirty and open pieces. It accounts for all writes up to the
	// Raft log index Dirty.Through.
	Dirty *kvdv1.DirtyPieces
	// Queued lists the writes that are queued for upload to the origin, but part of whose data no
	// reachable node has. They are in ascending order of Raft log index.
	Queued []UnavailableValue
	// clean lists the values that the origin already has, and whose data no reachable node has in
	// full.
	clean []UnavailableValue

	// samples has one piece for each distinct set of holders. Pieces on the same nodes have the
	// same Condition, so isCurrent can detect a node's failure by checking only these. samples is
	// nil if any piece had too few reachable copies.
	samples map[string]*kvdv1.Piece
	// unavailableSince has the pieces that no node can serve, with the time at which a scan first
	// found each in that state. The time of a Stalled piece keeps advancing, because its holder is
	// not gone.
	unavailableSince map[pieceID]time.Time
}

// An UnavailableValue is a value with a piece that no node can serve.
type UnavailableValue struct {
	// Index is the Raft log index of the write that stored the value.
	Index uint64
	// Lost means that no member has the piece, or that its holders have been unreachable for
	// peerhealth.DeadAfter. If Lost is false, the holders may only be restarting, or their drives
	// hang.
	Lost bool
	// Copyable means that the value can be uploaded anyway, because the origin has the unavailable
	// bytes: under the key that it was copied from, or in an earlier version of a log.
	Copyable bool
}

// NewMonitor returns a Monitor that has not scanned anything yet.
func NewMonitor(cfg MonitorConfig) *Monitor {
	return &Monitor{
		cfg:     cfg,
		queue:   cfg.Shard.Queue(cfg.Namespace),
		readers: make(chan chan<- error, maxReaders),
		stopped: make(chan struct{}),
	}
}

// Report returns the result of the latest scan, or nil if none has succeeded.
func (m *Monitor) Report() *Report { return m.report.Load() }

// Run scans the pieces periodically until ctx is done. It evicts the values that have lost a piece
// but can be read from the origin instead. Run must be called at most once.
func (m *Monitor) Run(ctx context.Context) {
	defer close(m.stopped)
	timer := time.NewTimer(scanInterval)
	defer timer.Stop()
	for {
		var readers []chan<- error
		select {
		case <-timer.C:
		case reader := <-m.readers:
			readers = append(readers, reader)
			for len(m.readers) > 0 {
				readers = append(readers, <-m.readers)
			}
		case <-ctx.Done():
			return
		}
		began := time.Now()
		m.Scan()
		timer.Reset(max(scanInterval, scanRestFactor*time.Since(began)))
		err := m.evictUnavailable(ctx, len(readers) > 0)
		if err != nil && ctx.Err() == nil {
			m.cfg.Logger.Info("failed to drop uploaded values that have lost their copies; will retry", "err", err)
		}
		for _, reader := range readers {
			reader <- err
		}
	}
}

var errMonitorStopped = errors.New("this node no longer leads the namespace's shard")

// EvictForReader returns nil once a new scan has evicted all uploaded values that no node can
// serve.
func (m *Monitor) EvictForReader(ctx context.Context) error {
	result := make(chan error, 1)
	select {
	case m.readers <- result:
	case <-m.stopped:
		return errMonitorStopped
	case <-ctx.Done():
		return ctx.Err()
	}
	select {
	case err := <-result:
		return err
	case <-m.stopped:
		return errMonitorStopped
	case <-ctx.Done():
		return ctx.Err()
	}
}

// evictUnavailable evicts the values that have lost a piece but can be read from the origin
// instead. If a reader is waiting, it also evicts the values in the origin whose nodes are
// unreachable but may still return.
func (m *Monitor) evictUnavailable(ctx context.Context, readerWaits bool) error {
	r := m.Report()
	if r == nil {
		return nil
	}
	var versions []uint64
	for _, v := range r.clean {
		if v.Lost || readerWaits {
			versions = append(versions, v.Index)
		}
	}
	return Evict(ctx, m.cfg.Cluster, versions)
}

// Evict frees the space of values that have already been uploaded to the origin. It replaces each
// value by a stub, a record without data that sends readers to the origin's object. A value's
// version is the Raft log index of the write that stored it.
func Evict(ctx context.Context, c Committer, versions []uint64) error {
	for batch := range slices.Chunk(versions, maxEvictions) {
		var steps []*kvdv1.WriteBackOp_Step
		for _, version := range batch {
			steps = append(steps, &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_EVICT, Index: version})
		}
		if err := c.Commit(ctx, steps...); err != nil {
			return err
		}
	}
	return nil
}

// Scan brings the Report up to date. If the replica cannot be read, the previous Report remains.
func (m *Monitor) Scan() {
	m.scanning.Lock()
	defer m.scanning.Unlock()
	previous := m.Report()
	if m.isCurrent(previous) {
		return
	}
	r, err := m.scanPieces(previous)
	if err == nil && len(r.unavailableSince) > 0 {
		err = errors.Join(m.scanQueued(r), m.scanClean(r))
	}
	if err != nil {
		m.cfg.Logger.Warn("failed to read the records of pieces; will retry", "err", err)
		return
	}
	m.report.Store(r)
}

// isCurrent reports whether r, which may be nil, is still accurate, without reading any record. A
// report is accurate if the shard has applied no entry since the scan and all pieces are still
// Safe.
func (m *Monitor) isCurrent(r *Report) bool {
	if r == nil || r.samples == nil || r.Dirty.GetThrough() != m.cfg.Shard.AppliedIndex() {
		return false
	}
	for _, p := range r.samples {
		if m.cfg.Cluster.Condition(p) != Safe {
			return false
		}
	}
	return true
}

// scanPieces returns a report that describes the pieces, but does not list the affected values yet.
// previous may be nil.
func (m *Monitor) scanPieces(previous *Report) (*Report, error) {
	shard := m.cfg.Shard
	r := &Report{
		Dirty:            &kvdv1.DirtyPieces{Through: shard.AppliedIndex()},
		samples:          map[string]*kvdv1.Piece{},
		unavailableSince: map[pieceID]time.Time{},
	}
	if shard.Usage(m.cfg.Namespace).Pieces == 0 {
		return r, nil
	}
	groups := map[string]*kvdv1.DirtyPieces_Group{}
	all, err := scanUses(shard)
	for _, used := range all {
		p := used.Piece
		if p.GetNamespaceId() != m.cfg.Namespace || isOpen(p) {
			continue
		}
		condition := m.cfg.Cluster.Condition(p)
		switch condition {
		case Stalled:
			r.unavailableSince[idOf(p)] = time.Now()
		case Unreachable, Lost:
			r.unavailableSince[idOf(p)] = previous.firstUnavailable(idOf(p))
		}
		holders := lastHolders(p)
		name := fmt.Sprint(holders)
		if condition != Safe {
			r.samples = nil
		} else if r.samples != nil {
			r.samples[name] = p
		}
		// An open piece counts from when its writer has been told that it is durable, and for as
		// long as it can be saved. Its loss fails only that write.
		saving := used.use == fsm.Open && condition <= Degraded && fsm.SyncedCopies(p) >= int(p.GetRequiredCopies())
		if used.use != fsm.Dirty && !saving {
			continue
		}
		if condition != Safe {
			r.Dirty.LackingCopies++
		}
		if groups[name] == nil {
			groups[name] = &kvdv1.DirtyPieces_Group{Holders: holders}
		}
		groups[name].Pieces++
	}
	for _, name := range slices.Sorted(maps.Keys(groups)) {
		r.Dirty.Groups = append(r.Dirty.Groups, groups[name])
	}
	return r, err
}

// firstUnavailable returns the time at which a scan first found a piece unavailable, or the current
// time if r does not list the piece. r may be nil.
func (r *Report) firstUnavailable(id pieceID) time.Time {
	if r != nil {
		if since, ok := r.unavailableSince[id]; ok {
			return since
		}
	}
	return time.Now()
}

// classify reports whether a value cannot be read because one of the needed pieces is unavailable,
// and describes the value. index is the Raft log index of the value's write.
//
// classify checks each piece again instead of relying on r. The scan that produced r may have seen
// a piece just before its copies were recorded as synced, and a value that was committed since then
// would wrongly appear to be lost.
func (m *Monitor) classify(r *Report, index uint64, needed []*kvdv1.Piece) (v UnavailableValue, unavailable bool) {
	v.Index = index
	for _, p := range needed {
		condition := m.cfg.Cluster.Condition(p)
		if condition < Unreachable {
			continue
		}
		unavailable = true
		if condition == Lost || time.Since(r.firstUnavailable(idOf(p))) >= peerhealth.DeadAfter {
			v.Lost = true
		}
	}
	return v, unavailable
}

// scanQueued adds to r.Queued each write that is queued for upload to the origin, but part of whose
// data no reachable node has.
func (m *Monitor) scanQueued(r *Report) error {
	var failure error
	uploaded := map[uint64]int64{}
	err := m.queue.Scan(0, func(c *kvdv1.Change) bool {
		var needed []*kvdv1.Piece
		needed, failure = m.queue.PiecesToSend(c)
		v, unavailable := m.classify(r, c.Index, needed)
		if unavailable {
			v.Copyable, failure = m.isCopyable(r, c, uploaded)
			r.Queued = append(r.Queued, v)
		}
		return failure == nil
	})
	return errors.Join(err, failure)
}

// isCopyable reports whether the origin has all unavailable bytes of c. uploaded has, by version, the
// length of the prefix that the origin has of each earlier change of a log. isCopyable adds that of c.
func (m *Monitor) isCopyable(r *Report, c *kvdv1.Change, uploaded map[uint64]int64) (bool, error) {
	if c.BaseBytes == 0 {
		return m.queue.OriginCanCopy(c)
	}
	prefix, err := m.queue.UploadedPrefix(c)
	if err != nil {
		return false, err
	}
	inherited := min(uploaded[c.BaseVersion], c.BaseBytes)
	uploaded[c.Version] = max(prefix.GetBytes(), inherited)
	needed, err := m.queue.PiecesFrom(c, uploaded[c.Version])
	_, unavailable := m.classify(r, c.Index, needed)
	return !unavailable, err
}

// scanClean adds to r.clean each value that the origin already has and whose data no reachable node
// has in full.
func (m *Monitor) scanClean(r *Report) error {
	var failure error
	err := m.queue.ScanClean(func(c *kvdv1.Change) bool {
		var needed []*kvdv1.Piece
		needed, failure = m.queue.CleanPieces(c)
		if v, unavailable := m.classify(r, c.Index, needed); unavailable {
			r.clean = append(r.clean, v)
		}
		return failure == nil
	})
	return errors.Join(err, failure)
}
