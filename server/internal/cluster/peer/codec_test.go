package peer

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
)

// encode and decode agree with the generic protobuf code.
func TestCodec(t *testing.T) {
	n := func(v uint64) *uint64 { return &v }
	var msgs []raft.GroupMessage
	for i, size := range []int{1, 300, minSharedBytes, 2} {
		msgs = append(msgs, raft.GroupMessage{Group: raft.GroupID(i), Quiesce: 1 << 63, Message: &raftpb.Message{
			Type:    raftpb.MsgApp.Enum(),
			To:      n(1),
			From:    n(2),
			Term:    n(4),
			LogTerm: n(5),
			Index:   n(1 << 40),
			Commit:  n(6),
			Entries: []*raftpb.Entry{
				{Type: raftpb.EntryNormal.Enum(), Term: n(7), Index: n(8), Data: make([]byte, size)},
				{Type: raftpb.EntryConfChangeV2.Enum(), Term: n(9), Index: n(10)},
			},
		}})
	}
	msgs[3].Message.Reject, msgs[3].Message.Context = new(true), []byte("uncommon fields")
	l := newSendQueue()
	require.Zero(t, l.enqueue(msgs, defaultQueueBytes))
	batch := takeBatch(t, l).GetMessages()
	require.Len(t, batch, len(msgs))
	for i, want := range msgs {
		got, err := decode(must(proto.Marshal(batch[i])))
		require.NoError(t, err)
		require.True(t, proto.Equal(want.Message, got.Message), "message %d: %v", i, got.Message)
		got.Message = want.Message
		require.Equal(t, want, got)
	}
	encoded := batch[1].GetMessage()
	for end := range encoded {
		_, err := decode(must(proto.Marshal(&kvdv1.GroupMessage{Message: encoded[:end]})))
		require.Equal(t, proto.Unmarshal(encoded[:end], &raftpb.Message{}) == nil, err == nil, "%d bytes", end)
	}
}
