package peer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/raft"
)

const (
	minBackoff = 50 * time.Millisecond
	maxBackoff = time.Second
	// stableAfter is how long a stream must last to reset the reconnection delay to minBackoff.
	stableAfter = 5 * time.Second
	// controlBufferBytes is the size of gRPC's write buffer on the connection for heartbeats and
	// votes.
	controlBufferBytes = 16 << 10
)

// run keeps the streams to the peer open until ctx is canceled or the peer leaves the cluster.
func (t *Transport) run(ctx context.Context, snd *sender) {
	delay := backoff.Backoff{Min: minBackoff, Max: maxBackoff}
	var lastLogged string
	for ctx.Err() == nil && !t.dropIfGone(snd) {
		opened := time.Now()
		err := t.stream(ctx, snd)
		if ctx.Err() != nil {
			return
		}
		snd.entries.clear()
		snd.control.clear()
		t.cfg.OnUnreachable(snd.to)
		t.cfg.Members.StreamEnded(ctx, snd.to, opened, err)
		if msg := fmt.Sprint(err); msg != lastLogged {
			t.cfg.Logger.Warn("message stream to peer ended", "peer", uint64(snd.to), "err", err)
			lastLogged = msg
		}
		if time.Since(opened) > stableAfter {
			delay.Reset()
			lastLogged = ""
		}
		if snd.backOff(ctx, delay.Next()) {
			delay.Reset()
		}
	}
}

// stream opens one stream for each of the sender's two queues, and sends their messages until
// either stream fails. A cache node takes no part in Raft, so a single stream to or from it suffices.
func (t *Transport) stream(ctx context.Context, snd *sender) error {
	// Another node may have taken over the peer's address, so connections from ConnTo name the
	// intended node in each RPC for the receiver to check. A Raft stream's handshake already names
	// that node, so the stream can use a connection without the check.
	shared, err := t.uncheckedConn(snd.to)
	if err != nil {
		return err
	}
	var control sync.WaitGroup
	defer control.Wait()
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	entries, err := t.open(ctx, shared, snd.to)
	if err != nil {
		return err
	}
	if t.carriesRaft(snd.to) {
		control.Go(func() { fail(t.streamControl(ctx, snd, shared)) })
		if conn, ok := shared.(*grpc.ClientConn); ok {
			control.Go(func() { t.watchEntries(ctx, snd, conn) })
		}
	}
	fail(t.sendLoop(ctx, snd.entries, entries))
	return context.Cause(ctx)
}

// carriesRaft reports whether this node and the given one can exchange Raft messages.
func (t *Transport) carriesRaft(to raft.NodeID) bool {
	const cache = kvdv1.Role_ROLE_CACHE
	return t.cfg.Members.Self().GetRole() != cache && t.cfg.Members.Node(uint64(to)).GetRole() != cache
}

// streamControl sends the queued heartbeats and votes until the stream fails. It opens a connection
// of its own, to the same address as the connection that carries log entries.
func (t *Transport) streamControl(ctx context.Context, snd *sender, shared grpc.ClientConnInterface) error {
	// In simulation tests, shared is not a gRPC connection and has no buffers in which heartbeats
	// and votes could wait behind Raft log entries, so no second connection is opened.
	conn := shared
	if c, ok := shared.(*grpc.ClientConn); ok {
		own, err := t.NewConn(strings.TrimPrefix(c.Target(), targetScheme), grpc.WithWriteBufferSize(controlBufferBytes))
		if err != nil {
			return err
		}
		defer func() { _ = own.Close() }()
		conn = own
	}
	s, err := t.open(ctx, conn, snd.to)
	if err != nil {
		return err
	}
	return t.sendLoop(ctx, snd.control, s)
}

// An outStream is an open Raft stream.
type outStream struct {
	kvdv1.Peer_RaftClient
	ended chan error // receives the error that ended the stream; Send reports only io.EOF
}

// open opens a stream and sends its handshake.
func (t *Transport) open(ctx context.Context, conn grpc.ClientConnInterface, to raft.NodeID) (outStream, error) {
	rpc, err := kvdv1.NewPeerClient(conn).Raft(ctx, NoRetryBuffer, grpc.ForceCodecV2(protoalias.Codec))
	if err != nil {
		return outStream{}, err
	}
	s := outStream{rpc, make(chan error, 1)}
	t.wg.Go(func() { s.ended <- s.RecvMsg(&kvdv1.RaftAck{}) })
	receiver := t.cfg.Members.Node(uint64(to))
	handshake := &kvdv1.RaftBatch{From: t.cfg.Members.Self(), ToIncarnation: receiver.GetIncarnation()}
	if err := s.Send(handshake); err != nil {
		return outStream{}, cmp.Or(<-s.ended, err)
	}
	return s, nil
}

// sendLoop sends the messages that are queued on q until the stream ends.
func (t *Transport) sendLoop(ctx context.Context, q *sendQueue, s outStream) error {
	ticker := time.NewTicker(clockInterval)
	defer ticker.Stop()
	stamps := stamper{cfg: &t.cfg, clockDue: true}
	for {
		for batch := stamps.add(q.take()); batch != nil; batch = stamps.add(q.take()) {
			if err := s.SendMsg(batch); err != nil {
				return <-s.ended
			}
		}
		select {
		case <-q.wake:
		case <-ticker.C:
			stamps.clockDue = true
		case err := <-s.ended:
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// Handler consumes the messages received from peers. It is implemented by *raft.Host.
type Handler interface {
	Heartbeat(from raft.NodeID, hb raft.NodeHeartbeat)
	Step([]raft.GroupMessage)
}

// Receive passes the messages of an incoming stream to h until the stream ends, and calls onBatch
// for every batch. The caller must have read the first batch and verified the sender's identity.
// The server must use protoalias.Codec.
func Receive(s kvdv1.Peer_RaftServer, from, to uint64, h Handler, onBatch func(Stamp)) error {
	var (
		encoded [][]byte
		hb      *kvdv1.NodeHeartbeat
		stamp   Stamp
	)
	split := protoalias.FieldFunc(func(number protowire.Number, b []byte) error {
		switch number {
		case messagesField:
			encoded = append(encoded, b)
		case stampField:
			return stamp.decode(b)
		case heartbeatField:
			hb = &kvdv1.NodeHeartbeat{}
			return proto.Unmarshal(b, hb)
		}
		return nil
	})
	for {
		clear(encoded)
		encoded = encoded[:0]
		hb = nil
		stamp = Stamp{}
		err := s.RecvMsg(split)
		if errors.Is(err, io.EOF) {
			return s.SendAndClose(&kvdv1.RaftAck{})
		}
		if err != nil {
			return err
		}
		onBatch(stamp)
		if hb != nil {
			h.Heartbeat(raft.NodeID(from), raft.NodeHeartbeat{Boot: hb.GetBoot()})
		}
		msgs := make([]raft.GroupMessage, 0, len(encoded))
		for _, b := range encoded {
			gm, err := decode(b)
			if err != nil {
				return status.Errorf(codes.InvalidArgument,
					"failed to decode message for group %d from node %d: %v", gm.Group, from, err)
			}
			m := gm.Message
			if m.GetFrom() != from || m.GetTo() != to {
				return status.Errorf(codes.InvalidArgument,
					"stream from node %d carried a misaddressed Raft message from node %d to node %d", from, m.GetFrom(), m.GetTo())
			}
			if m.GetType() == raftpb.MessageType_MsgSnap {
				return status.Errorf(codes.InvalidArgument,
					"node %d sent a snapshot in the Raft message stream instead of a snapshot stream", from)
			}
			msgs = append(msgs, gm)
		}
		if len(msgs) > 0 {
			h.Step(msgs)
		}
	}
}
