package s3gateway

import (
	"testing"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func TestPrefixThatNoKeyCanHaveIsEmpty(t *testing.T) {
	t.Parallel()
	c := startNode(t, false)
	c.objects.Put("cache/a/b", nil)
	c.create(t, admin.NamespaceSpec{Name: "cache", Origin: "s3://data/cache"})
	c.create(t, admin.NamespaceSpec{Name: "runs", Origin: "s3://data/runs", Writable: true})
	e := c.serve(t, Config{})
	require.NoError(t, e.put("runs", "a/b", nil))
	require.NoError(t, e.put("store", "a/b", nil))
	for _, bucket := range []string{"cache", "runs", "store"} {
		for _, prefix := range []string{"/", "/a", "\n", "a/\n", "a//", "./", "a/../"} {
			for _, delimiter := range []string{"", "/"} {
				in := &s3.ListObjectsV2Input{Bucket: &bucket, Prefix: &prefix, Delimiter: &delimiter}
				out, err := e.ListObjectsV2(t.Context(), in)
				require.NoError(t, err, "%s %q", bucket, prefix)
				require.Zero(t, *out.KeyCount, "%s %q", bucket, prefix)
			}
		}
		require.Equal(t, []string{"a/b"}, e.keys(&s3.ListObjectsV2Input{Bucket: &bucket, Prefix: new("a/")}))
	}
	_, err := e.ListObjects(t.Context(), &s3.ListObjectsInput{Bucket: new("missing"), Prefix: new("/")})
	requireCode(t, "NoSuchBucket", err)
}
