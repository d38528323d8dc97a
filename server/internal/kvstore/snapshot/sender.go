package snapshot

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
)

const (
	// markBytes is the interval at which a sender saves its position and running checksum in a
	// snapshot. To verify a receiver's resume position, the sender rereads the data from the
	// preceding saved position.
	markBytes = 16 << 20
	// outgoingTTL is how long the sender keeps the snapshot of an interrupted transfer open, in
	// case Raft retries.
	outgoingTTL = time.Minute
	// maxOutgoingAge is the age beyond which the snapshot of an interrupted transfer is closed
	// rather than kept for resumption. An open snapshot keeps the engine from deleting old files.
	maxOutgoingAge = time.Hour
	// maxSenders is the number of nodes that stallTimeout assumes may be sending snapshots to one
	// receiver at the same time.
	maxSenders = 32
	// maxTermEnds is the number of recent Raft terms whose last entries are sent with a snapshot,
	// so that the receiver can detect that its history has diverged.
	maxTermEnds = 16 << 10
)

// stallTimeout returns how long a receiver may accept no data before its stream is canceled; a
// stalled stream blocks all other snapshots to that node. The timeout includes the time that a
// rate-limited receiver spends on other senders.
func stallTimeout(bytesPerSecond int64) time.Duration {
	if bytesPerSecond <= 0 {
		return time.Minute
	}
	return time.Minute + maxSenders*chunkBytes*time.Second/time.Duration(bytesPerSecond)
}

// Sender sends snapshots, one at a time to each node.
type Sender struct {
	cfg     Config
	limiter limiter
	slots   sync.Map // raft.NodeID -> chan struct{}, a semaphore of size 1
	lastID  atomic.Uint64
	wg      sync.WaitGroup

	sent               *prometheus.CounterVec
	sentBytes, resumed prometheus.Counter

	mu struct {
		sync.Mutex
		retained []*outgoing // interrupted transfers that may be resumed, oldest first
	}
}

// outgoing is a snapshot being sent to one node, possibly over several streams.
type outgoing struct {
	id          uint64
	to          raft.NodeID
	group       Group
	sm          *fsm.StateMachine
	snap        *engine.Snapshot
	opened      time.Time
	interrupted time.Time  // when the transfer was last interrupted; zero if never
	marks       []position // positions saved to verify a resumed transfer, about markBytes apart
}

// SendSnapshot implements raft.Transport.
func (s *Sender) SendSnapshot(to raft.NodeID, g raft.GroupID, m *raftpb.Message, done func(ok bool)) {
	ctx := s.cfg.Life.Context()
	if ctx.Err() != nil {
		done(false)
		return
	}
	v, _ := s.slots.LoadOrStore(to, make(chan struct{}, 1))
	slot := v.(chan struct{})
	s.wg.Go(func() {
		select {
		case slot <- struct{}{}:
		case <-ctx.Done():
			done(false)
			return
		}
		err := s.send(ctx, to, g, m)
		<-slot
		outcome := "ok"
		if err != nil {
			outcome = "failed"
		}
		s.sent.WithLabelValues(outcome).Inc()
		// Once the failure is reported, Raft retries at the next heartbeat response. Wait here for
		// any delay that the receiver requested.
		rpcerr.Backoff(ctx, err)
		done(err == nil)
	})
}

// send makes one attempt to deliver a snapshot.
func (s *Sender) send(ctx context.Context, to raft.NodeID, g raft.GroupID, m *raftpb.Message) error {
	log := s.cfg.Logger.With("shard", uint64(g), "to", uint64(to))
	o, err := s.open(to, g)
	if err != nil {
		log.Warn("failed to open snapshot", "err", err)
		return err
	}
	err = s.stream(ctx, o, m)
	switch {
	case err == nil:
		log.Info("snapshot sent", "index", o.snap.Meta().Applied)
	case resumable(err) && ctx.Err() == nil:
		log.Warn("snapshot transfer interrupted; will resume", "err", err)
		s.retain(o)
		return err
	case errors.As(err, new(rejection)):
		log.Info("follower rejected snapshot", "err", err)
	default:
		log.Warn("failed to send snapshot", "err", err)
	}
	s.release(o, err == nil)
	return err
}

// resumable reports whether err is a transient failure that leaves the transferred data valid.
func resumable(err error) bool {
	switch status.Code(err) {
	case codes.Unavailable, codes.Canceled, codes.DeadlineExceeded, codes.Aborted:
		return true
	}
	return false
}

// open returns the snapshot to send to a follower. It reuses the snapshot of an interrupted
// transfer if that is still usable, and otherwise takes a new one.
func (s *Sender) open(to raft.NodeID, g raft.GroupID) (*outgoing, error) {
	group, sm := s.cfg.Replicas.Group(g)
	if sm == nil {
		return nil, errNoReplica
	}
	s.sweep()
	s.mu.Lock()
	retained := extract(&s.mu.retained, func(o *outgoing) bool { return o.to == to && o.sm == sm })
	s.mu.Unlock()
	for _, o := range retained { // at most one
		// To reuse the snapshot, the Raft log must still have all entries that follow it. The
		// snapshot must also cover everything before the latest membership change: the follower may
		// have been removed and added again, and its new replica must not lack entries that the old
		// one acknowledged.
		if st := group.Status(); max(st.FirstIndex, st.ConfigID) <= o.snap.Meta().Applied+1 {
			return o, nil
		}
		s.release(o, false)
	}
	snap, err := sm.Store.OpenSnapshot()
	if err != nil {
		return nil, err
	}
	if snap.Meta().Applied == 0 {
		return nil, errors.Join(errors.New("cannot send a snapshot of an empty replica"), snap.Close())
	}
	group.KeepLog(to, snap.Meta().Applied)
	return &outgoing{id: s.lastID.Add(1), to: to, group: group, sm: sm, snap: snap, opened: s.cfg.Clock.Now()}, nil
}

// retain saves an interrupted transfer for Raft's next attempt.
func (s *Sender) retain(o *outgoing) {
	o.interrupted = s.cfg.Clock.Now()
	s.mu.Lock()
	s.mu.retained = append(s.mu.retained, o)
	s.mu.Unlock()
	s.sweep()
}

func (s *Sender) sweep() { s.trim(maxRetained) }

func (s *Sender) close() {
	s.wg.Wait()
	s.trim(0)
}

// trim discards the snapshots kept for interrupted transfers that can no longer be resumed. If more
// than the given limit remain, it also discards the oldest.
func (s *Sender) trim(limit int) {
	now := s.cfg.Clock.Now()
	s.mu.Lock()
	drop := extract(&s.mu.retained, func(o *outgoing) bool {
		return now.Sub(o.interrupted) > outgoingTTL || o.interrupted.Sub(o.opened) > maxOutgoingAge || o.sm.Closed()
	})
	excess := max(len(s.mu.retained)-limit, 0)
	drop = append(drop, s.mu.retained[:excess]...)
	s.mu.retained = slices.Delete(s.mu.retained, 0, excess)
	s.mu.Unlock()
	for _, o := range drop {
		s.release(o, false)
	}
}

func (s *Sender) release(o *outgoing, delivered bool) {
	o.group.ReleaseLog(o.to, delivered)
	if err := o.snap.Close(); err != nil {
		s.cfg.Logger.Warn("failed to close snapshot", "shard", o.sm.ID, "err", err)
	}
}

// stream sends the part of snapshot o that the receiver does not have yet.
func (s *Sender) stream(ctx context.Context, o *outgoing, m *raftpb.Message) error {
	conn := s.cfg.Dialer.ConnTo(uint64(o.to))
	client := kvdv1.NewPeerClient(conn)
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	timeout := stallTimeout(s.cfg.Rate)
	stalled := time.AfterFunc(timeout, cancel)
	defer stalled.Stop()

	from, err := s.resumePosition(ctx, client, o)
	if err != nil {
		return err
	}
	header, err := s.header(o, m, from)
	if err != nil {
		return err
	}
	rpc, err := client.Snapshot(ctx, peer.NoRetryBuffer)
	if err != nil {
		return err
	}
	if err = rpc.Send(&kvdv1.SnapshotChunk{Header: header}); err == nil {
		err = o.chunks(from, func(c *kvdv1.SnapshotChunk) error {
			n := payloadBytes(c)
			stalled.Stop() // waiting for this node's rate limit is not a stall of the receiver
			if err := s.limiter.wait(ctx, n); err != nil {
				return status.FromContextError(err).Err()
			}
			stalled.Reset(timeout)
			if err := rpc.Send(c); err != nil {
				return err
			}
			s.sentBytes.Add(float64(n))
			return nil
		})
	}
	// Send returns io.EOF if the receiver ended the stream. CloseAndRecv then returns the cause.
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	stalled.Reset(timeout)
	ack, err := rpc.CloseAndRecv()
	if err != nil {
		return err
	}
	if !ack.GetInstalled() {
		return rejection(ack.GetRejectReason())
	}
	if from.Items > 0 {
		s.resumed.Inc()
	}
	return nil
}

// header returns the first message of a snapshot stream. It wraps Raft message m, after replacing
// m's snapshot metadata with that of snapshot o. The Raft snapshot's Data field holds only the
// total size of the keys and values.
func (s *Sender) header(o *outgoing, m *raftpb.Message, from position) (*kvdv1.SnapshotHeader, error) {
	state := o.snap.Meta()
	m.Snapshot = &raftpb.Snapshot{Metadata: &raftpb.SnapshotMetadata{
		Index: new(state.Applied), Term: new(state.AppliedTerm), ConfState: state.Conf,
	}}
	m.Snapshot.Data = binary.AppendUvarint(nil, state.Bytes)
	raw, err := proto.Marshal(m)
	if err != nil {
		return nil, fmt.Errorf("encode snapshot message: %w", err)
	}
	termEnds, err := fsm.TermEnds(o.snap, maxTermEnds)
	if err != nil {
		return nil, err
	}
	return &kvdv1.SnapshotHeader{
		From:          s.cfg.Members.Self(),
		ToIncarnation: s.cfg.Members.Node(uint64(o.to)).GetIncarnation(),
		Group:         o.sm.ID,
		Message:       raw,
		Format:        streamFormat,
		SnapshotId:    o.id,
		ResumeItems:   from.Items,
		ResumeSum:     from.Sum,
		TermEnds:      termEnds,
	}, nil
}

// resumePosition asks the receiver how much of snapshot o it already has and returns that position.
// If the receiver's data does not match o, it returns the start of the snapshot.
func (s *Sender) resumePosition(ctx context.Context, client kvdv1.PeerClient, o *outgoing) (position, error) {
	if o.interrupted.IsZero() {
		return position{}, nil
	}
	resp, err := client.SnapshotProgress(ctx, &kvdv1.SnapshotProgressRequest{
		From: s.cfg.Members.Self(), ToIncarnation: s.cfg.Members.Node(uint64(o.to)).GetIncarnation(),
		Group: o.sm.ID, SnapshotId: o.id,
	})
	if err != nil {
		return position{}, err
	}
	pos := position{resp.GetItems(), resp.GetLastKey(), resp.GetSum()}
	if ok, err := o.hasPrefix(pos); ok || err != nil {
		return pos, err
	}
	s.cfg.Logger.Warn("follower's partial snapshot does not match the snapshot being sent; restarting transfer",
		"shard", o.sm.ID, "to", uint64(o.to), "items", pos.Items)
	return position{}, nil
}

// chunks reads the snapshot's items after the given position, groups them into chunks and calls the
// send function for each. It sends the trailer last.
func (o *outgoing) chunks(from position, send func(*kvdv1.SnapshotChunk) error) error {
	pos := from.clone()
	var items []*kvdv1.SnapshotItem
	// buffered counts the bytes in items. unmarked counts the bytes sent since o.mark last saved a
	// position, from which a request to resume the transfer can be verified.
	var buffered, unmarked int
	flush := func() error {
		unmarked += buffered
		if unmarked >= markBytes {
			o.mark(pos)
			unmarked = 0
		}
		c := &kvdv1.SnapshotChunk{Items: items}
		items, buffered = nil, 0
		return send(c)
	}
	err := o.snap.ItemsAfter(from.Key, func(key, value []byte) error {
		pos.add(key, value)
		items = append(items, &kvdv1.SnapshotItem{Key: bytes.Clone(key), Value: bytes.Clone(value)})
		buffered += len(key) + len(value)
		if buffered >= chunkBytes {
			return flush()
		}
		return nil
	})
	if err != nil {
		return err
	}
	if err := flush(); err != nil {
		return err
	}
	return send(&kvdv1.SnapshotChunk{Trailer: &kvdv1.SnapshotTrailer{Items: pos.Items, Sum: pos.Sum}})
}

// mark saves pos as a starting point for verifying a resume position. It discards any later
// positions that a previous stream saved.
func (o *outgoing) mark(pos position) {
	o.marks = slices.DeleteFunc(o.marks, func(m position) bool { return m.Items >= pos.Items })
	o.marks = append(o.marks, pos.clone())
}

// hasPrefix reports whether the given position, including its checksum, matches a prefix of
// snapshot o. It rereads the items from the nearest saved position before it.
func (o *outgoing) hasPrefix(want position) (bool, error) {
	var pos position
	for _, m := range o.marks {
		if m.Items <= want.Items {
			pos = m.clone()
		}
	}
	if pos.Items < want.Items {
		stop := errors.New("stop iteration")
		err := o.snap.ItemsAfter(pos.Key, func(key, value []byte) error {
			pos.add(key, value)
			if pos.Items == want.Items {
				return stop
			}
			return nil
		})
		if err != nil && !errors.Is(err, stop) {
			return false, err
		}
	}
	return pos.equal(want), nil
}
