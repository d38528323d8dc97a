package s3gateway

import (
	"testing"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func TestNamespaceThatEvictsIsNoBucket(t *testing.T) {
	t.Parallel()
	c := startNode(t, false)
	c.create(t, admin.NamespaceSpec{Name: "latents", StorageQuota: 1 << 20, Evict: true})
	e := c.serve(t, Config{})
	_, err := e.GetObject(t.Context(), &s3.GetObjectInput{Bucket: new("latents"), Key: new("k")})
	requireCode(t, "InvalidRequest", err)
	listed, err := e.ListBuckets(t.Context(), &s3.ListBucketsInput{Prefix: new("latents")})
	require.NoError(t, err)
	require.Empty(t, listed.Buckets)
}
