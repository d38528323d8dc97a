package s3gateway

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

func TestGatewayAwaitsItsUploads(t *testing.T) {
	t.Parallel()
	f := newETagFixture(t, "s3://data")
	expireAll := func() {
		for _, e := range f.gateway.clients.all() {
			f.gateway.clients.expire(e)
		}
	}
	f.cluster.origin.SetFaults(s3test.Faults{ReadOnly: true})
	require.NoError(t, f.put(f.bucket, "file", []byte("data")))
	expireAll()
	require.ErrorIs(t, f.gateway.AwaitUploads(t.Context()), kvd.ErrOriginDenied)

	idle := f.cluster.serve(t, Config{})
	idle.requireObject(f.bucket, "file", []byte("data"))
	require.NoError(t, idle.gateway.AwaitUploads(t.Context()), "a gateway waits only for its own writes")

	f.cluster.origin.SetFaults(s3test.Faults{})
	require.NoError(t, f.gateway.AwaitUploads(t.Context()))
	require.Equal(t, "data", string(f.cluster.objects.Contents("file")))
	expireAll()
	require.Empty(t, f.gateway.clients.all())
}
