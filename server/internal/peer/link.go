package peer

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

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
	// maxBatchBytes is the size at which a batch takes no further messages. Receive copies any
	// message that is a small part of its batch, so a low limit keeps large messages from being
	// copied.
	maxBatchBytes = 32 << 10

	messagesField = 3 // RaftBatch.messages
	groupField    = 1 // GroupMessage.group
	messageField  = 2 // GroupMessage.message
	quiesceField  = 3 // GroupMessage.quiesce
)

// link is the send queue for one node.
type link struct {
	to    raft.NodeID
	wake  chan struct{} // signaled when there is something to send
	retry chan struct{} // signaled to cut the reconnection backoff short

	mu struct {
		sync.Mutex
		queue     []mem.BufferSlice // results of encode
		bytes     int
		heartbeat *kvdv1.NodeHeartbeat // nil if no heartbeat is pending
	}
}

func newLink(to raft.NodeID) *link {
	return &link{to: to, wake: make(chan struct{}, 1), retry: make(chan struct{}, 1)}
}

func notify(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

func (l *link) setHeartbeat(hb raft.NodeHeartbeat) {
	l.mu.Lock()
	l.mu.heartbeat = &kvdv1.NodeHeartbeat{Boot: hb.Boot}
	l.mu.Unlock()
	notify(l.wake)
}

// encode returns an encoded RaftBatch that holds only m. Concatenating encoded batches merges them.
// The result shares the data of large entries, which is immutable.
func encode(m raft.GroupMessage) mem.BufferSlice {
	message := mustMarshal(m.Message)
	if len(message) == 0 {
		message = mem.BufferSlice{mem.SliceBuffer(nil)}
	}
	size := uint64(message.Len())
	// The envelope is encoded by hand because most messages are so small that it would otherwise
	// cost more than the message itself.
	var scratch [32]byte
	inner := appendHeader(scratch[:0], groupField, protowire.VarintType, uint64(m.Group))
	inner = appendHeader(inner, quiesceField, protowire.VarintType, m.Quiesce)
	inner = appendHeader(inner, messageField, protowire.BytesType, size)
	// Copying the first buffer is cheap, because large entry data is always in a later one.
	first := message[0].ReadOnlyData()
	b := make([]byte, 0, 8+len(inner)+len(first))
	b = appendHeader(b, messagesField, protowire.BytesType, uint64(len(inner))+size)
	message[0] = mem.SliceBuffer(append(append(b, inner...), first...))
	return message
}

// appendHeader appends a field's tag, followed by its value or length.
func appendHeader(b []byte, field protowire.Number, t protowire.Type, v uint64) []byte {
	return protowire.AppendVarint(protowire.AppendTag(b, field, t), v)
}

func mustMarshal(m proto.Message) mem.BufferSlice {
	b, err := protoalias.Marshal(m)
	if err != nil {
		panic(fmt.Sprintf("peer: encode raft message: %v", err))
	}
	return b
}

// enqueue appends msgs to the queue and returns the number that it dropped. Messages with entries
// are dropped once the queue holds limit bytes. Others may fill it to twice that, so that bulk data
// cannot displace heartbeats, votes and acknowledgments.
func (l *link) enqueue(msgs []raft.GroupMessage, limit int) (dropped int) {
	l.mu.Lock()
	queued := l.mu.bytes
	l.mu.Unlock()
	encoded := make([]mem.BufferSlice, 0, len(msgs))
	size := 0
	for _, m := range msgs {
		if n := queued + size; n >= 2*limit || n >= limit && len(m.Message.GetEntries()) > 0 {
			continue
		}
		b := encode(m)
		size += b.Len()
		encoded = append(encoded, b)
	}
	l.mu.Lock()
	l.mu.queue = append(l.mu.queue, encoded...)
	l.mu.bytes += size
	l.mu.Unlock()
	notify(l.wake)
	return len(msgs) - len(encoded)
}

// take removes an encoded RaftBatch from the queue. It returns nil if there is nothing to send.
func (l *link) take() mem.BufferSlice {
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
		batch = append(batch, mustMarshal(&kvdv1.RaftBatch{Heartbeat: l.mu.heartbeat})...)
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

func (l *link) clear() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.queue, l.mu.bytes, l.mu.heartbeat = nil, 0, nil
}

// backOff waits for d. It returns true early if the peer is reported to be up.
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
