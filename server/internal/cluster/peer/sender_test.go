package peer

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
)

func takeBatch(t *testing.T, l *sendQueue) *kvdv1.RaftBatch {
	batch := &kvdv1.RaftBatch{}
	require.NoError(t, proto.Unmarshal(l.take().Materialize(), batch))
	return batch
}

// The queue is bounded, preserves order and is drained in batches.
func TestSendQueue(t *testing.T) {
	l := newSendQueue()
	message := func(group uint64, size int) raft.GroupMessage {
		return raft.GroupMessage{Group: raft.GroupID(group), Message: &raftpb.Message{Context: make([]byte, size)}}
	}
	const limit = 1000
	entries := raft.GroupMessage{Message: &raftpb.Message{Entries: []*raftpb.Entry{{Data: make([]byte, limit+1)}}}}
	require.Equal(t, 1, l.enqueue([]raft.GroupMessage{entries, entries}, limit), "only the first append fits")
	require.Zero(t, l.enqueue([]raft.GroupMessage{message(1, limit)}, limit), "other messages have a reserve")
	require.Equal(t, 1, l.enqueue([]raft.GroupMessage{message(2, 1)}, limit))
	require.Len(t, takeBatch(t, l).GetMessages(), 2)
	require.Nil(t, l.take())
	require.Zero(t, l.mu.bytes)
	for i := range uint64(10) {
		require.Zero(t, l.enqueue([]raft.GroupMessage{message(i, maxBatchBytes/3)}, defaultQueueBytes))
	}
	for next, want := uint64(0), []int{3, 3, 3, 1}; len(want) > 0; want = want[1:] {
		batch := takeBatch(t, l).GetMessages()
		require.Len(t, batch, want[0])
		for _, m := range batch {
			require.Equal(t, next, m.GetGroup())
			next++
		}
	}
	require.Zero(t, l.mu.bytes)
	require.Zero(t, l.enqueue([]raft.GroupMessage{message(1, 1)}, defaultQueueBytes))
	l.clear()
	require.Nil(t, l.take())
	require.Len(t, l.wake, 1)
}

// A heartbeat overtakes queued messages and is discarded when the stream breaks.
func TestSendHeartbeat(t *testing.T) {
	p := &Transport{}
	l := newSendQueue()
	p.mu.senders = map[raft.NodeID]*sender{2: {control: l}}
	for i := range 3 {
		require.Zero(t, l.enqueue([]raft.GroupMessage{{
			Group: 1, Message: &raftpb.Message{Context: make([]byte, maxBatchBytes)}, Quiesce: uint64(i),
		}}, defaultQueueBytes))
	}
	p.SendHeartbeat(2, raft.NodeHeartbeat{Boot: 6})
	p.SendHeartbeat(2, raft.NodeHeartbeat{Boot: 7})
	require.Len(t, l.wake, 1)
	for i := range 3 {
		b := takeBatch(t, l)
		require.Len(t, b.GetMessages(), 1)
		require.EqualValues(t, i, b.GetMessages()[0].GetQuiesce())
		require.Equal(t, i == 0, b.GetHeartbeat().GetBoot() == 7, "batch %d: %v", i, b.GetHeartbeat())
	}
	require.Nil(t, l.take())
	<-l.wake
	p.SendHeartbeat(2, raft.NodeHeartbeat{Boot: 8})
	require.Len(t, l.wake, 1, "a heartbeat alone wakes the sender")
	b := takeBatch(t, l)
	require.Empty(t, b.GetMessages())
	require.EqualValues(t, 8, b.GetHeartbeat().GetBoot())
	p.SendHeartbeat(2, raft.NodeHeartbeat{Boot: 9})
	l.clear()
	require.Nil(t, l.take())
}
