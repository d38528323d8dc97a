package pieces

import (
	"context"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/proposal"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// All of a namespace's pieces are recorded by one Raft group, however many hosts write to it. A
	// leader therefore batches changes of records, called steps: at most maxEntries log entries are
	// in flight, and the steps that arrive meanwhile share the next entry, up to maxSteps.
	maxEntries = 4
	maxSteps   = 256

	commitTimeout = 10 * time.Second
)

// pieceID names a piece by the blob that it belongs to and the index of its first chunk.
type pieceID struct {
	blob  layout.ValueID
	first int64
}

func idOf(p *kvdv1.Piece) pieceID {
	return pieceID{layout.ValueID(p.GetBlobId()), p.GetFirstChunk()}
}

// A leader is a Directory's state for one shard during one Raft term in which this node leads the
// shard.
type leader struct {
	cfg     *DirectoryConfig
	replica *replica.Replica
	term    uint64
	// last describes the previous repair pass. It is used only by Manager.repairShard, so it needs
	// no lock.
	last lastPass
	// repairRequested makes the next repair pass run even if no node's state has changed.
	repairRequested atomic.Bool
	// survey is the latest poll of all members that began in this term, or nil.
	survey atomic.Pointer[survey]
	// surveyRequested makes the next poll a survey.
	surveyRequested atomic.Bool
	notices         noticeTable

	// scan is the latest result of pieces.
	scan struct {
		sync.Mutex
		index  uint64 // the scan includes the log entries up to this one
		pieces []usedPiece
	}

	mu       sync.Mutex
	queue    []*queuedStep
	inFlight int // the number of goroutines that are proposing log entries
	// locked has the pieces whose copies are being checked or changed by ensure. A channel is
	// closed when its piece is unlocked.
	locked map[pieceID]chan struct{}
	// reportedAt lists the copies that were found on a different node than their piece's record
	// names, as when a node rejoins the cluster under a new ID. It maps each copy's ID to the ID of
	// the node that reported the copy.
	reportedAt map[uint64]uint64
}

// A queuedStep is a change of a piece's record that waits to be committed. done is closed once
// outcome and err are set.
type queuedStep struct {
	step    *kvdv1.PieceOp_Step
	done    chan struct{}
	outcome kvdv1.WriteOutcome
	err     error
}

func newLeader(cfg *DirectoryConfig, r *replica.Replica, term uint64) *leader {
	return &leader{
		cfg:        cfg,
		replica:    r,
		term:       term,
		last:       lastPass{audited: map[uint64]audit{}},
		locked:     map[pieceID]chan struct{}{},
		reportedAt: map[uint64]uint64{},
	}
}

// piece returns the record of a piece, or nil. An error is a status error.
func (l *leader) piece(id pieceID) (*kvdv1.Piece, error) {
	p, err := l.replica.Piece(id.blob, id.first)
	if err := checkRead(l.replica, err); err != nil {
		return nil, err
	}
	if l.replica.ServedTerm() != l.term {
		return nil, notServing(l.replica)
	}
	return p, nil
}

// pieces returns all pieces of the shard, as of the call or later. The result must not be modified:
// callers share a scan, since hundreds of nodes may shut down at once. An error is a status error.
func (l *leader) pieces() ([]usedPiece, error) {
	wanted := l.replica.AppliedIndex()
	l.scan.Lock()
	defer l.scan.Unlock()
	if l.scan.index < wanted {
		index := l.replica.AppliedIndex()
		all, err := scanUses(l.replica.Shard)
		if err := checkRead(l.replica, err); err != nil {
			return nil, err
		}
		l.scan.index = index
		l.scan.pieces = all
	}
	return l.scan.pieces, nil
}

// commit proposes a change of a piece's record, and waits until the shard has applied it. An error
// is a status error, and does not rule out that the change takes effect later.
func (l *leader) commit(ctx context.Context, step *kvdv1.PieceOp_Step) (kvdv1.WriteOutcome, error) {
	q := &queuedStep{step: step, done: make(chan struct{})}
	l.mu.Lock()
	l.queue = append(l.queue, q)
	if l.inFlight < maxEntries {
		l.inFlight++
		l.cfg.Life.Go(l.commitQueued)
	}
	l.mu.Unlock()
	select {
	case <-q.done:
		return q.outcome, q.err
	case <-ctx.Done():
		return 0, status.FromContextError(ctx.Err()).Err()
	}
}

// commitQueued proposes the updates of piece records that wait in l.queue, one batch per Raft log
// entry, until the queue is empty.
func (l *leader) commitQueued(ctx context.Context) {
	for {
		l.mu.Lock()
		batch := l.queue[:min(len(l.queue), maxSteps)]
		l.queue = l.queue[len(batch):]
		if len(batch) == 0 {
			l.inFlight--
			l.mu.Unlock()
			return
		}
		l.mu.Unlock()

		outcomes, err := l.propose(ctx, batch)
		for i, q := range batch {
			q.err = err
			if err == nil {
				q.outcome = outcomes[i]
			}
			close(q.done)
		}
	}
}

func (l *leader) propose(ctx context.Context, batch []*queuedStep) ([]kvdv1.WriteOutcome, error) {
	op := &kvdv1.PieceOp{Term: l.term}
	for _, q := range batch {
		op.Steps = append(op.Steps, q.step)
	}
	cmd := &kvdv1.Command{
		LeaderUnixMs: l.cfg.Clock.Now().UnixMilli(),
		Op:           &kvdv1.Command_Piece{Piece: op},
	}
	ctx, cancel := context.WithTimeout(ctx, commitTimeout)
	defer cancel()
	result, _, err := proposal.Submit(ctx, l.cfg.Life, l.replica.Number, l.replica.Raft, cmd)
	if err != nil {
		return nil, err
	}
	outcomes, _ := result.([]kvdv1.WriteOutcome)
	// If the Raft term changed before the entry was applied, the state machine ignored the entry
	// and returned no outcomes. This node may no longer be the leader.
	if len(outcomes) != len(batch) {
		return nil, notServing(l.replica)
	}
	return outcomes, nil
}

// lock waits for the exclusive right to check or change which nodes store the given piece.
func (l *leader) lock(ctx context.Context, id pieceID) (unlock func(), err error) {
	for {
		l.mu.Lock()
		unlocked, busy := l.locked[id]
		if !busy {
			l.locked[id] = make(chan struct{})
		}
		l.mu.Unlock()
		if !busy {
			return func() { l.unlock(id) }, nil
		}
		select {
		case <-unlocked:
		case <-ctx.Done():
			return nil, status.FromContextError(ctx.Err()).Err()
		}
	}
}

func (l *leader) unlock(id pieceID) {
	l.mu.Lock()
	defer l.mu.Unlock()
	close(l.locked[id])
	delete(l.locked, id)
}

// addReportedCopy notes that node has reported a copy which the piece's record places on a
// different node, so that background repair can correct the record.
func (l *leader) addReportedCopy(copyID, node uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.reportedAt[copyID] = node
}

// takeReportedCopies returns and clears what addReportedCopy has recorded. If the caller fails to
// act on an entry, the node's next report adds it again.
func (l *leader) takeReportedCopies() map[uint64]uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	taken := maps.Clone(l.reportedAt)
	clear(l.reportedAt)
	return taken
}
