package pieces

import (
	"context"
	"maps"
	"sync"
	"time"

	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/base/proposal"
	"github.com/kvd-io/kvd/server/internal/store/fsm"
	"github.com/kvd-io/kvd/server/internal/store/replica"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// A namespace has one Raft group, however many hosts write to it. Steps that arrive while maxEntries
	// log entries are in flight therefore share the next one.
	maxEntries = 4
	maxSteps   = 256

	commitTimeout = 10 * time.Second
)

// pieceID names a piece.
type pieceID struct {
	upload layout.ValueID
	first  int64
}

func idOf(p *kvdv1.Piece) pieceID {
	return pieceID{layout.ValueID(p.GetUploadId()), p.GetFirstChunk()}
}

// A leader holds what a Directory knows about one shard for one term.
type leader struct {
	cfg     *DirectoryConfig
	replica *replica.Replica
	term    uint64
	last    lastPass // only Manager.repairShard uses it

	mu       sync.Mutex
	queue    []*queuedStep
	inFlight int                       // log entries
	locked   map[pieceID]chan struct{} // closed when the piece is unlocked
	// sightings has the nodes that have reported a copy which its piece expects elsewhere, by copy ID.
	reportedAt map[uint64]uint64
}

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
	p, err := l.replica.Piece(id.upload, id.first)
	if err := checkRead(l.replica, err); err != nil {
		return nil, err
	}
	if l.replica.ServedTerm() != l.term {
		return nil, notServing(l.replica)
	}
	return p, nil
}

// commit applies a step to the shard. After an error, which is a status error, it may still take effect.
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

// commitQueued proposes one entry after another until the queue is empty.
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
		Format:       fsm.PieceFormat,
		Op:           &kvdv1.Command_Piece{Piece: op},
	}
	ctx, cancel := context.WithTimeout(ctx, commitTimeout)
	defer cancel()
	result, _, err := proposal.Submit(ctx, l.cfg.Life, l.replica.Number, l.replica.Raft, cmd)
	if err != nil {
		return nil, err
	}
	outcomes, _ := result.([]kvdv1.WriteOutcome)
	if len(outcomes) != len(batch) { // the term has ended
		return nil, notServing(l.replica)
	}
	return outcomes, nil
}

// lock waits until nobody else works on the copies of a piece.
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

// addReportedCopy records that a node claims to have a copy.
func (l *leader) addReportedCopy(copyID, node uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.reportedAt[copyID] = node
}

// takeReportedCopies returns and forgets the sightings. Nodes repeat their reports.
func (l *leader) takeReportedCopies() map[uint64]uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	taken := maps.Clone(l.reportedAt)
	clear(l.reportedAt)
	return taken
}
