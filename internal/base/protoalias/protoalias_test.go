package protoalias

import (
	"bytes"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

func sample(t testing.TB, nesting int) []byte {
	large := bytes.Repeat([]byte("x"), minBytes)
	m := &raftpb.Message{
		Term: new(uint64(7)), Snapshot: &raftpb.Snapshot{Data: large}, Context: []byte("context"),
		Entries: []*raftpb.Entry{{Data: large}, {Data: []byte("small")}, {Index: new(uint64(3)), Data: large}},
	}
	for range nesting {
		m = &raftpb.Message{Responses: []*raftpb.Message{m}}
	}
	b, err := proto.Marshal(m)
	require.NoError(t, err)
	return b
}

func TestLargeFieldsAreAliased(t *testing.T) {
	b, m := sample(t, 0), &raftpb.Message{}
	require.NoError(t, Unmarshal(b, m))
	encoded, err := Marshal(m)
	require.NoError(t, err)
	clear(b)
	require.NotContains(t, string(join(encoded)), "xx")
	require.Equal(t, "small", string(m.Entries[1].Data))
	require.Equal(t, make([]byte, minBytes), m.Entries[2].Data)
	require.Equal(t, minBytes, cap(m.Entries[2].Data))
}

// Codec must copy its input, because both the sender and gRPC reuse their buffers after it returns.
func TestCodecCopies(t *testing.T) {
	for _, size := range []int{1, minCodecBytes + 1} {
		want := bytes.Repeat([]byte("x"), size)
		sent, got := &raftpb.Entry{Data: bytes.Clone(want)}, &raftpb.Entry{Index: new(uint64(1))}
		wire, err := Codec.Marshal(sent)
		require.NoError(t, err)
		clear(sent.Data)
		require.NoError(t, Codec.Unmarshal(wire, got))
		clear(wire[0].ReadOnlyData())
		require.True(t, proto.Equal(&raftpb.Entry{Data: want}, got))
	}
}

func FuzzUnmarshal(f *testing.F) {
	b := sample(f, 0)
	for _, seed := range [][]byte{nil, b, b[1:], b[:len(b)-100], slices.Concat(b, b), sample(f, 10), sample(f, 11000)} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		want, got := &raftpb.Message{}, &raftpb.Message{}
		wantErr, err := proto.Unmarshal(b, want), Unmarshal(b, got)
		require.Equal(t, wantErr != nil, err != nil)
		if err != nil {
			return
		}
		require.True(t, proto.Equal(want, got))
		encoded, err := Marshal(want)
		require.NoError(t, err)
		require.NoError(t, proto.Unmarshal(join(encoded), got))
		require.True(t, proto.Equal(want, got))
	})
}
