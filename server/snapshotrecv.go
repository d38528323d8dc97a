package server

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/server/internal/membership"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
)

// incoming is what came of a snapshot. Between two streams it belongs to its machine,
// during one to the handler.
type incoming struct {
	incomingNote
	staging *engine.Staging
	since   time.Time // when its stream broke, or this node started
}

// incomingNote is what checkpoints of the staging have with them.
type incomingNote struct {
	Name  snapshotName
	Index uint64
	At    snapshotPosition
}

// save makes durable what came.
func (in *incoming) save() error {
	note, err := json.Marshal(in.incomingNote)
	if err != nil {
		return fmt.Errorf("server: encode a snapshot's progress: %w", err)
	}
	return in.staging.Checkpoint(note)
}

// receiving is a stream that brings a snapshot.
type receiving struct {
	name      snapshotName
	displaced chan struct{} // closed: another stream of the same snapshot wants to go on
	ended     chan struct{}
	once      sync.Once
}

// beginReceiving admits one snapshot at a time: each takes the disk of a whole group. It
// returns what there is to go on with, too; either may be nil.
func (m *recvSlot) beginReceiving(name snapshotName) (*receiving, *incoming) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.mu.receiving != nil || m.mu.left {
		return nil, nil
	}
	m.mu.receiving = &receiving{name: name, displaced: make(chan struct{}), ended: make(chan struct{})}
	in := m.mu.incoming
	m.mu.incoming = nil
	return m.mu.receiving, in
}

func (m *recvSlot) endReceiving(r *receiving) {
	m.mu.Lock()
	m.mu.receiving = nil
	m.mu.Unlock()
	close(r.ended)
}

// displace ends a stream of that snapshot which its sender takes for broken: this node may
// not have noticed yet.
func (m *recvSlot) displace(ctx context.Context, name snapshotName) {
	m.mu.Lock()
	r := m.mu.receiving
	m.mu.Unlock()
	if r == nil || r.name != name || name.Number == 0 {
		return
	}
	r.once.Do(func() { close(r.displaced) })
	select {
	case <-r.ended:
	case <-ctx.Done():
	}
}

// keepIncoming keeps what came for the next stream; false: it is not wanted here.
func (m *recvSlot) keepIncoming(in *incoming) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.mu.left || m.mu.incoming != nil {
		return false
	}
	m.mu.incoming = in
	return true
}

// keeps tells whether something of that snapshot is kept.
func (m *recvSlot) keeps(name snapshotName) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.mu.incoming != nil && m.mu.incoming.Name == name
}

// takeIncoming takes out what f chooses; nil: nothing, or something else.
func (m *recvSlot) takeIncoming(f func(in *incoming) bool) *incoming {
	m.mu.Lock()
	defer m.mu.Unlock()
	in := m.mu.incoming
	if in == nil || !f(in) {
		return nil
	}
	m.mu.incoming = nil
	return in
}

// machines of all groups that are here.
func (n *Node) machines() (all []*fsm.StateMachine) {
	if n.meta != nil {
		all = append(all, n.meta)
	}
	for _, sh := range n.localShards() {
		all = append(all, sh.StateMachine)
	}
	return all
}

// keptIncoming are the machines that keep something.
func (n *Node) keptIncoming() (all []*fsm.StateMachine) {
	for _, m := range n.machines() {
		slotOf(m).mu.Lock()
		if slotOf(m).mu.incoming != nil {
			all = append(all, m)
		}
		slotOf(m).mu.Unlock()
	}
	return all
}

// SweepStaged deletes the snapshots that Raft wants none of: their room may be what the one
// that it wants waits for.
func (n *Node) sweepStaged() {
	for _, m := range n.machines() {
		if err := m.SweepStaged(); err != nil {
			n.log.Warn("a snapshot that is not wanted could not be removed; the next start does it", "shard", m.ID, "err", err)
		}
	}
}

// sweepIncoming gives up what nobody went on with in time, what is of no use any more, and
// what is too much: the oldest, or, where the disk has no room for all, what came least far,
// for several that wait for each other's room would wait for ever. Where it has none for
// writes all goes: they come first.
func (n *Node) sweepIncoming() {
	now := n.cfg.Clock.Now()
	type rank struct {
		since time.Time
		items uint64
	}
	bound, before := maxIncoming, func(a, b rank) bool { return a.since.Before(b.since) }
	kept := n.keptIncoming()
	switch {
	case len(kept) == 0:
		return
	case n.disk.ReadOnlyReason() != "":
		bound = 0
	case n.disk.FullReason() != "":
		bound, before = 1, func(a, b rank) bool { return a.items < b.items }
	}
	for ; ; kept = n.keptIncoming() {
		var least *fsm.StateMachine
		var of rank
		for _, m := range kept {
			n.abortIncoming(slotOf(m).takeIncoming(func(in *incoming) bool {
				return now.Sub(in.since) > incomingKept || in.Index <= m.AppliedIndex()
			}))
			slotOf(m).mu.Lock()
			if in := slotOf(m).mu.incoming; in != nil {
				if r := (rank{in.since, in.At.Items}); least == nil || before(r, of) {
					least, of = m, r
				}
			}
			slotOf(m).mu.Unlock()
		}
		if len(n.keptIncoming()) <= bound || least == nil {
			return
		}
		n.abortIncoming(slotOf(least).takeIncoming(func(*incoming) bool { return true }))
	}
}

func (n *Node) abortIncoming(in *incoming) {
	if in == nil {
		return
	}
	if err := in.staging.Abort(); err != nil {
		n.log.Warn("what was received of a snapshot could not be removed; the next start does it", "shard", in.staging.Group(), "err", err)
	}
}

// goOnReceiving takes up what an earlier run of this node received.
func (n *Node) goOnReceiving() {
	for _, s := range n.engine.RecoveredStagings() {
		in := &incoming{staging: s, since: n.cfg.Clock.Now()}
		err := json.Unmarshal(s.Note(), &in.incomingNote)
		m := n.machine(raft.GroupID(s.Group()))
		if err != nil || m == nil || in.Index <= m.AppliedIndex() || !slotOf(m).keepIncoming(in) {
			n.abortIncoming(in)
			continue
		}
		n.log.Info("what was received of a snapshot is kept, for its sender to go on", "shard", s.Group(), "from", in.Name.Node, "items", in.At.Items)
	}
	n.sweepIncoming()
}

// SnapshotProgress implements kvdv1.PeerServer.
func (n *Node) SnapshotProgress(ctx context.Context, req *kvdv1.SnapshotProgressRequest) (*kvdv1.SnapshotProgressResponse, error) {
	if err := n.checkPeer(req.GetFrom(), req.GetToIncarnation()); err != nil {
		return nil, err
	}
	if !n.life.Hosting() {
		return nil, rpcerr.ErrStarting
	}
	m := n.machine(raft.GroupID(req.GetGroup()))
	if m == nil {
		return &kvdv1.SnapshotProgressResponse{}, nil
	}
	name := nameOf(req.GetFrom(), req.GetSnapshotId())
	slotOf(m).displace(ctx, name)
	slotOf(m).mu.Lock()
	defer slotOf(m).mu.Unlock()
	in := slotOf(m).mu.incoming
	if in == nil || in.Name != name {
		return &kvdv1.SnapshotProgressResponse{}, nil
	}
	in.since = n.cfg.Clock.Now()
	return &kvdv1.SnapshotProgressResponse{Items: in.At.Items, LastKey: in.At.Key, Sum: in.At.Sum}, nil
}

// Snapshot implements kvdv1.PeerServer: it collects a snapshot beside the present
// state and then lets Raft decide whether it is installed.
func (n *Node) Snapshot(s kvdv1.Peer_SnapshotServer) error {
	first, err := s.Recv()
	if err != nil {
		return err
	}
	h := first.GetHeader()
	if err := n.checkPeer(h.GetFrom(), h.GetToIncarnation()); err != nil {
		return err
	}
	if !n.life.Hosting() {
		return rpcerr.ErrStarting
	}
	// The state of a copy would be as old as the copy.
	if n.members.HasOtherBoot(h.GetFrom()) {
		return membership.DuplicateStatus(h.GetFrom().GetNodeId())
	}
	refuse := func(format string, args ...any) error {
		return s.SendAndClose(&kvdv1.SnapshotAck{RejectReason: fmt.Sprintf(format, args...)})
	}
	if h.GetFormat() != snapshotFormat {
		return refuse("the snapshot has format %d, this kvd knows %d: start the newer kvd that node %d runs", h.GetFormat(), snapshotFormat, h.GetFrom().GetNodeId())
	}
	m := &raftpb.Message{}
	if err := proto.Unmarshal(h.GetMessage(), m); err != nil || m.GetType() != raftpb.MessageType_MsgSnap ||
		m.GetFrom() != h.GetFrom().GetNodeId() || m.GetTo() != n.id() {
		return status.Error(codes.InvalidArgument, "the snapshot's header has no proper message")
	}
	g, sm := n.groupHere(raft.GroupID(h.GetGroup()))
	if sm == nil {
		return refuse("no replica of group %d here", h.GetGroup())
	}
	// Raft would drop it when all of it had come: see checkSnapshotLocked there.
	if ends := m.GetSnapshot().GetMetadata().GetTerm(); ends != m.GetTerm() && g.Status().LastIndex == 0 {
		return refuse("the replica of group %d here is empty, and takes the state of who leads in term %d only with an entry of that term: this one ends in term %d", h.GetGroup(), m.GetTerm(), ends)
	}
	name := nameOf(h.GetFrom(), h.GetSnapshotId())
	slotOf(sm).displace(s.Context(), name)
	if why := n.fullFor(sm); why != "" {
		return failNoRoom(sm, slotOf(sm).keeps(name), why)
	}
	if waiting := sm.NumStaged(); waiting >= fsm.MaxStaged {
		return rpcerr.Detailed(&kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_EXHAUSTED, RetryAfterMs: retryWithoutRoom}, "%d snapshots of group %d came and are still to be installed", waiting, h.GetGroup())
	}
	r, earlier := slotOf(sm).beginReceiving(name)
	if r == nil {
		return refuse("a snapshot of group %d is being received already", h.GetGroup())
	}
	defer slotOf(sm).endReceiving(r)
	index := m.GetSnapshot().GetMetadata().GetIndex()
	if have := sm.AppliedIndex(); index <= have {
		n.abortIncoming(earlier)
		return refuse("group %d is at index %d here, the snapshot at %d", h.GetGroup(), have, index)
	}
	in, err := n.beginIncoming(h, incomingNote{Name: name, Index: index}, earlier)
	if err != nil {
		return err
	}
	if err := n.receiveItems(s, r, sm, in); err != nil {
		return n.brokeOff(sm, in, err)
	}
	if err := sameState(m.GetSnapshot().GetMetadata(), in.staging.Meta()); err != nil {
		return errors.Join(err, in.staging.Abort())
	}
	// Raft decides about it, in the replica for which it came: one that was made in its place
	// must not take it for its own.
	staged, ok := sm.Stage(in.staging, index)
	if !ok {
		return refuse("the replica of group %d for which the snapshot came has left", h.GetGroup())
	}
	m.Snapshot.Data = staged
	g.Step(m)
	return s.SendAndClose(&kvdv1.SnapshotAck{Installed: true})
}

// fullFor says why there is no room for a snapshot of that group; empty: there is. A header
// tells no size, and what the state says of its own is before compression, so a snapshot
// begins where there is any room, and is looked at as it comes. That of group 0 is small, and
// says who may do what: as its entries it is taken as long as the disk takes it.
func (n *Node) fullFor(sm *fsm.StateMachine) string {
	if sm.ID == 0 {
		return ""
	}
	return n.disk.FullReason()
}

// failNoRoom makes the sender wait; kept: and then go on with what came, which it gives up
// for a code that is not of the way (goesOn, in older versions too). Where nothing is kept it
// has nothing to hold a state of its disk for.
func failNoRoom(sm *fsm.StateMachine, kept bool, why string) error {
	reason := kvdv1.ErrorDetail_REASON_EXHAUSTED
	if kept {
		reason = kvdv1.ErrorDetail_REASON_NOT_READY
	}
	return rpcerr.Detailed(&kvdv1.ErrorDetail{Reason: reason, RetryAfterMs: retryWithoutRoom}, "the snapshot of group %d finds no room: %s", sm.ID, why)
}

// beginIncoming goes on with what came earlier, or begins anew in its place.
func (n *Node) beginIncoming(h *kvdv1.SnapshotHeader, want incomingNote, earlier *incoming) (*incoming, error) {
	if h.GetResumeItems() > 0 {
		if earlier != nil && earlier.Name == want.Name && earlier.Index == want.Index &&
			earlier.At.Items == h.GetResumeItems() && earlier.At.Sum == h.GetResumeSum() {
			n.log.Info("goes on with a snapshot", "shard", h.GetGroup(), "from", want.Name.Node, "items", earlier.At.Items)
			return earlier, nil
		}
		n.abortIncoming(earlier)
		// The sender asks again how much is here.
		return nil, status.Errorf(codes.Aborted, "the first %d items of snapshot %d of group %d are not here", h.GetResumeItems(), want.Name.Number, h.GetGroup())
	}
	n.abortIncoming(earlier)
	staging, err := n.engine.NewStaging(h.GetGroup())
	if err != nil {
		return nil, status.Errorf(codes.Internal, "staging for group %d: %v", h.GetGroup(), err)
	}
	return &incoming{incomingNote: want, staging: staging}, nil
}

// errBroke: the stream ended before the snapshot did, for no fault of its items.
var errBroke = errors.New("the stream of a snapshot broke")

// brokeOff keeps what came, if the sender can go on with it, and returns err.
func (n *Node) brokeOff(sm *fsm.StateMachine, in *incoming, err error) error {
	if errors.Is(err, errBroke) && in.Name.Number != 0 && in.At.Items > 0 {
		in.since = n.cfg.Clock.Now()
		serr := in.save()
		if serr == nil && slotOf(sm).keepIncoming(in) {
			n.log.Info("the stream of a snapshot broke; what came is kept", "shard", in.staging.Group(), "from", in.Name.Node, "items", in.At.Items, "err", err)
			n.sweepIncoming()
			return err
		}
		err = errors.Join(err, serr)
	}
	return errors.Join(err, in.staging.Abort())
}

// sameState refuses a snapshot whose message, which Raft goes by, tells of another
// state than its items hold. Found after the installation it would be too late.
func sameState(said *raftpb.SnapshotMetadata, got engine.Meta) error {
	if got.Applied != said.GetIndex() || got.AppliedTerm != said.GetTerm() || !proto.Equal(got.Conf, said.GetConfState()) {
		return status.Errorf(codes.InvalidArgument, "the snapshot holds index %d of term %d, configuration %v; its message says %d of %d, %v",
			got.Applied, got.AppliedTerm, got.Conf, said.GetIndex(), said.GetTerm(), said.GetConfState())
	}
	return nil
}

// chunks hands over what a stream brings, up to its end, until done is closed. What comes
// too fast is left with gRPC, and so with its sender: many may send to a node that joins, and
// what they bring takes its disk and processors from the writes of the shards that it has.
func (n *Node) chunks(s kvdv1.Peer_SnapshotServer, done <-chan struct{}) <-chan arrival {
	c := make(chan arrival)
	n.life.Go(func(context.Context) {
		for {
			chunk, err := s.Recv()
			select {
			case c <- arrival{chunk, err}:
			case <-done:
				return
			}
			if err != nil {
				return
			}
			_ = n.intake.wait(s.Context(), chunkBytes(chunk)) // the stream's own error comes next
		}
	})
	return c
}

func chunkBytes(c *kvdv1.SnapshotChunk) (bytes int) {
	for _, it := range c.GetItems() {
		bytes += len(it.GetKey()) + len(it.GetValue())
	}
	return bytes
}

type arrival struct {
	chunk *kvdv1.SnapshotChunk
	err   error
}

func (n *Node) receiveItems(s kvdv1.Peer_SnapshotServer, r *receiving, sm *fsm.StateMachine, in *incoming) error {
	sum, resumed := newSnapshotHash(), in.At.Items > 0
	done := make(chan struct{})
	defer close(done)
	arrivals := n.chunks(s, done)
	for {
		var a arrival
		select {
		case a = <-arrivals:
		case <-n.life.Stopping():
			return broke(rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "node %d is shutting down", n.id()))
		case <-r.displaced:
			return broke(status.Error(codes.Aborted, "another stream goes on with this snapshot"))
		}
		if errors.Is(a.err, io.EOF) {
			return status.Errorf(codes.DataLoss, "the snapshot ended after %d items without its trailer", in.At.Items)
		}
		if a.err != nil {
			return broke(a.err)
		}
		// The end takes no room, and its installation may make some.
		if why := n.fullFor(sm); why != "" && len(a.chunk.GetItems()) > 0 {
			return broke(failNoRoom(sm, in.At.Items > 0, why))
		}
		for _, it := range a.chunk.GetItems() {
			if in.Name.Number == 0 {
				sum.add(it.GetKey(), it.GetValue())
			}
			if err := stageItem(it, sm, in.staging); err != nil {
				return stagingFailed(fmt.Sprintf("item %d", in.At.Items+1), err)
			}
			in.At.add(it.GetKey(), it.GetValue())
			n.metrics.snapshotBytesReceived.Add(float64(len(it.GetKey()) + len(it.GetValue())))
		}
		t := a.chunk.GetTrailer()
		if t == nil {
			if in.Name.Number != 0 && in.staging.Unsaved() >= snapshotSaveBytes {
				if err := in.save(); err != nil {
					return stagingFailed(fmt.Sprintf("item %d", in.At.Items), err)
				}
			}
			continue
		}
		have, want := in.At.Sum, t.GetSum()
		if in.Name.Number == 0 {
			have, want = sum.h.Sum64(), t.GetChecksum()
		}
		if t.GetItems() != in.At.Items || have != want {
			return status.Errorf(codes.DataLoss, "the snapshot is damaged: %d items with check sum %016x came, %d with %016x were sent (resumed: %v)", in.At.Items, have, t.GetItems(), want, resumed)
		}
		// A crash before Raft installs it need not cost all of it.
		if in.Name.Number != 0 {
			if err := in.save(); err != nil {
				return stagingFailed("the end", err)
			}
		}
		if err := in.staging.Finish(); err != nil {
			return stagingFailed("the end", err)
		}
		return nil
	}
}

// broke wraps what ended the stream; gRPC's code stays what it was.
func broke(err error) error { return &brokenStream{err} }

type brokenStream struct{ err error }

func (b *brokenStream) Error() string              { return b.err.Error() }
func (b *brokenStream) Unwrap() []error            { return []error{errBroke, b.err} }
func (b *brokenStream) GRPCStatus() *status.Status { return status.Convert(b.err) }

func stageItem(it *kvdv1.SnapshotItem, sm *fsm.StateMachine, staging *engine.Staging) error {
	if err := sm.ValidateItem(it.GetKey(), it.GetValue()); err != nil {
		return err
	}
	return staging.Add(it.GetKey(), it.GetValue())
}

// stagingFailed tells what the peer sent from what this node's disk did.
func stagingFailed(at string, err error) error {
	if errors.Is(err, engine.ErrCorrupt) {
		return status.Errorf(codes.DataLoss, "the snapshot is damaged at %s: %v", at, err)
	}
	return status.Errorf(codes.Internal, "the snapshot can not be kept, at %s: %v", at, err)
}

// recvSlot is the transfer state of one replica.
type recvSlot struct {
	mu struct {
		sync.Mutex
		receiving *receiving
		incoming  *incoming
		left      bool
	}
}

var recvSlots sync.Map

func slotOf(m *fsm.StateMachine) *recvSlot {
	s, _ := recvSlots.LoadOrStore(m, &recvSlot{})
	return s.(*recvSlot)
}

func closeSlot(m *fsm.StateMachine, release func(*engine.Staging) error) error {
	s := slotOf(m)
	s.mu.Lock()
	in := s.mu.incoming
	s.mu.left, s.mu.incoming = true, nil
	s.mu.Unlock()
	if in == nil {
		return m.Close()
	}
	return errors.Join(m.Close(), release(in.staging))
}
