package peer

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc/mem"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/raft"
)

const (
	// defaultQueueBytes is the default of Config.QueueBytes.
	defaultQueueBytes = 128 << 20
	// minQueueBytes is the minimum size of one peer's send queue, however many peers share
	// Config.QueueBytes.
	minQueueBytes = 2 << 20
	// maxBatchBytes is the size at which a batch of Raft messages takes no further messages.
	maxBatchBytes = 128 << 10
)

// A sender holds the outgoing Raft messages for one node. It has two queues, each sent over its own
// connection: control for heartbeats and votes, and entries for everything else. On a congested
// network, log entries can wait in socket buffers for seconds, and heartbeats that waited behind
// them would cause elections.
type sender struct {
	to      raft.NodeID
	entries *sendQueue
	control *sendQueue
	retry   syncutil.Signal // signaled to cut the reconnection backoff short

	used    atomic.Bool // set if the entries queue has had messages since the last probe
	stalled atomic.Bool // set while the connection for entries delivers nothing
}

func newSender(to raft.NodeID) *sender {
	return &sender{to: to, entries: newSendQueue(), control: newSendQueue(), retry: syncutil.NewSignal()}
}

// queueFor returns the queue for a message. Acknowledgments of entries use the entries queue, so
// that they can share a write with the entries that travel in the same direction.
func (s *sender) queueFor(m raft.GroupMessage) *sendQueue {
	switch m.Message.GetType() {
	case raftpb.MsgHeartbeat, raftpb.MsgHeartbeatResp,
		raftpb.MsgPreVote, raftpb.MsgPreVoteResp, raftpb.MsgVote, raftpb.MsgVoteResp:
		return s.control
	}
	return s.entries
}

// enqueue appends each message to the queue for its type, and returns the number that it dropped
// because a queue had reached the limit in bytes. While the connection for entries is stalled, it
// discards heartbeats and votes without counting them.
func (s *sender) enqueue(msgs []raft.GroupMessage, limit int) (dropped int) {
	for len(msgs) > 0 {
		queue := s.queueFor(msgs[0])
		n := 1
		for n < len(msgs) && s.queueFor(msgs[n]) == queue {
			n++
		}
		if queue == s.entries {
			s.used.Store(true)
		}
		if queue == s.entries || !s.stalled.Load() {
			dropped += queue.enqueue(msgs[:n], limit)
		}
		msgs = msgs[n:]
	}
	return dropped
}

// A sendQueue holds the encoded messages that are waiting to be sent on one stream.
type sendQueue struct {
	wake syncutil.Signal // signaled when there is something to send

	mu struct {
		sync.Mutex
		queue     []mem.BufferSlice // messages waiting to be sent, as returned by encode
		bytes     int
		heartbeat *kvdv1.NodeHeartbeat // nil if no heartbeat is pending
	}
}

func newSendQueue() *sendQueue { return &sendQueue{wake: syncutil.NewSignal()} }

func (q *sendQueue) setHeartbeat(hb raft.NodeHeartbeat) {
	q.mu.Lock()
	q.mu.heartbeat = &kvdv1.NodeHeartbeat{Boot: hb.Boot}
	q.mu.Unlock()
	q.wake.Notify()
}

// enqueue appends msgs to the queue and returns the number that it dropped. Messages with entries
// are dropped once the queue reaches the given limit in bytes. Other messages may fill it to twice
// the limit, so that bulk data cannot displace acknowledgments.
func (q *sendQueue) enqueue(msgs []raft.GroupMessage, limit int) (dropped int) {
	q.mu.Lock()
	queued := q.mu.bytes
	q.mu.Unlock()
	encoded := make([]mem.BufferSlice, 0, 4)
	size := 0
	for len(msgs) > 0 {
		if n := queued + size; n >= 2*limit || (n >= limit && len(msgs[0].Message.GetEntries()) > 0) {
			msgs, dropped = msgs[1:], dropped+1
			continue
		}
		b, n := encode(msgs, min(maxBatchBytes, limit-queued-size))
		msgs = msgs[n:]
		size += b.Len()
		encoded = append(encoded, b)
	}
	q.mu.Lock()
	q.mu.queue = append(q.mu.queue, encoded...)
	q.mu.bytes += size
	q.mu.Unlock()
	q.wake.Notify()
	return dropped
}

// take dequeues pending messages and returns them as an encoded RaftBatch. It returns nil if there
// is nothing to send.
func (q *sendQueue) take() mem.BufferSlice {
	q.mu.Lock()
	defer q.mu.Unlock()
	size, n := 0, 0
	for n < len(q.mu.queue) && (n == 0 || size < maxBatchBytes) {
		size += q.mu.queue[n].Len()
		n++
	}
	if n == 0 && q.mu.heartbeat == nil {
		return nil
	}
	batch := slices.Concat(q.mu.queue[:n]...)
	if q.mu.heartbeat != nil {
		batch = append(batch, must(protoalias.Marshal(&kvdv1.RaftBatch{Heartbeat: q.mu.heartbeat}))...)
	}
	q.mu.heartbeat = nil
	clear(q.mu.queue[:n]) // the array would otherwise keep sent messages alive
	q.mu.queue = q.mu.queue[n:]
	q.mu.bytes -= size
	if len(q.mu.queue) == 0 {
		q.mu.queue, q.mu.bytes = nil, 0
	}
	return batch
}

func (q *sendQueue) clear() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.mu.queue = nil
	q.mu.bytes = 0
	q.mu.heartbeat = nil
}

// backOff sleeps for duration d. If the peer is reported to be up in the meantime, backOff returns
// true immediately.
func (s *sender) backOff(ctx context.Context, d time.Duration) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-s.retry:
		return true
	case <-t.C:
	case <-ctx.Done():
	}
	return false
}
