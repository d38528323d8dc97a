package pieces

import (
	"cmp"
	"context"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/chaos"
	"github.com/kvd-io/kvd/server/internal/store/fsm"
)

// maxPulls is how many new holders one call of ensure tries in vain.
const maxPulls = 3

// A goal says what ensure must achieve.
type goal struct {
	// forWriter means that a writer is waiting. Any member may then get a copy, and any synced copy will do.
	// Otherwise only those count that can stay where they are.
	forWriter bool
	failed    []uint64 // the nodes that have failed the writer

	// salvage means that the piece has just lost its last synced copy. If the copies are damaged in different
	// chunks, a pull still succeeds.
	allDamaged bool

	extraCopy  bool              // the piece should have maxCopies
	reportedAt map[uint64]uint64 // see leader.sightings
}

// maxCopies is the number of copies of a piece that its origin has lacked for long.
const maxCopies = 3

func (g goal) copies(v view) int {
	if g.extraCopy {
		return max(v.required, maxCopies)
	}
	return v.required
}

// counted returns the holders that count toward the goal.
func (g goal) counted(v view, p *kvdv1.Piece) []*member {
	if g.forWriter {
		return v.syncedMembers(p)
	}
	return v.retained(p, g.copies(v))
}

// target returns the member that should get another copy of a piece, or nil.
func (g goal) target(v view, p *kvdv1.Piece, refused refusals) *member {
	holders := v.syncedMembers(p)
	hasSource := v.countReachable(holders) > 0 || (g.forWriter && len(holders) > 0)
	if !hasSource && !g.allDamaged {
		return nil
	}
	counted := g.counted(v, p)
	enough := len(counted) >= g.copies(v)
	if enough && (g.forWriter || !anyShareHost(counted)) {
		return nil
	}
	eligible := func(m *member) bool {
		improves := !enough || !sharesHost(m, counted)
		return improves && refused.allows(m) && !slices.Contains(holders, m) && (g.forWriter || v.ready(m))
	}
	return v.choose(choice{piece: idOf(p), holders: counted, failed: g.failed, eligible: eligible})
}

func anyShareHost(ms []*member) bool {
	for i, m := range ms {
		if sharesHost(m, ms[:i]) {
			return true
		}
	}
	return false
}

// surplus returns the IDs of the copies that a piece can do without.
func (g goal) surplus(v view, p *kvdv1.Piece) (ids []uint64) {
	kept := v.retained(p, g.copies(v))
	if v.countReachable(kept) < v.required {
		return nil
	}
	for _, c := range p.GetCopies() {
		i := slices.Index(kept, v.byID[c.GetNodeId()])
		switch {
		case c.GetSynced() && i >= 0:
			kept = slices.Delete(kept, i, i+1) // a node needs only one
		case c.GetSynced() && g.forWriter: // it may be a spare, which only repair can tell
		default:
			ids = append(ids, c.GetId())
		}
	}
	return ids
}

// met reports whether ensure would have nothing to do, if all holders confirmed their synced copies.
func (g goal) met(v view, p *kvdv1.Piece) bool {
	unconfirmed := func(c *kvdv1.PieceCopy) bool { return !c.GetSynced() || !v.isMember(c.GetNodeId()) }
	return !slices.ContainsFunc(p.GetCopies(), unconfirmed) && int(p.GetRequiredCopies()) == v.required &&
		g.target(v, p, nil) == nil && len(g.surplus(v, p)) == 0
}

// ensure gives a sealed piece the copies that it should have. It asks the holders about the existing ones,
// adds what is missing, and only then drops what is not needed.
//
// The outcome is that of Pieces.Seal. A status error means that the piece lacks copies, but may yet get them.
func (m *Manager) ensure(ctx context.Context, l *leader, id pieceID, g goal) (kvdv1.WriteOutcome, error) {
	unlock, err := l.lock(ctx, id)
	if err != nil {
		return 0, err
	}
	defer unlock()
	t := &task{view: m.directory.view, holders: m.holders, leader: l, id: id, goal: g, refused: refusals{}}
	if t.piece, err = l.piece(id); err != nil {
		return 0, err
	}
	for _, step := range []func(context.Context) error{t.confirmCopies, t.addCopies, t.dropCopies} {
		if !fsm.Sealed(t.piece) {
			break
		}
		if err := step(ctx); err != nil {
			return 0, err
		}
	}
	v := m.directory.view()
	switch holders := len(v.syncedMembers(t.piece)); {
	case !fsm.Sealed(t.piece):
		return kvdv1.WriteOutcome_WRITE_OUTCOME_UPLOAD_CLOSED, nil
	case holders == 0 && len(t.refused) == 0:
		return kvdv1.WriteOutcome_WRITE_OUTCOME_INCOMPLETE, nil
	case len(g.counted(v, t.piece)) < v.required:
		return 0, t.refused.err(v.required)
	}
	return applied, nil
}

// A task is one call of ensure.
type task struct {
	view    func() view
	holders *holders
	leader  *leader
	id      pieceID
	goal    goal

	piece   *kvdv1.Piece // nil once its upload has ended
	refused refusals
}

// update commits a change to the piece's record, unless it changes nothing.
func (t *task) update(ctx context.Context, u *kvdv1.PieceOp_Update) error {
	u.UploadId = t.id.upload[:]
	u.FirstChunk = t.id.first
	u.RequiredCopies = uint32(t.view().required)
	if len(u.Add)+len(u.Set)+len(u.Drop) == 0 && u.RequiredCopies == t.piece.GetRequiredCopies() {
		return nil
	}
	_, err := t.leader.commit(ctx, &kvdv1.PieceOp_Step{Change: &kvdv1.PieceOp_Step_Update{Update: u}})
	if err == nil {
		t.piece, err = t.leader.piece(t.id)
	}
	return err
}

// confirmCopies records what the holders say about their copies.
func (t *task) confirmCopies(ctx context.Context) error {
	v := t.view()
	var likely, unlikely []*kvdv1.PieceCopy
	for _, c := range t.piece.GetCopies() {
		node := cmp.Or(t.goal.reportedAt[c.GetId()], c.GetNodeId())
		switch {
		case c.GetSynced() && t.goal.forWriter: // the writer has retried
		case v.isMember(node) && (!v.reachable(node) || slices.Contains(t.goal.failed, node)):
			unlikely = append(unlikely, c)
		default:
			likely = append(likely, c)
		}
	}
	readable := v.countReachable(v.syncedMembers(t.piece)) > 0
	if err := t.confirmAll(ctx, v, likely); err != nil || fsm.SyncedCopies(t.piece) > 0 {
		return err
	}
	if !t.goal.forWriter {
		t.goal.allDamaged = readable && len(likely) > 1
		return nil
	}
	// A writer waits for nodes that may hang only if no other has the piece.
	return t.confirmAll(ctx, v, unlikely)
}

// ask has the holders of some copies confirm them, and commits the answers that are news.
func (t *task) confirmAll(ctx context.Context, v view, copies []*kvdv1.PieceCopy) error {
	if t.piece == nil {
		return nil
	}
	answers := make([]*kvdv1.PieceCopy, len(copies))
	errs := make([]error, len(copies))
	concurrently(copies, func(i int, c *kvdv1.PieceCopy) {
		answers[i] = &kvdv1.PieceCopy{Id: c.GetId(), NodeId: cmp.Or(t.goal.reportedAt[c.GetId()], c.GetNodeId())}
		if chaos.Broken(chaos.WriterTrusted) && t.goal.forWriter {
			answers[i].Synced = true
			return
		}
		if node := answers[i].NodeId; v.isMember(node) {
			var synced []bool
			synced, errs[i] = t.holders.confirm(ctx, node, &kvdv1.Assignment{Piece: t.piece, CopyId: c.GetId()})
			answers[i].Synced = slices.Contains(synced, true)
		}
	})
	dirty := isDirty(t.leader.replica.Shard, t.piece)
	u := &kvdv1.PieceOp_Update{}
	for i, c := range copies {
		answer := answers[i]
		moved := answer.NodeId != c.GetNodeId()
		switch {
		case errs[i] != nil:
			t.refused[answer.NodeId] = errs[i]
		case moved && !answer.Synced: // the sighting was wrong
		case !answer.Synced && !dirty && v.isMember(answer.NodeId) && v.byID[answer.NodeId].leaving():
			// Keeping it in case its drive comes back would keep the node from leaving. That is worth it
			// only for a write that has been acknowledged and not uploaded.
			u.Set = append(u.Set, answer)
			u.Drop = append(u.Drop, c.GetId())
		case moved, answer.Synced != c.GetSynced():
			u.Set = append(u.Set, answer)
		}
	}
	return t.update(ctx, u)
}

// addCopies has nodes pull the piece until the goal is met, or no more can.
func (t *task) addCopies(ctx context.Context) error {
	for failures := 0; failures < maxPulls && t.piece != nil && ctx.Err() == nil; {
		m := t.goal.target(t.view(), t.piece, t.refused)
		if m == nil {
			return nil
		}
		node := m.GetNodeId()
		// A node that hangs would otherwise take all of pullTimeout.
		if err := t.holders.poll(ctx, node); err != nil {
			t.refused[node] = err
			continue
		}
		c := newCopy(m)
		begin := &kvdv1.PieceOp_Update{Add: []*kvdv1.PieceCopy{c}}
		if chaos.Broken(chaos.DropBeforeConfirm) && !t.goal.forWriter {
			begin.Drop = []uint64{t.piece.GetCopies()[0].GetId()}
		}
		if err := t.update(ctx, begin); err != nil || t.piece == nil {
			return err
		}
		result := &kvdv1.PieceOp_Update{Set: []*kvdv1.PieceCopy{{Id: c.Id, NodeId: node, Synced: true}}}
		if err := t.holders.pull(ctx, t.piece, c); err != nil {
			t.refused[node] = err
			failures++
			result = &kvdv1.PieceOp_Update{Drop: []uint64{c.Id}}
		}
		if err := t.update(ctx, result); err != nil {
			return err
		}
	}
	return nil
}

func (t *task) dropCopies(ctx context.Context) error {
	v := t.view()
	// The holders that stay must have just confirmed their copies.
	for _, m := range v.retained(t.piece, t.goal.copies(v)) {
		if !t.refused.allows(m) {
			return nil
		}
	}
	return t.update(ctx, &kvdv1.PieceOp_Update{Drop: t.goal.surplus(v, t.piece)})
}
