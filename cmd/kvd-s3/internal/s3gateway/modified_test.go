package s3gateway

import (
	"bytes"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

func TestLastModifiedIsTheTimeOfTheCommit(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := startNode(t, false)
	c.objects.Put("outside", randomBytes(2*mib))
	c.create(t, admin.NamespaceSpec{Name: "runs", Origin: "s3://data", Writable: true})
	e := c.serve(t, Config{})
	longAgo := time.Unix(1e9, 0)
	began := time.Now().Truncate(time.Second)

	requireCommitTime := func(bucket, key string) (etag string) {
		t.Helper()
		info, err := c.dial(t, bucket).Stat(ctx, []byte(key))
		require.NoError(t, err)
		require.Equal(t, longAgo, info.ModTime)

		head, err := e.HeadObject(ctx, &s3.HeadObjectInput{Bucket: &bucket, Key: &key})
		require.NoError(t, err)
		require.WithinRange(t, *head.LastModified, began, time.Now(), "%s/%s", bucket, key)
		got, err := e.GetObject(ctx, &s3.GetObjectInput{Bucket: &bucket, Key: &key, IfModifiedSince: &longAgo})
		require.NoError(t, err)
		require.NoError(t, got.Body.Close())
		require.Equal(t, head.LastModified, got.LastModified)
		list, err := e.ListObjectsV2(ctx, &s3.ListObjectsV2Input{Bucket: &bucket, Prefix: &key})
		require.NoError(t, err)
		require.Equal(t, head.LastModified, list.Contents[0].LastModified)
		// An upload can change the ETag of an object without a hash, so the two need not be equal.
		require.NotContains(t, *head.ETag+*list.Contents[0].ETag, "-t")
		return *head.ETag
	}

	for _, bucket := range []string{"store", "runs"} {
		sdk := c.dial(t, bucket)
		for _, size := range []int{10, 2 * mib} {
			data := randomBytes(size)
			_, err := sdk.Put(ctx, []byte("step1"), data, core.ModTime(longAgo))
			require.NoError(t, err)
			requireCommitTime(bucket, "step1")
			_, err = sdk.Rename(ctx, []byte("step1"), []byte("best"))
			require.NoError(t, err)
			requireCommitTime(bucket, "best")

			written, err := e.PutObject(ctx, &s3.PutObjectInput{Bucket: &bucket, Key: new("step2"), Body: bytes.NewReader(data)})
			require.NoError(t, err)
			_, err = sdk.Rename(ctx, []byte("step2"), []byte("best"), core.ModTime(longAgo))
			require.NoError(t, err)
			require.Equal(t, *written.ETag, requireCommitTime(bucket, "best"), "a rename keeps the hash")
		}
	}

	// The cluster does not have the bytes of this object.
	runs := c.dial(t, "runs")
	_, err := runs.Rename(ctx, []byte("outside"), []byte("moved"), core.ModTime(longAgo))
	require.NoError(t, err)
	requireCommitTime("runs", "moved")
	require.NoError(t, runs.Flush(ctx, nil, nil))
	requireCommitTime("runs", "moved")
}
