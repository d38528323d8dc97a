package s3gateway

import (
	"bytes"
	"crypto/md5"
	"encoding/base64"
	"encoding/hex"
	"strings"
	"testing"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// forget uploads the bucket's files, and replaces the cluster with one that knows only their origin.
func (f *etagFixture) forget() {
	f.flush()
	next := startNode(f.t, false)
	for obj := range f.cluster.objects.List("") {
		next.objects.PutObject(obj)
	}
	next.create(f.t, admin.NamespaceSpec{Name: f.bucket, Origin: f.sdk.Origin(), Writable: true})
	f.cluster = next
	f.endpoint = next.serve(f.t, Config{})
	f.sdk = next.dial(f.t, f.bucket)
}

// requireHashInMetadata checks the hash that rclone finds for an object whose ETag is none.
func (f *etagFixture) requireHashInMetadata(key string, data []byte) {
	f.t.Helper()
	head, err := f.HeadObject(f.t.Context(), &s3.HeadObjectInput{Bucket: &f.bucket, Key: &key})
	require.NoError(f.t, err)
	hash, err := base64.StdEncoding.DecodeString(head.Metadata[kvd.MetadataMD5])
	require.NoError(f.t, err)
	require.Equal(f.t, md5Of(data), hex.EncodeToString(hash), key)
}

func TestHashOutlastsTheCluster(t *testing.T) {
	t.Parallel()
	for url, size := range map[string]int{"s3://data": 9 * mib, "file://" + t.TempDir(): 10} {
		f := newETagFixture(t, url)
		data := randomBytes(size)
		copyObject := func(from, to string, directive types.MetadataDirective) {
			_, err := f.CopyObject(t.Context(), &s3.CopyObjectInput{
				Bucket:            &f.bucket,
				Key:               &to,
				CopySource:        new(f.bucket + "/" + from),
				MetadataDirective: directive,
			})
			require.NoError(t, err)
		}
		require.NoError(t, f.put(f.bucket, "file", data))
		copyObject("file", "early copy", types.MetadataDirectiveCopy)
		f.forget()
		copyObject("file", "late copy", types.MetadataDirectiveCopy)
		copyObject("file", "relabeled", types.MetadataDirectiveReplace)
		f.forget()
		for _, key := range []string{"file", "early copy", "late copy", "relabeled"} {
			f.requireHashInMetadata(key, data)
		}
	}
}

func TestUploadCorrectsACopiedHash(t *testing.T) {
	t.Parallel()
	f := newETagFixture(t, "s3://data")
	old := md5.Sum([]byte("old"))
	data := []byte("new")
	_, err := f.PutObject(t.Context(), &s3.PutObjectInput{
		Bucket:   &f.bucket,
		Key:      new("file"),
		Body:     bytes.NewReader(data),
		Metadata: map[string]string{kvd.MetadataMD5: base64.StdEncoding.EncodeToString(old[:])},
	})
	require.NoError(t, err)
	f.forget()
	f.requireHashInMetadata("file", data)
}

func TestHashDisplacesNoMetadata(t *testing.T) {
	t.Parallel()
	f := newETagFixture(t, "s3://data")
	const largest = 1911 // the most that a write to a bucket may have
	metadata := map[string]string{"a": strings.Repeat("x", largest-1)}
	_, err := f.PutObject(t.Context(), &s3.PutObjectInput{
		Bucket:   &f.bucket,
		Key:      new("file"),
		Body:     bytes.NewReader(randomBytes(9 * mib)),
		Metadata: metadata,
	})
	require.NoError(t, err)
	f.forget()
	head, err := f.HeadObject(t.Context(), &s3.HeadObjectInput{Bucket: &f.bucket, Key: new("file")})
	require.NoError(t, err)
	require.Equal(t, metadata, head.Metadata)
}

func TestETagOfAnEncryptedSourceIsNoHash(t *testing.T) {
	t.Parallel()
	f := newETagFixture(t, "s3://data")
	f.cluster.objects.PutWithHeader("source", randomBytes(2*mib), map[string][]string{kvd.HeaderEncryption: {"aws:kms"}})
	_, err := f.CopyObject(t.Context(), &s3.CopyObjectInput{
		Bucket: &f.bucket, Key: new("copy"), CopySource: new("runs/source"),
	})
	require.NoError(t, err)
	f.forget()
	head, err := f.HeadObject(t.Context(), &s3.HeadObjectInput{Bucket: &f.bucket, Key: new("copy")})
	require.NoError(t, err)
	require.Empty(t, head.Metadata)
}
