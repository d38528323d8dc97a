package pieces

import (
	"cmp"
	"context"
	"maps"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
)

// maxPulls is the number of failed attempts to copy a piece to a new node after which one call of
// ensure gives up.
const maxPulls = 3

// A goal says how many copies ensure must give a piece, and which copies count.
type goal struct {
	// forWriter means that a client is waiting for the piece to become durable. Any node may then
	// get a copy, and every synced copy counts toward the required number. If forWriter is false,
	// ensure is doing background repair, and does not count the copies on nodes that are being
	// removed, about to stop or dead.
	forWriter bool
	// failed has the IDs of the nodes to which the writer has failed to write.
	failed []uint64

	// allDamaged means that the piece's last synced copies have just been found damaged. Another
	// node tries to fetch the piece anyway, which succeeds if the copies are damaged in different
	// chunks.
	allDamaged bool

	// cached means that the piece is only a cache of the origin, so it gets no new copies.
	cached bool
	// extraCopy means that the piece should have maxCopies copies, because its upload to the origin
	// is overdue.
	extraCopy bool
	// reportedAt lists the copies that were found on a different node than the piece's record
	// names, as when a node rejoins the cluster under a new ID. It maps each copy's ID to the ID of
	// the node that reported the copy.
	reportedAt map[uint64]uint64
	// givenUp has the IDs of unreachable nodes whose copies must be replaced now, as if the nodes
	// were dead, because a write is waiting for that (see notices.go).
	givenUp []uint64
}

// adjust returns v with the nodes in g.givenUp marked as dead, unless they have returned.
func (g goal) adjust(v view) view {
	if len(g.givenUp) > 0 {
		v.health = maps.Clone(v.health)
	}
	for _, node := range g.givenUp {
		if v.isMember(node) && !v.reachable(node) {
			v.health[node] = peerhealth.Dead
		}
	}
	return v
}

// maxCopies is the number of copies that a piece gets once it has waited for its upload to the
// origin for extraCopyAfter. The longer the wait, the more likely two holders are to fail during
// it.
const maxCopies = 3

// copies returns the number of synced copies that the piece should have.
func (g goal) copies(v view) int {
	if g.extraCopy {
		return max(v.required, maxCopies)
	}
	return v.required
}

// counted returns the nodes whose synced copies of p count toward the wanted number.
func (g goal) counted(v view, p *kvdv1.Piece) []*member {
	if g.forWriter {
		return v.syncedMembers(p)
	}
	return v.retained(p, g.copies(v))
}

// target returns the node that should fetch another copy of p. It returns nil if no node can supply
// the data, if no node is eligible, or if p has enough copies. During background repair, two copies
// on the same host are not enough if a node on another host can store one.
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

// surplus returns the IDs of the copies of p that are no longer needed. It returns none unless the
// required number of synced copies would remain on reachable nodes, because until then any copy may
// be needed to save the data.
func (g goal) surplus(v view, p *kvdv1.Piece) (ids []uint64) {
	kept := v.retained(p, g.copies(v))
	if v.countReachable(kept) < v.required {
		return nil
	}
	for _, c := range p.GetCopies() {
		i := slices.Index(kept, v.byID[c.GetNodeId()])
		switch {
		case c.GetSynced() && i >= 0:
			// The holder of c is one of those chosen to keep the piece. It needs only one copy, so
			// remove it from kept, which makes any further copy on that node count as surplus.
			kept = slices.Delete(kept, i, i+1)
		case c.GetSynced() && g.forWriter:
			// This copy looks like surplus, but background repair may have added it on purpose,
			// because the piece's upload to the origin is overdue. The goal of a client's write
			// does not account for that, so the copy is kept. Dropping it would undo the repair.
		default:
			ids = append(ids, c.GetId())
		}
	}
	return ids
}

// met reports whether the record of p lists exactly the copies that it should, all synced, so that
// ensure would have nothing to do unless a node has lost its file.
func (g goal) met(v view, p *kvdv1.Piece) bool {
	v = g.adjust(v)
	if g.cached {
		return len(v.obsolete(p)) == 0
	}
	unconfirmed := func(c *kvdv1.PieceCopy) bool { return !c.GetSynced() || !v.isMember(c.GetNodeId()) }
	return !slices.ContainsFunc(p.GetCopies(), unconfirmed) && int(p.GetRequiredCopies()) == v.required &&
		g.target(v, p, nil) == nil && len(g.surplus(v, p)) == 0
}

// ensure gives a sealed piece the copies that it should have. It asks the holders about the
// existing copies, adds the missing ones, and only then drops the surplus.
//
// The outcome is the answer to a writer's Seal request: BLOB_CLOSED if the piece no longer
// exists, and INCOMPLETE if every holder has lost it. A status error means that the piece has too
// few copies, but that a retry may succeed.
func (m *Manager) ensure(ctx context.Context, l *leader, id pieceID, g goal) (kvdv1.WriteOutcome, error) {
	unlock, err := l.lock(ctx, id)
	if err != nil {
		return 0, err
	}
	defer unlock()
	view := func() view { return g.adjust(m.directory.view()) }
	t := &task{view: view, holders: m.holders, leader: l, id: id, goal: g, refused: refusals{}}
	if t.piece, err = l.piece(id); err != nil {
		return 0, err
	}
	steps := []func(context.Context) error{t.confirmCopies, t.addCopies, t.dropCopies}
	if g.cached {
		steps = []func(context.Context) error{t.confirmCopies, t.dropObsolete}
	}
	for _, step := range steps {
		if !fsm.Sealed(t.piece) {
			break
		}
		if err := step(ctx); err != nil {
			return 0, err
		}
	}
	v := t.view()
	switch holders := len(v.syncedMembers(t.piece)); {
	case !fsm.Sealed(t.piece):
		return kvdv1.WriteOutcome_WRITE_OUTCOME_BLOB_CLOSED, nil
	case g.cached:
	case holders == 0 && len(t.refused) == 0:
		return kvdv1.WriteOutcome_WRITE_OUTCOME_INCOMPLETE, nil
	case len(g.counted(v, t.piece)) < v.required:
		return 0, t.refused.err(v.required)
	}
	return applied, nil
}

// A task holds the state of one call of ensure.
type task struct {
	view    func() view
	holders *holders
	leader  *leader
	id      pieceID
	goal    goal

	// piece is the latest record of the piece. It is nil if the record has been deleted.
	piece   *kvdv1.Piece
	refused refusals
}

// notices returns what the task's requests must carry: a revocation if a write needs the piece.
func (t *task) notices() noticeSet {
	if !t.goal.forWriter && !isDirty(t.leader.replica.Shard, t.piece) {
		return nil
	}
	return noticeSet{t.leader: t.leader.revocation()}
}

// update commits a change to the piece's record and reloads t.piece. It commits nothing if the
// record would stay the same.
func (t *task) update(ctx context.Context, u *kvdv1.PieceOp_Update) error {
	u.BlobId = t.id.blob[:]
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

// confirmCopies asks the piece's holders whether their copies are synced, and commits the answers.
// It skips the nodes that are unreachable or to which the client failed to write, because they may
// hang. It asks those only if a client is waiting and no other node has the piece.
func (t *task) confirmCopies(ctx context.Context) error {
	v := t.view()
	var likely, unlikely []*kvdv1.PieceCopy
	for _, c := range t.piece.GetCopies() {
		node := cmp.Or(t.goal.reportedAt[c.GetId()], c.GetNodeId())
		switch {
		case c.GetSynced() && t.goal.forWriter:
			// The client is retrying its request to make the piece durable. An earlier attempt has
			// already recorded this copy as synced, so its node need not be asked again.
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
	// None of the responsive nodes has a synced copy. The client's write can now succeed only
	// through a node that was skipped as unreachable or failing, so ask those even if they hang.
	return t.confirmAll(ctx, v, unlikely)
}

// confirmAll asks the holders of the given copies concurrently whether the copies are synced, and
// commits the answers that differ from the piece's record.
func (t *task) confirmAll(ctx context.Context, v view, copies []*kvdv1.PieceCopy) error {
	if t.piece == nil {
		return nil
	}
	answers := make([]*kvdv1.PieceCopy, len(copies))
	errs := make([]error, len(copies))
	concurrently(copies, func(i int, c *kvdv1.PieceCopy) {
		node := cmp.Or(t.goal.reportedAt[c.GetId()], c.GetNodeId())
		answers[i], errs[i] = t.ask(ctx, v, node, c)
	})
	dirty := isDirty(t.leader.replica.Shard, t.piece)
	u := &kvdv1.PieceOp_Update{}
	for i, c := range copies {
		answer := answers[i]
		moved := answer.NodeId != c.GetNodeId()
		switch {
		case errs[i] != nil:
			t.refused[answer.NodeId] = errs[i]
		case moved && !answer.Synced:
			// The piece's record places this copy on one node, but another node claimed to have its
			// file. That node could not confirm that the file is intact, so the record is left
			// unchanged.
		case !answer.Synced && !dirty && v.isMember(answer.NodeId) && v.byID[answer.NodeId].leaving():
			// A node that is being removed from the cluster has lost its copy of the piece. A lost
			// copy normally stays in the piece's record in case the drive recovers, but this one
			// would block the node's removal. No write that is queued for upload to the origin
			// needs the piece, so it is safe to remove the copy from the record.
			u.Set = append(u.Set, answer)
			u.Drop = append(u.Drop, c.GetId())
		case moved, answer.Synced != c.GetSynced(), answer.Stalled != c.GetStalled():
			u.Set = append(u.Set, answer)
		}
	}
	return t.update(ctx, u)
}

// ask returns the record that c should have according to a node's answer. It never relies on the
// writing client's word, because a faulty client could then make the cluster acknowledge data that
// no node has (invariant 2 in doc.go). The record names the copy and the node even after an error.
func (t *task) ask(ctx context.Context, v view, node uint64, c *kvdv1.PieceCopy) (*kvdv1.PieceCopy, error) {
	answer := &kvdv1.PieceCopy{Id: c.GetId(), NodeId: node}
	if chaos.Broken(chaos.WriterTrusted) && t.goal.forWriter {
		answer.Synced = true
		return answer, nil
	}
	if !v.isMember(node) {
		return answer, nil
	}
	resp, err := t.holders.confirm(ctx, node, t.notices(), &kvdv1.Assignment{Piece: t.piece, CopyId: c.GetId()})
	wasSynced := c.GetSynced() || c.GetStalled()
	answer.Synced = slices.Contains(resp.GetSynced(), true)
	answer.Stalled = wasSynced && len(resp.GetStalled()) > 0
	return answer, err
}

// addCopies has more nodes fetch (pull) the piece, one at a time, until it has enough copies, no
// member is eligible, or maxPulls pulls have failed.
func (t *task) addCopies(ctx context.Context) error {
	for failures := 0; failures < maxPulls && t.piece != nil && ctx.Err() == nil; {
		m := t.goal.target(t.view(), t.piece, t.refused)
		if m == nil {
			return nil
		}
		node := m.GetNodeId()
		// Check that the node answers before asking it to fetch the piece. A poll has a short
		// timeout, whereas a request to fetch would wait for all of pullTimeout if the node hangs.
		if _, err := t.holders.poll(ctx, node, t.notices()); err != nil {
			t.refused[node] = err
			continue
		}
		c := newCopy(m)
		if err := t.recordNewCopy(ctx, c); err != nil || t.piece == nil {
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

// recordNewCopy adds an unsynced copy to the piece's record. It removes no existing copy, because
// the transfer to the new node may fail, and the old copy may then be needed to save an
// acknowledged write (invariant 4 in doc.go).
func (t *task) recordNewCopy(ctx context.Context, c *kvdv1.PieceCopy) error {
	u := &kvdv1.PieceOp_Update{Add: []*kvdv1.PieceCopy{c}}
	if chaos.Broken(chaos.DropBeforeConfirm) && !t.goal.forWriter {
		u.Drop = []uint64{t.piece.GetCopies()[0].GetId()}
	}
	return t.update(ctx, u)
}

// dropCopies removes the piece's surplus copies from its record. The nodes delete those files when
// they next report their files to the leader.
func (t *task) dropCopies(ctx context.Context) error {
	v := t.view()
	// Nothing is dropped if a node that is to keep its copy has just failed a request, because that
	// copy may be gone.
	for _, m := range v.retained(t.piece, t.goal.copies(v)) {
		if !t.refused.allows(m) {
			return nil
		}
	}
	return t.update(ctx, &kvdv1.PieceOp_Update{Drop: t.goal.surplus(v, t.piece)})
}

// dropObsolete removes the copies that a cached piece should give up. The state machine refuses
// that if a write has come to need the piece meanwhile.
func (t *task) dropObsolete(ctx context.Context) error {
	return t.update(ctx, &kvdv1.PieceOp_Update{Drop: t.view().obsolete(t.piece), OnlyIfCached: true})
}
