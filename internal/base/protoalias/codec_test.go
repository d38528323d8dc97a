package protoalias

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
)

type countingPool struct {
	mem.NopBufferPool
	puts int
}

func (p *countingPool) Put(*[]byte) { p.puts++ }

func TestLentBufferOutlivesTheCall(t *testing.T) {
	data := bytes.Repeat([]byte("x"), minBytes)
	want := &raftpb.Entry{Index: new(uint64(3)), Data: data}
	var pool countingPool
	b := mem.NewBuffer(&data, &pool)
	encoded, err := Lend(b).Marshal(want)
	require.NoError(t, err)
	b.Free()
	require.Zero(t, pool.puts)

	var got raftpb.Entry
	require.NoError(t, proto.Unmarshal(encoded.Materialize(), &got))
	require.True(t, proto.Equal(want, &got))
	encoded.Free()
	require.Equal(t, 1, pool.puts)
}
