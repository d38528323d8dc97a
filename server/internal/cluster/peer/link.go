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
	"github.com/kvd-io/kvd/internal/protoalias"
	"github.com/kvd-io/kvd/raft"
)

const (
	// defaultQueueBytes is the default of Config.QueueBytes.
	defaultQueueBytes = 128 << 20
	// minLinkBytes is the minimum size of one peer's send queue, however many peers share
	// Config.QueueBytes.
	minLinkBytes = 2 << 20
	// maxBatchBytes is the size at which a batch takes no further messages.
	maxBatchBytes = 128 << 10
)

// A link holds the messages for one node, in two lanes with a connection each. Entries may wait for
// seconds on a congested network, in buffers where nothing can overtake them. Heartbeats behind them
// would cause elections.
type link struct {
	to      raft.NodeID
	entries *lane
	control *lane
	retry   chan struct{} // signaled to cut the reconnection backoff short

	used    atomic.Bool // the entries lane has had messages since the last probe
	stalled atomic.Bool // see Transport.watchEntries
}

func newLink(to raft.NodeID) *link {
	return &link{to: to, entries: newLane(), control: newLane(), retry: make(chan struct{}, 1)}
}

// laneOf returns the lane for a message. Acknowledgments of entries stay with the entries, because
// they can then share a write.
func (l *link) laneOf(m raft.GroupMessage) *lane {
	switch m.Message.GetType() {
	case raftpb.MsgHeartbeat, raftpb.MsgHeartbeatResp,
		raftpb.MsgPreVote, raftpb.MsgPreVoteResp, raftpb.MsgVote, raftpb.MsgVoteResp:
		return l.control
	}
	return l.entries
}

// enqueue is lane.enqueue for messages of any kind.
func (l *link) enqueue(msgs []raft.GroupMessage, limit int) (dropped int) {
	for len(msgs) > 0 {
		lane := l.laneOf(msgs[0])
		n := 1
		for n < len(msgs) && l.laneOf(msgs[n]) == lane {
			n++
		}
		if lane == l.entries {
			l.used.Store(true)
		}
		if lane == l.entries || !l.stalled.Load() {
			dropped += lane.enqueue(msgs[:n], limit)
		}
		msgs = msgs[n:]
	}
	return dropped
}

// A lane is the send queue of one stream.
type lane struct {
	wake chan struct{} // signaled when there is something to send

	mu struct {
		sync.Mutex
		queue     []mem.BufferSlice // messages waiting to be sent, as returned by encode
		bytes     int
		heartbeat *kvdv1.NodeHeartbeat // nil if no heartbeat is pending
	}
}

func newLane() *lane { return &lane{wake: make(chan struct{}, 1)} }

func notify(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

func (l *lane) setHeartbeat(hb raft.NodeHeartbeat) {
	l.mu.Lock()
	l.mu.heartbeat = &kvdv1.NodeHeartbeat{Boot: hb.Boot}
	l.mu.Unlock()
	notify(l.wake)
}

// enqueue appends msgs to the queue and returns the number that it dropped. Messages with entries
// are dropped once the queue reaches the given limit in bytes. Other messages may fill it to twice
// the limit, so that bulk data cannot displace acknowledgments.
func (l *lane) enqueue(msgs []raft.GroupMessage, limit int) (dropped int) {
	l.mu.Lock()
	queued := l.mu.bytes
	l.mu.Unlock()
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
	l.mu.Lock()
	l.mu.queue = append(l.mu.queue, encoded...)
	l.mu.bytes += size
	l.mu.Unlock()
	notify(l.wake)
	return dropped
}

// take dequeues pending messages and returns them as an encoded RaftBatch. It returns nil if there
// is nothing to send.
func (l *lane) take() mem.BufferSlice {
	l.mu.Lock()
	defer l.mu.Unlock()
	size, n := 0, 0
	for n < len(l.mu.queue) && (n == 0 || size < maxBatchBytes) {
		size += l.mu.queue[n].Len()
		n++
	}
	if n == 0 && l.mu.heartbeat == nil {
		return nil
	}
	batch := slices.Concat(l.mu.queue[:n]...)
	if l.mu.heartbeat != nil {
		batch = append(batch, must(protoalias.Marshal(&kvdv1.RaftBatch{Heartbeat: l.mu.heartbeat}))...)
	}
	l.mu.heartbeat = nil
	clear(l.mu.queue[:n]) // the array would otherwise keep sent messages alive
	l.mu.queue = l.mu.queue[n:]
	l.mu.bytes -= size
	if len(l.mu.queue) == 0 {
		l.mu.queue, l.mu.bytes = nil, 0
	}
	return batch
}

func (l *lane) clear() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.queue = nil
	l.mu.bytes = 0
	l.mu.heartbeat = nil
}

// backOff sleeps for duration d. If the peer is reported to be up in the meantime, backOff returns
// true immediately.
func (l *link) backOff(ctx context.Context, d time.Duration) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-l.retry:
		return true
	case <-t.C:
	case <-ctx.Done():
	}
	return false
}
