package pieces

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// writtenCopies is the number of nodes that receive a piece's chunks while the client writes
	// them. Any further node fetches the piece from those once it is complete.
	writtenCopies = 2
	// maxHints limits the number of local, failed and slow nodes that a writer's request may list.
	maxHints = 256
	// maxCauses limits the number of nodes whose failures one error message lists.
	maxCauses = 3
	// maxRefusals is the number of refusals after which Open no longer asks the nodes that have
	// lately refused another piece. Otherwise every writer that waits for room would ask every
	// node, at each retry. A node that has room again is found once its penalty has ended. A writer
	// whose uploads are blocked causes no penalties, and so asks no further nodes at all.
	maxRefusals = 6

	applied = kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED
)

// pieceRequest is a request that names a piece.
type pieceRequest interface {
	GetBlobId() []byte
	GetFirstChunk() int64
}

func parsePieceID(req pieceRequest) (pieceID, error) {
	raw := req.GetBlobId()
	if len(raw) != len(layout.ValueID{}) || !layout.ValueID(raw).InPieces() {
		return pieceID{}, rpcerr.Invalid("%.32x is not the ID of a blob in a writable cache namespace", raw)
	}
	if first := req.GetFirstChunk(); first < 0 || first >= layout.MaxWriteBackSize {
		return pieceID{}, rpcerr.Invalid("chunk index %d is out of range", first)
	}
	return pieceID{layout.ValueID(raw), req.GetFirstChunk()}, nil
}

// writerRequest is a client's request to begin (open) or end (seal) a piece.
type writerRequest interface {
	pieceRequest
	GetNamespaceId() uint32
	GetKey() []byte
	GetFailedNodes() []uint64
}

// checkWriter authorizes and validates a request to open or seal a piece. It does not check that
// the caller began the unfinished write to which the piece belongs, because the state machine does so
// when it applies the request.
func (m *Manager) checkWriter(ctx context.Context, req writerRequest) (*kvdv1.NamespaceInfo, pieceID, error) {
	ns, err := auth.FromContext(ctx).AuthorizeID(ctx, m.cfg.Namespaces, meta.RightWrite, req.GetNamespaceId())
	if err != nil {
		return nil, pieceID{}, err
	}
	if len(req.GetKey()) > layout.MaxKeySize || len(req.GetFailedNodes()) > maxHints {
		return nil, pieceID{}, rpcerr.Invalid("a piece's request has a key of %d bytes and names %d failed nodes",
			len(req.GetKey()), len(req.GetFailedNodes()))
	}
	id, err := parsePieceID(req)
	return ns, id, err
}

// Open implements kvdv1.PiecesServer. It chooses the holders of a new piece, which are the nodes
// that will store it, commits the piece's record, and then has the holders create their files. If a
// holder fails to, Open starts over without that node.
func (m *Manager) Open(ctx context.Context, req *kvdv1.OpenPieceRequest) (*kvdv1.PieceResponse, error) {
	ns, id, err := m.checkWriter(ctx, req)
	if err != nil {
		return nil, err
	}
	if size := req.GetChunkSize(); size == 0 || size > layout.ChunkSize {
		return nil, rpcerr.Invalid("chunk size is %d bytes; it must be 1 to %d", size, layout.ChunkSize)
	}
	l, err := m.directory.leaderOf(id.blob.Shard())
	if err != nil {
		return nil, err
	}
	if err := m.cfg.Quotas.CheckChunk(ns, 0); err != nil {
		return nil, err
	}
	if req.GetFirstChunk() == 0 {
		if err := m.checkGarbage(l, ns); err != nil {
			return nil, err
		}
	}
	owner := auth.FromContext(ctx).Owner()
	blob, err := l.replica.Blob(id.blob[:])
	if err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	blocked := m.cfg.Uploads.BlockedReason(ns.GetId(), string(blob.GetDirectory())) != ""
	refused := refusals{}
	for ctx.Err() == nil {
		p := m.place(req, id, refused)
		if p == nil || (blocked && len(refused) >= maxRefusals) {
			return nil, refused.err(m.directory.view().required)
		}
		// Holders that are likely to refuse are asked first, or a writer that waits for room would
		// cost a log entry for each pair of full nodes, at each retry.
		checkRoom := func(c *kvdv1.PieceCopy) error { return m.holders.checkRoom(ctx, p, c, blocked) }
		doubtful := blocked || len(refused) > 0 || !m.directory.view().allHealthy(p)
		if doubtful && !refused.askAll(p, checkRoom) {
			continue
		}
		outcome, err := m.commitOpen(ctx, l, p, req.GetKey(), owner)
		if err != nil {
			return nil, err
		}
		if outcome != applied {
			return &kvdv1.PieceResponse{Outcome: outcome}, nil
		}
		prepare := func(c *kvdv1.PieceCopy) error { return m.holders.prepare(ctx, p, c, owner) }
		if refused.askAll(p, prepare) {
			return &kvdv1.PieceResponse{Outcome: applied, Piece: p}, nil
		}
	}
	return nil, status.FromContextError(ctx.Err()).Err()
}

// allHealthy reports whether none of a piece's holders has failed lately.
func (v view) allHealthy(p *kvdv1.Piece) bool {
	return !slices.ContainsFunc(p.GetCopies(), func(c *kvdv1.PieceCopy) bool {
		return v.health[c.GetNodeId()] != peerhealth.Healthy
	})
}

// commitOpen commits the record of a new piece. It must return before any node is told to create a
// file for the piece. Nodes periodically delete the files that no record lists, so a file created
// earlier could be deleted while it is being written (invariant 1 in doc.go).
func (m *Manager) commitOpen(
	ctx context.Context, l *leader, p *kvdv1.Piece, key []byte, owner string,
) (kvdv1.WriteOutcome, error) {
	if chaos.Broken(chaos.FileBeforeRow) {
		_ = m.holders.prepare(ctx, p, p.Copies[0], owner)
	}
	step := &kvdv1.PieceOp_Step{Key: key, Owner: owner, Change: &kvdv1.PieceOp_Step_Open{Open: p}}
	return l.commit(ctx, step)
}

// place chooses the nodes that will store a new piece, and returns the piece's record. It returns
// nil if too few nodes remain that have not refused the piece.
func (m *Manager) place(req *kvdv1.OpenPieceRequest, id pieceID, refused refusals) *kvdv1.Piece {
	v := m.directory.view()
	toBoundary := uint32(layout.PieceChunks - id.first%layout.PieceChunks)
	p := &kvdv1.Piece{
		NamespaceId:    req.GetNamespaceId(),
		BlobId:         id.blob[:],
		FirstChunk:     id.first,
		ChunkSize:      req.GetChunkSize(),
		MaxChunks:      min(cmp.Or(req.GetMaxChunks(), toBoundary), toBoundary, uint32(m.cfg.PieceChunks)),
		Attempt:        req.GetAttempt(),
		RequiredCopies: uint32(v.required),
	}
	eligible := func(m *member) bool {
		penalized := v.health[m.GetNodeId()] == peerhealth.Penalized
		return refused.allows(m) && (!penalized || len(refused) < maxRefusals)
	}
	local := req.GetLocalNodes()
	slow := req.GetSlowNodes()
	c := choice{
		piece:    id,
		local:    local[:min(len(local), maxHints)],
		failed:   req.GetFailedNodes(),
		slow:     slow[:min(len(slow), maxHints)],
		eligible: eligible,
	}
	for range min(v.required, writtenCopies) {
		holder := v.choose(c)
		if holder == nil {
			return nil
		}
		c.holders = append(c.holders, holder)
		p.Copies = append(p.Copies, newCopy(holder))
	}
	return p
}

// newCopy returns the record of a file that holder has yet to write, with a random, nonzero ID.
func newCopy(holder *member) *kvdv1.PieceCopy {
	var random [8]byte
	_, _ = rand.Read(random[:]) // rand.Read never fails
	return &kvdv1.PieceCopy{Id: binary.LittleEndian.Uint64(random[:]) | 1, NodeId: holder.GetNodeId()}
}

// Seal implements kvdv1.PiecesServer. It commits a piece's final size and checksum, and returns
// once the required number of holders have synced their copies. A size of zero deletes the piece.
func (m *Manager) Seal(ctx context.Context, req *kvdv1.SealPieceRequest) (*kvdv1.PieceResponse, error) {
	_, id, err := m.checkWriter(ctx, req)
	if err != nil {
		return nil, err
	}
	if req.GetSize() < 0 {
		return nil, rpcerr.Invalid("a piece cannot have %d bytes", req.GetSize())
	}
	l, err := m.directory.leaderOf(id.blob.Shard())
	if err != nil {
		return nil, err
	}
	seal := &kvdv1.SealPieceRequest{
		NamespaceId: req.GetNamespaceId(),
		BlobId:      id.blob[:],
		FirstChunk:  id.first,
		Attempt:     req.GetAttempt(),
		Size:        req.GetSize(),
		Checksum:    req.GetChecksum(),
	}
	owner := auth.FromContext(ctx).Owner()
	step := &kvdv1.PieceOp_Step{Key: req.GetKey(), Owner: owner, Change: &kvdv1.PieceOp_Step_Seal{Seal: seal}}
	outcome, err := l.commit(ctx, step)
	if err != nil {
		return nil, err
	}
	if outcome != applied || req.GetSize() == 0 {
		return &kvdv1.PieceResponse{Outcome: outcome}, nil
	}

	// m.ensure, which copies the piece to other nodes, runs under the context of the node's
	// lifetime instead of the request's. Otherwise a transfer that takes longer than the writer's
	// timeout would be canceled on every retry, and never finish.
	type result struct {
		outcome kvdv1.WriteOutcome
		err     error
	}
	done := make(chan result, 1)
	m.cfg.Life.Go(func(ctx context.Context) {
		outcome, err := m.ensure(ctx, l, id, goal{forWriter: true, failed: req.GetFailedNodes()})
		done <- result{outcome, err}
	})
	select {
	case r := <-done:
		if r.err != nil {
			return nil, r.err
		}
		return &kvdv1.PieceResponse{Outcome: r.outcome}, nil
	case <-ctx.Done():
		return nil, status.FromContextError(ctx.Err()).Err()
	}
}

// refusals has the errors of the nodes that could not store a piece, by node ID.
type refusals map[uint64]error

// allows reports whether m has not refused the piece.
func (r refusals) allows(m *member) bool { return r[m.GetNodeId()] == nil }

// askAll calls ask concurrently for each copy of p, and adds its errors to r. It reports whether
// there were none.
func (r refusals) askAll(p *kvdv1.Piece, ask func(*kvdv1.PieceCopy) error) bool {
	errs := make([]error, len(p.Copies))
	concurrently(p.Copies, func(i int, c *kvdv1.PieceCopy) { errs[i] = ask(c) })
	for i, err := range errs {
		if err != nil {
			r[p.Copies[i].NodeId] = err
		}
	}
	return cmp.Or(errs...) == nil
}

// err returns the status error for a piece that did not get the required copies. If a node will
// have room once earlier writes are uploaded and evicted, the writer is told to wait as it does at
// the dirty limit.
func (r refusals) err(required int) error {
	var causes []string
	full := len(r) > 0
	occupied := false
	for _, node := range sortedKeys(r) {
		full = full && rpcerr.ReasonOf(r[node]) == kvdv1.ErrorDetail_REASON_READ_ONLY
		occupied = occupied || rpcerr.ReasonOf(r[node]) == kvdv1.ErrorDetail_REASON_DIRTY_LIMIT
		causes = append(causes, fmt.Sprintf("node %d: %s", node, rpcerr.Item(r[node]).GetMessage()))
	}
	if len(causes) > maxCauses {
		causes = append(causes[:maxCauses], fmt.Sprintf("and %d more", len(causes)-maxCauses))
	}
	message := fmt.Sprintf("a piece of the value needs a copy on %d node(s), but too few can store one", required)
	if len(causes) > 0 {
		message += " (" + strings.Join(causes, "; ") + ")"
	}
	if occupied {
		return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_DIRTY_LIMIT, time.Second,
			"%s; uploads to the origin will make room; to avoid the wait, free disk space or add a node", message)
	}
	if full {
		return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_READ_ONLY, time.Second,
			"%s; free disk space or add a node", message)
	}
	return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 100*time.Millisecond,
		"%s; run kvctl cluster health to see which nodes are down", message)
}
