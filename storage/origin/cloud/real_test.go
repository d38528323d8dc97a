//go:build s3

package cloud

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/test/minio"
	"github.com/kvd-io/kvd/internal/test/seaweed"
)

func TestS3WritesToMinIO(t *testing.T) {
	s, err := minio.Start(t.Context(), t.TempDir())
	require.NoError(t, err)
	defer s.Stop()
	isolate(t)
	t.Setenv("AWS_ACCESS_KEY_ID", minio.AccessKey)
	t.Setenv("AWS_SECRET_ACCESS_KEY", minio.SecretKey)
	testWrites(t, "s3://"+minio.Bucket+"?endpoint="+s.Endpoint)
	testCopy(t, "s3://"+minio.Bucket+"?endpoint="+s.Endpoint)
	testAttributes(t, "s3://"+minio.Bucket+"?endpoint="+s.Endpoint, s3Headers)
}

// SeaweedFS 4.18 can compare the condition of a copy with another ETag than it reports, so copies are not
// tested here. A node sends the bytes instead.
func TestS3WritesToSeaweedFS(t *testing.T) {
	s, err := seaweed.Start(t.Context(), t.TempDir())
	require.NoError(t, err)
	defer s.Stop()
	isolate(t)
	t.Setenv("AWS_ACCESS_KEY_ID", seaweed.WriterAccessKey)
	t.Setenv("AWS_SECRET_ACCESS_KEY", seaweed.WriterSecretKey)
	testWrites(t, "s3://"+seaweed.Bucket+"?endpoint="+s.Endpoint)
}
