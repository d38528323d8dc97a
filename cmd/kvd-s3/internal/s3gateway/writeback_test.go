package s3gateway

import (
	"bytes"
	"strings"
	"testing"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func TestWriteBack(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := startNode(t, false)
	old := randomBytes(2 * mib)
	c.objects.Put("old", old)
	c.create(t, admin.NamespaceSpec{Name: "runs", Origin: "s3://data", Writable: true})
	e := c.serve(t, Config{})
	runs := new("runs")

	first := randomBytes(18 * mib)
	upload, err := e.CreateMultipartUpload(ctx, &s3.CreateMultipartUploadInput{
		Bucket: runs, Key: new("model"), ContentType: new("a/b"),
	})
	require.NoError(t, err)
	part, err := e.UploadPart(ctx, &s3.UploadPartInput{
		Bucket:     runs,
		Key:        upload.Key,
		UploadId:   upload.UploadId,
		PartNumber: new(int32(1)),
		Body:       bytes.NewReader(first),
	})
	require.NoError(t, err)
	copied, err := e.UploadPartCopy(ctx, &s3.UploadPartCopyInput{
		Bucket:     runs,
		Key:        upload.Key,
		UploadId:   upload.UploadId,
		PartNumber: new(int32(2)),
		CopySource: new("runs/old"),
	})
	require.NoError(t, err)
	_, err = e.CompleteMultipartUpload(ctx, &s3.CompleteMultipartUploadInput{
		Bucket:   runs,
		Key:      upload.Key,
		UploadId: upload.UploadId,
		MultipartUpload: &types.CompletedMultipartUpload{Parts: []types.CompletedPart{
			{PartNumber: new(int32(1)), ETag: part.ETag}, {PartNumber: new(int32(2)), ETag: copied.CopyPartResult.ETag},
		}},
	})
	require.NoError(t, err)
	_, err = e.PutObject(ctx, &s3.PutObjectInput{Bucket: runs, Key: new("old"), IfNoneMatch: new("*")})
	requireCode(t, "PreconditionFailed", err)
	_, err = e.CopyObject(ctx, &s3.CopyObjectInput{Bucket: runs, Key: new("copy"), CopySource: new("runs/old")})
	require.NoError(t, err)
	_, err = e.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: runs, Key: new("old")})
	require.NoError(t, err)
	require.NoError(t, e.put("runs", "latest", []byte("model")))
	requireCode(t, "KeyTooLongError", e.put("runs", strings.Repeat("k", 256), nil))
	want := map[string][]byte{"copy": old, "latest": []byte("model"), "model": append(first, old...)}
	require.Equal(t, []string{"copy", "latest", "model"}, e.keys(&s3.ListObjectsV2Input{Bucket: runs}))

	require.NoError(t, c.dial(t, "runs").Flush(ctx, nil, nil))
	for key, data := range want {
		e.requireObject("runs", key, data)
		obj, ok := c.objects.Get(key)
		require.True(t, ok && bytes.Equal(data, obj.Bytes()), key)
	}
	_, ok := c.objects.Get("old")
	require.False(t, ok)
	model, _ := c.objects.Get("model")
	require.Equal(t, "a/b", model.Header.Get("Content-Type"))
}
