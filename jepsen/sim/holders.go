package sim

import (
	"context"
	"fmt"
	"math"
	"path"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/storage/piece"
)

// The scenarios in this file run in a writable namespace whose bucket is blocked, so a lost piece is a
// lost write. Each leaves the cluster healthy.

const (
	// shardSize is the size in bytes of their values, which take several requests and several pieces.
	shardSize = 11 * largeChunkSize
	// patientTimeout gives a write the time to get around a fault.
	patientTimeout = 3*time.Second + 137*time.Microsecond
)

// freshKey returns a key that no operation has used.
func (s *sim) freshKey() string {
	s.fresh++
	prefix := ""
	if s.run.Compose {
		prefix = history.ComposedPrefix
	}
	return fmt.Sprintf("%sfresh-%d", prefix, s.fresh)
}

// beginSave has an idle client start to put a large value under a new key.
func (s *sim) beginSave(a *actor) *history.Op {
	s.bucket.blocked = true
	op := &history.Op{Kind: history.Put, Key: s.freshKey(), Size: shardSize}
	s.call(a, op)
	s.settle()
	return op
}

// endSave releases all held packets, and requires a put to succeed.
func (s *sim) endSave(op *history.Op) {
	s.held = nil
	s.awaitResult(op)
	if op.Outcome != history.OK {
		s.violation("no progress: put(%s) failed although two nodes could store it: %s", op.Key, op.Err)
	}
}

func (s *sim) save() *history.Op {
	a, _ := pick(s, s.idle())
	op := s.beginSave(a)
	s.endSave(op)
	return op
}

// awaitResult runs the cluster without faults until op has returned.
func (s *sim) awaitResult(op *history.Op) {
	for op.Return == 0 {
		s.healthyTick()
	}
}

// requireValue waits until a get of op's key succeeds, and requires it to return op's value.
func (s *sim) requireValue(op *history.Op) {
	var get *history.Op
	s.await(op.Key+" cannot be read", func() bool {
		a, _ := pick(s, s.clients)
		get = s.try(a, &history.Op{Kind: history.Get, Key: op.Key})
		return get.Outcome != history.Fail
	})
	if get != nil && (get.Got != op.Value || get.Corruption != "") {
		s.violation("%s has value %d, want %d %s", op.Key, get.Got, op.Value, get.Corruption)
	}
}

// intercept holds the requests for some methods, and runs the cluster until it can return one. It
// returns nil if none is sent.
func (s *sim) intercept(methods ...string) *call {
	matches := func(p *packet) bool { return p.call != nil && slices.Contains(methods, p.call.method) }
	s.held = matches
	if !s.tickUntil(20*electionTicks, func() bool { return slices.ContainsFunc(s.net, matches) }) {
		return nil
	}
	return s.net[slices.IndexFunc(s.net, matches)].call
}

// deliverRequest lets one intercepted request through.
func (s *sim) deliverRequest(c *call) {
	s.takeRequest(c)
	s.serve(c)
	s.settle()
}

// takeRequest removes an intercepted request from the network.
func (s *sim) takeRequest(c *call) {
	s.net = slices.DeleteFunc(s.net, func(p *packet) bool { return p.call == c })
}

func isRaft(p *packet) bool { return p.label == "raft" || p.label == "heartbeat" }

// holdersOf returns the holders of the first piece of op's value, which must be committed.
func (s *sim) holdersOf(op *history.Op) (holders []*node) {
	start := payload(op.Value, largeChunkSize)[:largeChunkSize]
	for _, n := range s.nodes {
		if countContaining(n.durableFiles(), start) > 0 {
			holders = append(holders, n)
		}
	}
	return holders
}

// loseDrive restarts a node without its copies.
func (s *sim) loseDrive(n *node) {
	s.recordFault("drive lost", "node %d", n.id)
	n.crash(true)
	for _, f := range n.files() {
		must(0, n.mem.Remove(path.Join(s.piecesDir(), f.Name())))
	}
	must(0, fsutil.SyncDir(n.mem, s.piecesDir()))
	s.settle()
	n.start()
	s.settle()
}

// setDraining drains a node, or ends its drain.
func (s *sim) setDraining(n *node, draining bool) {
	s.recordFault("drain", "node %d: %v", n.id, draining)
	req := &kvdv1.DrainRequest{NodeId: uint64(n.id), Undo: !draining}
	s.await("a drain is refused", func() bool {
		return s.administer(s.nodes[0], func(ctx context.Context, conn grpc.ClientConnInterface) error {
			_, err := kvdv1.NewClusterClient(conn).Drain(ctx, req)
			return err
		}) == nil
	})
}

// awaitDrained waits until no piece has a copy on a node.
func (s *sim) awaitDrained(n *node) {
	isThere := func(c *kvdv1.PieceCopy) bool { return c.GetNodeId() == uint64(n.id) }
	s.await(fmt.Sprintf("node %d keeps its copies", n.id), func() bool {
		pieces, ok := s.pieces()
		return ok && !slices.ContainsFunc(pieces, func(p *kvdv1.Piece) bool { return slices.ContainsFunc(p.Copies, isThere) })
	})
}

// sweepCopies has every node delete its garbage.
func (s *sim) sweepCopies() {
	for _, n := range s.live() {
		s.startTask(n, sweepTask)
		s.settle()
	}
	s.drain()
}

// blackout cuts the power of all nodes as soon as a write is acknowledged.
func (s *sim) blackout(*node) {
	op := s.save()
	s.recordFault("crash all", "")
	for _, n := range s.nodes {
		n.crash(false)
	}
	s.repair()
	s.requireValue(op)
}

// holderDies kills either holder of a piece while it gets chunks, or before it has confirmed them.
func (s *sim) holderDies(*node) {
	a, _ := pick(s, s.idle())
	op := s.beginSave(a)
	methods := []string{
		kvdv1.Holder_Write_FullMethodName, kvdv1.Holder_Forward_FullMethodName, kvdv1.Copies_Confirm_FullMethodName,
	}
	c := s.intercept(methods...)
	for skip := s.rnd.IntN(6); c != nil && skip > 0; skip-- {
		s.deliverRequest(c)
		c = s.intercept(methods...)
	}
	if c != nil {
		if s.chance(2) {
			s.deliverRequest(c)
		}
		s.recordFault("holder dies", "node %d, at %s", c.to, c.short())
		s.node(c.to).crash(s.chance(2))
	}
	s.endSave(op)
	s.requireValue(op)
}

// uncommittedRecord keeps the record of a new piece from being committed. No file may appear meanwhile,
// because nothing would keep a sweeper from deleting it.
func (s *sim) uncommittedRecord(*node) {
	a, _ := pick(s, s.idle())
	op := s.beginSave(a)
	if c := s.intercept(kvdv1.Pieces_Open_FullMethodName); c != nil {
		s.held = isRaft
		s.drain()
		blob := c.request[0].(*kvdv1.OpenPieceRequest).GetBlobId()
		for _, n := range s.nodes {
			if slices.ContainsFunc(n.files(), func(f piece.File) bool { return slices.Equal(f.Blob[:], blob) }) {
				s.violation("node %d has a file of a piece that is not committed", n.id)
			}
		}
	}
	s.endSave(op)
}

// unsealedCommit makes a writer believe that one of its pieces is sealed. Its commit must fail.
func (s *sim) unsealedCommit(*node) {
	a, _ := pick(s, s.idle())
	op := s.beginSave(a)
	c := s.intercept(kvdv1.Pieces_Seal_FullMethodName)
	forged := c != nil && c.request[0].(*kvdv1.SealPieceRequest).GetSize() > 0
	if forged {
		s.recordFault("forged seal", "client %d", a.id)
		s.takeRequest(c)
		c.in <- item{m: &kvdv1.PieceResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED}}
	}
	s.held = nil
	s.awaitResult(op)
	if forged && op.Outcome == history.OK {
		s.violation("put(%s) committed a piece that was not sealed", op.Key)
	}
}

// lateOpen repeats the request that opened a piece, after the piece has been sealed.
func (s *sim) lateOpen(leader *node) {
	a, _ := pick(s, s.idle())
	op := s.beginSave(a)
	open := s.intercept(kvdv1.Pieces_Open_FullMethodName)
	if open != nil && s.intercept(kvdv1.KV_Put_FullMethodName) != nil {
		s.recordFault("late open", "client %d", a.id)
		_ = s.administer(leader, func(ctx context.Context, conn grpc.ClientConnInterface) error {
			return conn.Invoke(ctx, open.method, proto.Clone(open.request[0]), &kvdv1.PieceResponse{})
		}) // only its effect matters
	}
	s.endSave(op)
	s.requireValue(op)
}

// wrongRead makes a partner get other bytes than the first holder has verified, as a late READ would.
func (s *sim) wrongRead(*node) {
	a, _ := pick(s, s.idle())
	op := s.beginSave(a)
	if c := s.intercept(kvdv1.Holder_Forward_FullMethodName); c != nil {
		s.recordFault("wrong READ", "node %d", c.to)
		if req := c.request[0].(*kvdv1.ForwardChunksRequest); len(req.Data) > 0 {
			req.Data[len(req.Data)/2] ^= 1
		} else {
			req.Offset += 8
		}
	}
	s.endSave(op)
}

// fullBuffers has all clients write at once, on hosts that are each other's partners, while no drive
// completes a write.
func (s *sim) fullBuffers(*node) {
	s.held = func(p *packet) bool { return strings.HasPrefix(p.label, driveLabel) }
	var ops []*history.Op
	for a := range s.idleInTurn() {
		ops = append(ops, s.beginSave(a))
	}
	s.tickUntil(4*electionTicks, func() bool { return false })
	for _, op := range ops {
		s.endSave(op)
	}
}

// sweepDuringRepair sweeps all nodes at each stage of moving a piece off a draining holder.
func (s *sim) sweepDuringRepair(leader *node) {
	op := s.save()
	holder, _ := pick(s, s.holdersOf(op))
	s.setDraining(holder, true)
	s.held = func(p *packet) bool { return strings.HasPrefix(p.label, driveLabel) }
	s.startTask(leader, repairTask)
	for range 8 {
		s.healthyTick()
		s.sweepCopies()
	}
	s.held = nil
	for range 200 {
		s.runUntil(func() bool { return s.chance(10) })
		s.read()
		n, _ := pick(s, s.nodes)
		s.startTask(n, sweepTask)
		s.settle()
	}
	s.awaitDrained(holder)
	s.setDraining(holder, false)
	s.requireValue(op)
}

// staleSweeper deposes the leader n without its knowledge. It then gets copies that its own replica has
// never heard of, and sweeps.
func (s *sim) staleSweeper(n *node) {
	s.recordFault("stale sweeper", "node %d", n.id)
	deaf := func(p *packet) bool { return isRaft(p) && (p.from == n.id || p.to == n.id) }
	s.held = deaf
	n.tick = s.clock.Now().Add(math.MaxInt64)
	for _, a := range s.clients {
		s.cut(a.id, n.id)
	}
	s.tickUntil(20*electionTicks, func() bool { return s.leader(s.queueShard(), n) != nil })
	var ops []*history.Op
	for a := range s.idleInTurn() {
		ops = append(ops, s.beginSave(a))
	}
	for _, op := range ops {
		s.awaitResult(op)
	}
	s.sweepCopies()
	s.held = nil
	n.tick = s.clock.Now()
}

// partnersDrain drains both holders of a committed value while another is being written, and then takes
// their drives away.
func (s *sim) partnersDrain(*node) {
	a, _ := pick(s, s.idle())
	committed := s.beginSave(a)
	s.endSave(committed)
	holders := s.holdersOf(committed)
	open := s.beginSave(a)
	s.intercept([]string{kvdv1.Pieces_Seal_FullMethodName, kvdv1.KV_Put_FullMethodName}[s.rnd.IntN(2)])
	for _, n := range holders {
		s.setDraining(n, true)
	}
	s.endSave(open)
	for _, n := range holders {
		s.awaitDrained(n)
	}
	for _, n := range holders {
		s.loseDrive(n)
	}
	s.checkDurable()
	s.requireValue(committed)
	s.requireValue(open)
	for _, n := range holders {
		s.setDraining(n, false)
	}
}

// holdersLost destroys both copies of a checkpoint's piece after the job has marked the checkpoint as
// complete and deleted the previous one. The bucket must keep that, and a rollback must return to it.
func (s *sim) holdersLost(*node) {
	if !s.flush() {
		return
	}
	// A rollback is not linearizable, so the history ends up without this scenario.
	defer func(ops []*history.Op) { s.ops = ops }(slices.Clone(s.ops))
	previous := s.save()
	s.flush()
	lost := s.save()
	marker := s.try(s.clients[0], &history.Op{Kind: history.Put, Key: s.freshKey(), Size: 64})
	s.complete(history.Del, previous.Key)

	s.drivesLost = true
	defer func() { s.drivesLost = false }()
	for _, n := range s.holdersOf(lost) {
		s.loseDrive(n)
	}
	s.bucket.blocked = false
	checkBucket := func() {
		if s.bucket.valueOf(previous.Key) != previous.Value || s.bucket.valueOf(marker.Key) != 0 {
			s.violation("the bucket got a change that follows the lost value of %s", lost.Key)
		}
	}
	plan := &kvdv1.RollbackPlan{}
	s.await("the loss is not noticed", func() bool {
		checkBucket()
		plan = s.rollBack(&kvdv1.RollbackRequest{})
		return plan.GetChanges() > 0
	})
	s.await("writes are still accepted", func() bool {
		op := s.try(s.clients[0], &history.Op{Kind: history.Put, Key: marker.Key, Size: 64})
		return strings.Contains(op.Err, "--rollback")
	})
	if op := s.try(s.clients[0], &history.Op{Kind: history.Flush}); !strings.Contains(op.Err, lost.Key) {
		s.violation("a flush does not name the lost key %s: %s", lost.Key, op.Err)
	}
	checkBucket()

	s.await("the rollback is refused", func() bool {
		plan = s.rollBack(&kvdv1.RollbackRequest{From: plan.GetFrom(), Through: plan.GetThrough()})
		return plan.GetDone()
	})
	fenced := s.await("an earlier client is not fenced", func() bool {
		op := s.try(s.clients[0], &history.Op{Kind: history.Put, Key: marker.Key, Size: 64})
		return strings.Contains(op.Err, "is fenced")
	})
	if !fenced {
		return // After a violation, nothing would wait for the new clients to connect.
	}
	s.reopenClients()
	s.await("the loss cannot be acknowledged", s.acknowledgeLoss)
	s.flush()
	checkBucket()
	s.requireValue(previous)
	s.requireValue(&history.Op{Key: lost.Key})
	s.requireValue(&history.Op{Key: marker.Key})
	s.complete(history.Del, previous.Key)
	s.flush()
}

// reopenClients gives each actor a new client, as the restart of a job does.
func (s *sim) reopenClients() {
	for _, a := range s.clients {
		s.await("a client stays busy", a.idle)
		a.dialed.Store(false)
		a.reopen <- struct{}{}
		s.settle()
		s.await("a client cannot connect", a.idle)
	}
}

// rollBack sends a request to the leader of the namespace's shard. It returns nil if that fails.
func (s *sim) rollBack(req *kvdv1.RollbackRequest) (plan *kvdv1.RollbackPlan) {
	req.NamespaceId = writableID
	if leader := s.leader(s.queueShard(), nil); leader != nil {
		_ = s.administer(leader, func(ctx context.Context, conn grpc.ClientConnInterface) (err error) {
			plan, err = kvdv1.NewWriteBackClient(conn).Rollback(ctx, req)
			return err
		})
	}
	return plan
}

// acknowledgeLoss reports whether the leader of the namespace's shard has accepted the acknowledgment.
func (s *sim) acknowledgeLoss() bool {
	leader := s.leader(s.queueShard(), nil)
	return leader != nil && s.administer(leader, func(ctx context.Context, conn grpc.ClientConnInterface) error {
		_, err := kvdv1.NewWriteBackClient(conn).AcknowledgeLoss(ctx, &kvdv1.AcknowledgeLossRequest{NamespaceId: writableID})
		return err
	}) == nil
}
