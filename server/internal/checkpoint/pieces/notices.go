package pieces

import (
	"slices"
	"sync"
	"sync/atomic"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
)

// # Upload notices
//
// A holder cannot see from its files whether their pieces have been uploaded, and it has nobody to
// ask once the servers have stopped. So when the servers are stopping and a shard has no dirty
// piece, the shard's leader sends all members an upload notice with its next survey. The servers
// wait for that survey. A holder that has the notice can later shut down without a leader.
//
// The servers may start again before the holder stops, and a write can then make a piece dirty
// again. For example, an append shares the pieces of the uploaded value. The leader must therefore
// revoke the notice first. A new leader does not know what its predecessors have sent, so it sends
// each holder a revocation in any case:
//
//   - A request that syncs or moves a copy for a write carries the revocation, so a new value does
//     not wait for a further request.
//   - [Directory.CheckCopies] delays a write that needs other copies until the next poll has carried
//     the revocation to their holders.
//   - A holder that is down may shut down with its notice before any leader reaches it. The write
//     therefore also waits until that holder's copies have been replaced, which repair then does
//     without waiting for peerhealth.DeadAfter.
//   - While the shard has a dirty piece, every poll carries the revocation until all holders have
//     answered it. A holder that was down during the write thus loses its notice with the first
//     poll that reaches it, even if the leader has changed. Only such a poll lets the leader count
//     on the holder's copies again, for example when another holder wants to stop.
//
// A copy of an uploaded value waits for no holder, because the origin can make it from the source.
//
// A write that has passed CheckCopies just before the leader sends a notice is not acknowledged,
// because [Directory.CheckQuorum] fails after its commit. If the client retries that write, the
// retry must pass CheckCopies again. Notices and revocations name a log index, so that a holder can
// ignore a notice that arrives after its revocation.
//
// Two alternatives were rejected. Sending notices whenever the queue is empty would cover a crash
// of the servers, but would add a revocation to each append. Reconsider that if operators commonly
// kill servers and rely on the cache nodes' exit status. Dropping the uploaded pieces before the
// servers stop would need no notices, but would empty the cache at every restart.

// A noticeSet has the notices and revocations that one request carries, by their senders.
type noticeSet map[*leader]*kvdv1.UploadNotice

// A noticeTable records which holders may have an upload notice for one shard. It is valid for one
// Raft term, and is safe for concurrent use.
type noticeTable struct {
	// revocationRequested makes the next poll carry a revocation, for a write that is waiting to commit.
	revocationRequested atomic.Bool

	mu         sync.Mutex
	uploadedAt uint64            // the log index of the latest upload notice
	revokedAt  map[uint64]uint64 // by node, the log index of the latest revocation that it has answered
	// unrevoked lists, for each piece that a write is waiting for, the holders that are down and may have a notice.
	unrevoked map[pieceID][]uint64
}

// requestReplacement makes the next repair pass replace the copies of a piece that are on the given nodes.
func (t *noticeTable) requestReplacement(id pieceID, nodes []uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.unrevoked == nil {
		t.unrevoked = map[pieceID][]uint64{}
	}
	t.unrevoked[id] = nodes
}

// takeReplacements returns and forgets the requests of requestReplacement.
func (t *noticeTable) takeReplacements() map[pieceID][]uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	unrevoked := t.unrevoked
	t.unrevoked = nil
	return unrevoked
}

// recordUploaded must be called before an upload notice with the given log index is sent.
func (t *noticeTable) recordUploaded(index uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.uploadedAt = index
}

// recordAnswer records that a node has answered a request with the given notice.
func (t *noticeTable) recordAnswer(node uint64, notice *kvdv1.UploadNotice) {
	if notice.GetUploaded() {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.revokedAt == nil {
		t.revokedAt = map[uint64]uint64{}
	}
	t.revokedAt[node] = max(t.revokedAt[node], notice.GetIndex())
}

// mayHaveNotice reports whether a node may have an upload notice that has not been revoked.
func (t *noticeTable) mayHaveNotice(node uint64) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	revokedAt, answered := t.revokedAt[node]
	return !answered || revokedAt < t.uploadedAt
}

// revokeNotices reports whether a holder of p may still have an upload notice. It then asks for a revocation to
// be sent, and for the copies on the holders that are down to be replaced if another holder can supply the data.
func (d *Directory) revokeNotices(l *leader, v view, p *kvdv1.Piece) (pending bool) {
	holders := v.syncedMembers(p)
	var down []uint64
	for _, m := range holders {
		switch node := m.GetNodeId(); {
		case !l.notices.mayHaveNotice(node):
		case v.reachable(node):
			pending = true
			l.notices.revocationRequested.Store(true)
			d.pollDue.Notify()
		default:
			pending = true
			down = append(down, node)
		}
	}
	if len(down) > 0 && v.countReachable(holders) > 0 {
		l.notices.requestReplacement(idOf(p), down)
	}
	return pending
}

// revocation returns a notice that revokes all upload notices for the shard so far.
func (l *leader) revocation() *kvdv1.UploadNotice {
	return &kvdv1.UploadNotice{Shard: l.replica.Number, Index: l.replica.AppliedIndex()}
}

// mayHaveDirtyPiece reports whether a queued write needs a piece of the shard, or whether that is unknown.
func (l *leader) mayHaveDirtyPiece() bool {
	all, err := l.pieces()
	return err != nil || slices.ContainsFunc(all, func(p usedPiece) bool { return p.use == fsm.Dirty })
}

// mayHaveWrongNotice reports whether a holder may have an upload notice although a piece is dirty.
func (l *leader) mayHaveWrongNotice() bool {
	holders := sortedKeys(l.replica.CopiesByNode())
	return slices.ContainsFunc(holders, l.notices.mayHaveNotice) && l.mayHaveDirtyPiece()
}

// uploadNotice returns an upload notice for the shard of l, or nil if the shard still accepts
// writes or may have a dirty piece.
func (d *Directory) uploadNotice(l *leader) *kvdv1.UploadNotice {
	// The order matters: a write that the scan misses must be one that is refused.
	refusesWrites := d.CheckQuorum(l.replica.Number) != nil
	if !refusesWrites || l.replica.ServedTerm() != l.term {
		return nil
	}
	index := l.replica.AppliedIndex()
	if l.mayHaveDirtyPiece() {
		return nil
	}
	return &kvdv1.UploadNotice{Shard: l.replica.Number, Index: index, Uploaded: true}
}

// takeNotices returns the notices and revocations that the next poll must carry. surveying lists
// the leaders for which that poll is a survey.
func (d *Directory) takeNotices(surveying []*leader) noticeSet {
	notices := noticeSet{}
	for _, l := range d.leaders() {
		// The revocation gets its index before the scan. The upload of a dirty piece then has a
		// higher index, so that the holders accept the notice that follows the upload.
		revocation := l.revocation()
		if l.notices.revocationRequested.Swap(false) || l.mayHaveWrongNotice() {
			notices[l] = revocation
		}
	}
	for _, l := range surveying {
		if notice := d.uploadNotice(l); notice != nil {
			l.notices.recordUploaded(notice.GetIndex())
			notices[l] = notice
		}
	}
	return notices
}
