package snapshot

import (
	"cmp"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
)

const (
	// savepointBytes is how much snapshot data the receiver takes in before it saves its progress.
	// It bounds the data that must be sent again if the receiver crashes.
	savepointBytes = 32 << 20
	// incomingTTL is how long a partial snapshot is retained. It exceeds outgoingTTL so that the
	// data is available for as long as the sender may resume.
	incomingTTL = 2 * outgoingTTL
	// retryDelay is the backoff requested from a sender when the receiver is out of capacity.
	retryDelay = time.Second
)

// A rejection is a receiver's reason for declining a snapshot. It is sent in a SnapshotAck rather
// than as a gRPC error.
type rejection string

func (r rejection) Error() string { return string(r) }

const (
	errFormat    rejection = "unsupported snapshot format"
	errNoReplica rejection = "node has no replica of the snapshot's Raft group"
	errOldTerm   rejection = "an empty replica requires a snapshot from the leader's current term"
	errBusy      rejection = "another snapshot of the group is being received"
)

// Receiver implements the Snapshot and SnapshotProgress RPCs. It receives one snapshot per replica
// at a time, because each snapshot needs as much disk space as the whole replica.
//
// Transfers belong to a state machine rather than a group ID, so that a recreated replica never
// gets a snapshot that was meant for the deleted one.
type Receiver struct {
	cfg           Config
	limiter       limiter
	receivedBytes prometheus.Counter

	mu struct {
		sync.Mutex
		streams  map[*fsm.StateMachine]*stream
		retained []*incoming // partial snapshots kept for resumption; at most one per state machine
		closed   bool
	}
}

// transferID identifies a snapshot across all nodes and restarts.
type transferID struct {
	Node, Incarnation, Boot, Snapshot uint64
}

func newTransferID(from *kvdv1.Identity, snapshot uint64) transferID {
	return transferID{from.GetNodeId(), from.GetIncarnation(), from.GetBootId(), snapshot}
}

// stream is a Snapshot RPC in flight.
type stream struct {
	id        transferID
	shrinks   bool // the snapshot is smaller than the replica, so installing it frees space
	preempted <-chan struct{}
	preempt   func()
	done      chan struct{}
}

// incoming is a partially received snapshot. It is owned by a stream or, between streams, by
// Receiver.mu.retained. The exported fields are saved to disk at intervals, so that the transfer
// can resume after a crash.
type incoming struct {
	ID    transferID
	Index uint64
	Pos   position

	sm        *fsm.StateMachine
	tables    *engine.Incoming
	idleSince time.Time
}

func (in *incoming) save() error {
	note, err := json.Marshal(in)
	if err != nil {
		return fmt.Errorf("encode the progress of a snapshot transfer: %w", err)
	}
	return in.tables.Save(note)
}

// recoverPartial retains the partial snapshots that the previous process left on disk.
func (r *Receiver) recoverPartial() {
	for _, tables := range r.cfg.Engine.RecoveredIncoming() {
		in := &incoming{tables: tables}
		_, in.sm = r.cfg.Replicas.Group(raft.GroupID(tables.Group()))
		if in.sm == nil || json.Unmarshal(tables.Note(), in) != nil {
			r.discard(in)
			continue
		}
		r.cfg.Logger.Info("found a partially received snapshot on disk; its transfer can be resumed",
			"shard", in.sm.ID, "from", in.ID.Node, "items", in.Pos.Items)
		r.retain(in)
	}
}

func (r *Receiver) close() error {
	r.mu.Lock()
	retained := r.mu.retained
	r.mu.retained, r.mu.closed = nil, true
	r.mu.Unlock()
	var err error
	for _, in := range retained {
		err = errors.Join(err, in.tables.Suspend())
	}
	return err
}

func (r *Receiver) checkPeer(from *kvdv1.Identity, toIncarnation uint64) error {
	if err := r.cfg.Members.CheckPeer(from, toIncarnation); err != nil {
		return err
	}
	if !r.cfg.Life.Hosting() {
		return rpcerr.ErrStarting
	}
	return nil
}

// SnapshotProgress returns how much of an interrupted transfer the receiver has retained.
func (r *Receiver) SnapshotProgress(
	ctx context.Context, req *kvdv1.SnapshotProgressRequest,
) (*kvdv1.SnapshotProgressResponse, error) {
	if err := r.checkPeer(req.GetFrom(), req.GetToIncarnation()); err != nil {
		return nil, err
	}
	_, sm := r.cfg.Replicas.Group(raft.GroupID(req.GetGroup()))
	pos := r.progress(ctx, sm, newTransferID(req.GetFrom(), req.GetSnapshotId()))
	return &kvdv1.SnapshotProgressResponse{Items: pos.Items, LastKey: pos.Key, Sum: pos.Sum}, nil
}

// progress returns how much of an interrupted transfer has been received, and extends the time for
// which that data is kept. It first ends the transfer's previous stream, because the sender may
// detect a broken connection before this node does.
func (r *Receiver) progress(ctx context.Context, sm *fsm.StateMachine, id transferID) position {
	r.mu.Lock()
	s := r.mu.streams[sm]
	r.mu.Unlock()
	if s != nil && s.id == id {
		s.preempt()
		select {
		case <-s.done:
		case <-ctx.Done():
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, in := range r.mu.retained {
		if in.sm == sm && in.ID == id {
			in.idleSince = r.cfg.Clock.Now()
			return in.Pos.clone()
		}
	}
	return position{}
}

// Snapshot receives a snapshot onto disk. Raft then decides whether to install it.
func (r *Receiver) Snapshot(rpc kvdv1.Peer_SnapshotServer) error {
	switch err := r.receive(rpc); {
	case err == nil:
		return rpc.SendAndClose(&kvdv1.SnapshotAck{Installed: true})
	case errors.As(err, new(rejection)):
		return rpc.SendAndClose(&kvdv1.SnapshotAck{RejectReason: err.Error()})
	default:
		return err
	}
}

// receive reads one snapshot stream onto disk and passes the complete snapshot to Raft. If the
// stream is interrupted, it retains what has arrived so that the sender can resume.
func (r *Receiver) receive(rpc kvdv1.Peer_SnapshotServer) error {
	first, err := rpc.Recv()
	if err != nil {
		return err
	}
	h := first.GetHeader()
	m, err := r.parseHeader(h)
	if err != nil {
		return err
	}
	group, sm := r.cfg.Replicas.Group(raft.GroupID(h.GetGroup()))
	if sm == nil {
		return errNoReplica
	}
	md := m.GetSnapshot().GetMetadata()
	if md.GetTerm() != m.GetTerm() && group.Status().LastIndex == 0 {
		// Raft lets an empty replica install only a snapshot from the leader's current term. Reject
		// any other now, rather than after the whole transfer.
		return errOldTerm
	}
	var termEnds []raft.EntryID
	for _, e := range h.GetTermEnds() {
		termEnds = append(termEnds, raft.EntryID{Index: e.GetIndex(), Term: e.GetTerm()})
	}
	if err := group.CheckSnapshot(m, termEnds); err != nil {
		return rejection(err.Error())
	}
	// A snapshot that the replica does not need counts as installed, even if there is no room for it.
	// After a failure, the leader returns to the last index that it has seen acknowledged. If its log
	// no longer reaches that far, it would offer the same snapshot forever.
	if md.GetIndex() <= sm.AppliedIndex() {
		r.cfg.Logger.Info("skipping a snapshot that is already applied", "shard", sm.ID, "index", md.GetIndex())
		return nil
	}
	s, err := r.admit(rpc.Context(), sm, newTransferID(h.GetFrom(), h.GetSnapshotId()), r.shrinks(sm, m))
	if err != nil {
		return err
	}
	defer r.endStream(sm, s)
	in, err := r.openIncoming(sm, s.id, md.GetIndex(), h)
	if err != nil {
		return err
	}
	interrupted, err := r.receiveItems(rpc, s, in)
	if interrupted && in.Pos.Items > 0 {
		if cerr := in.save(); cerr != nil {
			r.discard(in)
			return errors.Join(err, cerr)
		}
		r.cfg.Logger.Info("snapshot transfer interrupted; progress saved",
			"shard", sm.ID, "from", in.ID.Node, "items", in.Pos.Items, "err", err)
		r.retain(in)
		return err
	}
	if err == nil {
		err = checkMetadata(md, in.tables.Meta())
	}
	if err != nil {
		r.discard(in)
		return err
	}
	token, ok := sm.AddPending(in.tables, in.Index)
	if !ok {
		return errNoReplica
	}
	m.Snapshot.Data = token
	group.Step(m)
	return nil
}

// parseHeader validates the sender and returns the Raft message in h.
func (r *Receiver) parseHeader(h *kvdv1.SnapshotHeader) (*raftpb.Message, error) {
	if err := r.checkPeer(h.GetFrom(), h.GetToIncarnation()); err != nil {
		return nil, err
	}
	from := h.GetFrom().GetNodeId()
	// If another process is connected with the sender's node ID, the sender may have been started
	// from a copy of that node's data directory. Its snapshot could then be stale.
	if r.cfg.Members.HasOtherBoot(h.GetFrom()) {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_DUPLICATE_NODE,
			"another process is already connected as node %d", from)
	}
	if h.GetFormat() != streamFormat {
		return nil, fmt.Errorf("%w %d, want %d; upgrade the receiver to the kvd version of node %d",
			errFormat, h.GetFormat(), streamFormat, from)
	}
	m := &raftpb.Message{}
	if proto.Unmarshal(h.GetMessage(), m) != nil || m.GetType() != raftpb.MessageType_MsgSnap ||
		m.GetFrom() != from || m.GetTo() != r.cfg.Members.Self().GetNodeId() ||
		m.GetSnapshot().GetMetadata().GetIndex() == 0 {
		return nil, rpcerr.Invalid("snapshot header contains an invalid Raft message")
	}
	return m, nil
}

// admit registers an incoming snapshot stream if this node has capacity for another snapshot. The
// caller must call endStream.
func (r *Receiver) admit(ctx context.Context, sm *fsm.StateMachine, id transferID, shrinks bool) (*stream, error) {
	if err := r.checkDisk(sm, r.progress(ctx, sm, id), shrinks); err != nil {
		return nil, err
	}
	if n := sm.NumPending(); n >= fsm.MaxPending {
		return nil, rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_EXHAUSTED, retryDelay,
			"group %d already has %d snapshots awaiting installation", sm.ID, n)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case r.mu.closed || sm.Closed():
		return nil, errNoReplica
	case r.mu.streams[sm] != nil:
		return nil, errBusy
	}
	preempted := make(chan struct{})
	s := &stream{id, shrinks, preempted, sync.OnceFunc(func() { close(preempted) }), make(chan struct{})}
	r.mu.streams[sm] = s
	return s, nil
}

func (r *Receiver) endStream(sm *fsm.StateMachine, s *stream) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.mu.streams, sm)
	close(s.done)
}

// shrinks reports whether the snapshot in m is smaller than the replica and fits on the disk
// alongside it. Such a snapshot is accepted even if disk space is low, because a node that has
// missed deletes has no other way to free their space.
func (r *Receiver) shrinks(sm *fsm.StateMachine, m *raftpb.Message) bool {
	size, n := binary.Uvarint(m.GetSnapshot().GetData())
	current, err := sm.Store.Meta()
	return n > 0 && err == nil && size < current.Bytes && r.cfg.Disk.HasTemporarySpace(size)
}

// checkDisk returns an error if disk space is too low to continue a snapshot transfer from pos. If
// some items have already been received, the error tells the sender to keep its snapshot open so
// that it can resume. Snapshots of the cluster's metadata are always accepted: they are small, and
// without them this node could keep accepting access tokens that have been revoked.
func (r *Receiver) checkDisk(sm *fsm.StateMachine, pos position, shrinks bool) error {
	full := r.cfg.Disk.FullReason()
	if full == "" || sm.ID == 0 || (shrinks && r.cfg.Disk.HasTemporarySpace(0)) {
		return nil
	}
	reason := kvdv1.ErrorDetail_REASON_EXHAUSTED
	if pos.Items > 0 {
		reason = kvdv1.ErrorDetail_REASON_NOT_READY
	}
	return rpcerr.RetryAfter(reason, retryDelay, "cannot receive snapshot of shard %d: %s", sm.ID, full)
}

// openIncoming returns the partial snapshot to receive into. If header h resumes a transfer, it
// returns the partial snapshot saved for that transfer. Otherwise it discards any saved data and
// returns an empty snapshot.
func (r *Receiver) openIncoming(
	sm *fsm.StateMachine, id transferID, index uint64, h *kvdv1.SnapshotHeader,
) (*incoming, error) {
	r.mu.Lock()
	retained := extract(&r.mu.retained, func(in *incoming) bool { return in.sm == sm })
	r.mu.Unlock()
	for _, in := range retained {
		if in.ID == id && in.Index == index && in.Pos.Items == h.GetResumeItems() && in.Pos.Sum == h.GetResumeSum() {
			r.cfg.Logger.Info("resuming snapshot transfer", "shard", sm.ID, "from", id.Node, "items", in.Pos.Items)
			return in, nil
		}
	}
	r.discard(retained...)
	if h.GetResumeItems() > 0 {
		// The Aborted code makes the sender ask again how much of the snapshot this node has.
		return nil, status.Errorf(codes.Aborted,
			"cannot resume snapshot of group %d at item %d: no matching partial snapshot", sm.ID, h.GetResumeItems())
	}
	tables, err := r.cfg.Engine.NewIncoming(sm.ID)
	if err != nil {
		return nil, status.Errorf(codes.Internal, "prepare to store the incoming snapshot of group %d: %v", sm.ID, err)
	}
	return &incoming{ID: id, Index: index, sm: sm, tables: tables}, nil
}

// receiveItems adds the stream's items to the partial snapshot until the trailer arrives. On error,
// the boolean result reports whether the transfer was merely interrupted, in which case the items
// received so far are valid.
func (r *Receiver) receiveItems(rpc kvdv1.Peer_SnapshotServer, s *stream, in *incoming) (interrupted bool, err error) {
	results := r.readChunks(rpc, s.done)
	for {
		var res recvResult
		select {
		case res = <-results:
		case <-r.cfg.Life.Stopping():
			return true, rpcerr.ErrShuttingDown
		case <-s.preempted:
			return true, status.Error(codes.Aborted, "snapshot stream was replaced by a newer one")
		}
		if errors.Is(res.err, io.EOF) {
			return false, status.Errorf(codes.DataLoss, "snapshot truncated after %d items", in.Pos.Items)
		}
		if res.err != nil {
			return true, res.err
		}
		// Check for disk space only if the message carries data. The stream's final message carries
		// none, and is accepted even on a full disk, because installing the snapshot may free
		// space.
		if len(res.chunk.GetItems()) > 0 {
			if err := r.checkDisk(in.sm, in.Pos, s.shrinks); err != nil {
				return true, err
			}
		}
		if err := in.add(res.chunk); err != nil {
			code := codes.Internal
			if errors.Is(err, engine.ErrCorrupt) {
				code = codes.DataLoss
			}
			return false, status.Errorf(code, "failed to store snapshot after %d items: %v", in.Pos.Items, err)
		}
		r.receivedBytes.Add(float64(payloadBytes(res.chunk)))
		if res.chunk.GetTrailer() != nil {
			return false, nil
		}
	}
}

type recvResult struct {
	chunk *kvdv1.SnapshotChunk
	err   error
}

// readChunks reads the stream in the background, because Recv cannot be interrupted. Reads are rate
// limited: many nodes may send to a joining node at once, and gRPC flow control then slows them.
func (r *Receiver) readChunks(rpc kvdv1.Peer_SnapshotServer, done <-chan struct{}) <-chan recvResult {
	results := make(chan recvResult)
	r.cfg.Life.Go(func(context.Context) {
		for {
			chunk, err := rpc.Recv()
			select {
			case results <- recvResult{chunk, err}:
			case <-done:
				return
			}
			if err != nil {
				return
			}
			_ = r.limiter.wait(rpc.Context(), payloadBytes(chunk)) // the next Recv reports cancellation
		}
	})
	return results
}

// add validates and stores a chunk. A chunk with a trailer completes the snapshot.
func (in *incoming) add(c *kvdv1.SnapshotChunk) error {
	for _, it := range c.GetItems() {
		if err := in.sm.ValidateItem(it.GetKey(), it.GetValue()); err != nil {
			return err
		}
		if err := in.tables.Add(it.GetKey(), it.GetValue()); err != nil {
			return err
		}
		in.Pos.add(it.GetKey(), it.GetValue())
	}
	t := c.GetTrailer()
	if t == nil {
		if in.tables.Unsaved() >= savepointBytes {
			return in.save()
		}
		return nil
	}
	if t.GetItems() != in.Pos.Items || t.GetSum() != in.Pos.Sum {
		return fmt.Errorf("%w: received %d snapshot items with checksum %016x, want %d with %016x",
			engine.ErrCorrupt, in.Pos.Items, in.Pos.Sum, t.GetItems(), t.GetSum())
	}
	// Save the transfer's progress, so that the snapshot need not be sent again if this node
	// crashes before installing it.
	if err := in.save(); err != nil {
		return err
	}
	return in.tables.Finish()
}

// checkMetadata verifies that the metadata that Raft will act on describes the received state.
func checkMetadata(md *raftpb.SnapshotMetadata, got engine.Meta) error {
	if got.Applied != md.GetIndex() || got.AppliedTerm != md.GetTerm() || !proto.Equal(got.Conf, md.GetConfState()) {
		return rpcerr.Invalid("snapshot (index %d, term %d, configuration %v) does not match its Raft message (%v)",
			got.Applied, got.AppliedTerm, got.Conf, md)
	}
	return nil
}

// retain keeps a partial snapshot whose progress has been saved, so that the sender can resume the
// transfer. It takes ownership of the snapshot.
func (r *Receiver) retain(in *incoming) {
	in.idleSince = r.cfg.Clock.Now()
	r.mu.Lock()
	ok := !r.mu.closed && !slices.ContainsFunc(r.mu.retained, func(other *incoming) bool { return other.sm == in.sm })
	if ok {
		r.mu.retained = append(r.mu.retained, in)
	}
	r.mu.Unlock()
	if !ok {
		r.discard(in)
	}
	r.sweep()
}

// sweep discards the partial snapshots that are obsolete. If too many remain, it also discards the
// oldest.
func (r *Receiver) sweep() {
	limit := maxRetained
	order := func(a, b *incoming) int { return a.idleSince.Compare(b.idleSince) }
	switch {
	case r.cfg.Disk.ReadOnlyReason() != "":
		limit = 0 // discard all partial snapshots to free space for client writes
	case r.cfg.Disk.FullReason() != "":
		// Several partial snapshots could each wait forever for the disk space that the others use.
		// Keep only the one with the most items.
		limit = 1
		order = func(a, b *incoming) int { return cmp.Compare(a.Pos.Items, b.Pos.Items) }
	}
	now := r.cfg.Clock.Now()
	r.mu.Lock()
	drop := extract(&r.mu.retained, func(in *incoming) bool {
		return now.Sub(in.idleSince) > incomingTTL || in.Index <= in.sm.AppliedIndex() || in.sm.Closed()
	})
	slices.SortStableFunc(r.mu.retained, order)
	excess := max(len(r.mu.retained)-limit, 0)
	drop = append(drop, r.mu.retained[:excess]...)
	r.mu.retained = slices.Delete(r.mu.retained, 0, excess)
	r.mu.Unlock()
	r.discard(drop...)
}

func (r *Receiver) discard(partial ...*incoming) {
	for _, in := range partial {
		if err := in.tables.Abort(); err != nil {
			r.cfg.Logger.Warn("failed to delete partial snapshot; will retry at next start",
				"shard", in.tables.Group(), "err", err)
		}
	}
}
