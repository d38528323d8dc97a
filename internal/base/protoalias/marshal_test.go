package protoalias

import (
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// The sizes that are stored in a message must not outlive a change to one of its elements.
func TestMarshalChangedMessage(t *testing.T) {
	for name, marshal := range map[string]func(proto.Message) (mem.BufferSlice, error){
		"Marshal": Marshal,
		"Codec":   func(m proto.Message) (mem.BufferSlice, error) { return Codec.Marshal(m) },
	} {
		page := &kvdv1.ListResponse{}
		for range 1000 {
			page.Items = append(page.Items, &kvdv1.ListResponse_Item{Key: make([]byte, 100)})
		}
		for _, size := range []int{1, 200, 2 * minBytes, 0} {
			page.Items[7].Value = make([]byte, size)
			encoded, err := marshal(page)
			require.NoError(t, err, name)
			var decoded kvdv1.ListResponse
			require.NoError(t, proto.Unmarshal(encoded.Materialize(), &decoded), name)
			require.True(t, proto.Equal(page, &decoded), name)
		}
	}
}
