package kv

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
)

func TestPanicInGetManyFailsOnlyItsRequest(t *testing.T) {
	f := newFixture(t)
	req := &kvdv1.GetManyRequest{NamespaceId: 1, Keys: []*kvdv1.GetManyRequest_Key{{Key: []byte("key")}}}
	panicking := hookContext{t.Context(), func() { panic("while reading a shard") }}
	_, err := f.GetMany(panicking, admin, req)
	require.NotEmpty(t, syncutil.PanicStack(err), err)
	require.NoError(t, errOf(f.GetMany(t.Context(), admin, req)))
}
