package s3gateway

import (
	"bytes"
	"crypto/md5"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

func md5Of(data []byte) string { return fmt.Sprintf("%x", md5.Sum(data)) }

// status returns the status of a request without a body. The headers are names and values in turn.
func (e *endpoint) status(method, path string, headers ...string) int {
	status, _ := send(e.t, e.request(time.Now(), method, path, nil, headers...))
	return status
}

// requireETag checks an object's ETag in HEAD, GET, both listings, and the conditions that change nothing.
func (e *endpoint) requireETag(bucket, key, want string) {
	t := e.t
	t.Helper()
	quoted := *quote(want)
	head, err := e.HeadObject(t.Context(), &s3.HeadObjectInput{Bucket: &bucket, Key: &key})
	require.NoError(t, err)
	require.Equal(t, quoted, *head.ETag, "HEAD")
	get, err := e.GetObject(t.Context(), &s3.GetObjectInput{Bucket: &bucket, Key: &key})
	require.NoError(t, err)
	require.NoError(t, get.Body.Close())
	require.Equal(t, quoted, *get.ETag, "GET")
	v1, err := e.ListObjects(t.Context(), &s3.ListObjectsInput{Bucket: &bucket, Prefix: &key})
	require.NoError(t, err)
	require.Equal(t, quoted, *v1.Contents[0].ETag, "ListObjects")
	v2, err := e.ListObjectsV2(t.Context(), &s3.ListObjectsV2Input{Bucket: &bucket, Prefix: &key})
	require.NoError(t, err)
	require.Equal(t, quoted, *v2.Contents[0].ETag, "ListObjectsV2")

	path := "/" + bucket + "/" + key
	other := *quote(md5Of([]byte("other contents")))
	for _, method := range []string{"HEAD", "GET"} {
		require.Equal(t, http.StatusOK, e.status(method, path, "If-Match", quoted), method)
		cached, err := http.DefaultClient.Do(e.request(time.Now(), method, path, nil, "If-None-Match", quoted))
		require.NoError(t, err)
		require.NoError(t, cached.Body.Close())
		require.Equal(t, http.StatusNotModified, cached.StatusCode, method)
		require.Equal(t, quoted, cached.Header.Get("ETag"), method)
		require.Equal(t, http.StatusPreconditionFailed, e.status(method, path, "If-Match", other), method)
	}
	copyIf := func(condition string) int {
		return e.status("PUT", "/store/scratch", "X-Amz-Copy-Source", path, "X-Amz-Copy-Source-"+condition, quoted)
	}
	require.Equal(t, http.StatusOK, copyIf("If-Match"))
	require.Equal(t, http.StatusPreconditionFailed, copyIf("If-None-Match"))
}

// An etagFixture has a bucket that is written through a gateway and through the SDK.
type etagFixture struct {
	*endpoint
	cluster *cluster
	sdk     *core.Client
	bucket  string
}

// newETagFixture gives the bucket the origin with the given URL, which may be empty.
func newETagFixture(t *testing.T, url string) *etagFixture {
	c := startNode(t, false)
	c.create(t, admin.NamespaceSpec{Name: "runs", Origin: url, Writable: url != ""})
	return &etagFixture{endpoint: c.serve(t, Config{}), cluster: c, sdk: c.dial(t, "runs"), bucket: "runs"}
}

// withEachOrigin runs a test without an origin, with one in S3, and with one in a directory.
func withEachOrigin(t *testing.T, test func(*testing.T, *etagFixture)) {
	t.Parallel()
	for name, url := range map[string]string{"none": "", "s3": "s3://data", "directory": "file://" + t.TempDir()} {
		t.Run(name, func(t *testing.T) { test(t, newETagFixture(t, url)) })
	}
}

func (f *etagFixture) flush() {
	if f.sdk.WritesBack() {
		require.NoError(f.t, f.sdk.Flush(f.t.Context(), nil, nil))
	}
}

func (f *etagFixture) sdkETag(key string) string {
	info, err := f.sdk.Stat(f.t.Context(), []byte(key))
	require.NoError(f.t, err)
	require.Contains(f.t, info.ETag, "-", "clients would take the SDK's ETag for an MD5 hash")
	return info.ETag
}

// requireNoHash checks that an uploaded key has the ETag of its object in S3, or else the SDK's.
func (f *etagFixture) requireNoHash(key string) {
	f.t.Helper()
	f.flush()
	want := f.sdkETag(key)
	if object, inS3 := f.cluster.objects.Get(key); inS3 {
		want = object.ETag
	}
	f.requireETag(f.bucket, key, want)
}

func TestPutHasItsHashWhileTheContentsStay(t *testing.T) {
	withEachOrigin(t, func(t *testing.T, f *etagFixture) {
		ctx := t.Context()
		other := f.cluster.serve(t, Config{})
		for _, size := range []int{0, 10, 2 * mib} {
			key := fmt.Sprint("file-", size)
			data := randomBytes(size)
			want := md5Of(data)
			put, err := f.PutObject(ctx, &s3.PutObjectInput{Bucket: &f.bucket, Key: &key, Body: bytes.NewReader(data)})
			require.NoError(t, err)
			require.Equal(t, quote(want), put.ETag)
			other.requireETag(f.bucket, key, want)
			require.NotEqual(t, want, f.sdkETag(key))

			// The last copy changes only the metadata.
			for _, to := range [][2]string{{f.bucket, "copy"}, {"store", "copy"}, {f.bucket, key}} {
				copied, err := f.CopyObject(ctx, &s3.CopyObjectInput{
					Bucket:            &to[0],
					Key:               &to[1],
					CopySource:        new(f.bucket + "/" + key),
					MetadataDirective: types.MetadataDirectiveReplace,
					Metadata:          map[string]string{"label": "cat"},
				})
				require.NoError(t, err)
				require.Equal(t, quote(want), copied.CopyObjectResult.ETag)
				other.requireETag(to[0], to[1], want)
			}

			_, err = f.sdk.Copy(ctx, []byte(key), []byte(key), core.ModTime(time.Unix(1, 0)))
			require.NoError(t, err)
			_, err = f.sdk.Rename(ctx, []byte(key), []byte("renamed"))
			require.NoError(t, err)
			f.flush()
			other.requireETag(f.bucket, "renamed", want)
		}
	})
}

func TestOtherContentsDropTheHash(t *testing.T) {
	withEachOrigin(t, func(t *testing.T, f *etagFixture) {
		ctx := t.Context()
		changes := map[string]func(key []byte) error{
			"put": func(key []byte) error {
				_, err := f.sdk.Put(ctx, key, []byte("2"))
				return err
			},
			"append": func(key []byte) error {
				_, err := f.sdk.Append(ctx, key, []byte("2"))
				return err
			},
			"rewrite": func(key []byte) error {
				old, err := f.sdk.Stat(ctx, key)
				require.NoError(t, err)
				_, err = f.sdk.Put(ctx, key, []byte("2"), core.AttributesOf(old))
				return err
			},
			"replace": func(key []byte) error {
				_, err := f.sdk.Put(ctx, []byte("source"), randomBytes(2*mib))
				require.NoError(t, err)
				_, err = f.sdk.Rename(ctx, []byte("source"), key)
				return err
			},
		}
		if !f.sdk.WritesBack() {
			changes["add"] = func(key []byte) error {
				_, err := f.sdk.Add(ctx, key, 1)
				return err
			}
		}
		for key, change := range changes {
			require.NoError(t, f.put(f.bucket, key, []byte("1")))
			require.NoError(t, change([]byte(key)), key)
			require.Equal(t, http.StatusPreconditionFailed,
				f.status("GET", "/runs/"+key, "If-Match", *quote(md5Of([]byte("1")))), key)
			f.requireNoHash(key)
		}
	})
}

func TestCopyOfAnotherKeyReplacesTheHash(t *testing.T) {
	withEachOrigin(t, func(t *testing.T, f *etagFixture) {
		require.NoError(t, f.put(f.bucket, "copy", []byte("1")))
		_, err := f.sdk.Put(t.Context(), []byte("source"), []byte("2"))
		require.NoError(t, err)
		f.flush()
		copied, err := f.CopyObject(t.Context(), &s3.CopyObjectInput{
			Bucket: &f.bucket, Key: new("copy"), CopySource: new("runs/source"),
		})
		require.NoError(t, err)
		require.NotEqual(t, quote(md5Of([]byte("1"))), copied.CopyObjectResult.ETag)
		f.requireETag(f.bucket, "copy", strings.Trim(*copied.CopyObjectResult.ETag, `"`))
	})
}

func TestMultipartETag(t *testing.T) {
	withEachOrigin(t, func(t *testing.T, f *etagFixture) {
		ctx := t.Context()
		key := new("whole")
		upload, err := f.CreateMultipartUpload(ctx, &s3.CreateMultipartUploadInput{Bucket: &f.bucket, Key: key})
		require.NoError(t, err)
		var parts []types.CompletedPart
		var hashes []byte
		for i, data := range [][]byte{randomBytes(2 * mib), randomBytes(10)} {
			number := new(int32(i + 1))
			part, err := f.UploadPart(ctx, &s3.UploadPartInput{
				Bucket:     &f.bucket,
				Key:        key,
				UploadId:   upload.UploadId,
				PartNumber: number,
				Body:       bytes.NewReader(data),
			})
			require.NoError(t, err)
			require.Equal(t, quote(md5Of(data)), part.ETag)
			parts = append(parts, types.CompletedPart{PartNumber: number, ETag: part.ETag})
			hash := md5.Sum(data)
			hashes = append(hashes, hash[:]...)
		}

		other := f.cluster.serve(t, Config{})
		listed, err := other.ListParts(ctx, &s3.ListPartsInput{Bucket: &f.bucket, Key: key, UploadId: upload.UploadId})
		require.NoError(t, err)
		require.Equal(t, parts[1].ETag, listed.Parts[1].ETag)
		complete := func(parts ...types.CompletedPart) (*s3.CompleteMultipartUploadOutput, error) {
			return other.CompleteMultipartUpload(ctx, &s3.CompleteMultipartUploadInput{
				Bucket:          &f.bucket,
				Key:             key,
				UploadId:        upload.UploadId,
				MultipartUpload: &types.CompletedMultipartUpload{Parts: parts},
			})
		}
		_, err = complete(types.CompletedPart{PartNumber: parts[0].PartNumber, ETag: parts[1].ETag})
		requireCode(t, "InvalidPart", err)
		want := md5Of(hashes) + "-2"
		for range 2 { // a client may repeat the request
			completed, err := complete(parts...)
			require.NoError(t, err)
			require.Equal(t, quote(want), completed.ETag)
		}
		f.flush()
		f.requireETag(f.bucket, *key, want)
	})
}

func TestCopiedPartHasNoHash(t *testing.T) {
	withEachOrigin(t, func(t *testing.T, f *etagFixture) {
		ctx := t.Context()
		key := new("prefix")
		require.NoError(t, f.put(f.bucket, "source", []byte("contents")))
		upload, err := f.CreateMultipartUpload(ctx, &s3.CreateMultipartUploadInput{Bucket: &f.bucket, Key: key})
		require.NoError(t, err)
		part, err := f.UploadPartCopy(ctx, &s3.UploadPartCopyInput{
			Bucket:          &f.bucket,
			Key:             key,
			UploadId:        upload.UploadId,
			PartNumber:      new(int32(1)),
			CopySource:      new("runs/source"),
			CopySourceRange: new("bytes=0-2"),
		})
		require.NoError(t, err)
		parts := []types.CompletedPart{{PartNumber: new(int32(1)), ETag: part.CopyPartResult.ETag}}
		_, err = f.CompleteMultipartUpload(ctx, &s3.CompleteMultipartUploadInput{
			Bucket:          &f.bucket,
			Key:             key,
			UploadId:        upload.UploadId,
			MultipartUpload: &types.CompletedMultipartUpload{Parts: parts},
		})
		require.NoError(t, err)
		f.requireNoHash(*key)
	})
}

func TestWriteConditionsUseTheReportedETag(t *testing.T) {
	withEachOrigin(t, func(t *testing.T, f *etagFixture) {
		ctx := t.Context()
		writers := map[string]func() error{
			"gateway": func() error { return f.put(f.bucket, "key", randomBytes(10)) },
			"sdk": func() error {
				_, err := f.sdk.Put(ctx, []byte("key"), randomBytes(10))
				return err
			},
		}
		require.NoError(t, f.put(f.bucket, "source", nil))
		requests := map[string]func(etag string) int{
			"put":    func(etag string) int { return f.status("PUT", "/runs/key", "If-Match", etag) },
			"delete": func(etag string) int { return f.status("DELETE", "/runs/key", "If-Match", etag) },
			"copy": func(etag string) int {
				return f.status("PUT", "/runs/key", "If-Match", etag, "X-Amz-Copy-Source", "/runs/source")
			},
		}
		for writer, write := range writers {
			for name, request := range requests {
				var etags []string
				for range 2 {
					require.NoError(t, write())
					f.flush()
					head, err := f.HeadObject(ctx, &s3.HeadObjectInput{Bucket: &f.bucket, Key: new("key")})
					require.NoError(t, err)
					etags = append(etags, *head.ETag)
				}
				require.Equal(t, http.StatusPreconditionFailed, request(etags[0]), "%s after the %s", name, writer)
				require.Less(t, request(etags[1]), http.StatusMultipleChoices, "%s after the %s", name, writer)
			}
		}
	})
}

func TestObjectsHaveTheETagsOfS3(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	f := newETagFixture(t, "s3://data")
	objects := f.cluster.objects
	etagInS3 := func(key string) string {
		object, _ := objects.Get(key)
		return object.ETag
	}
	objects.Put("found", randomBytes(2*mib))
	f.requireETag("runs", "found", etagInS3("found"))
	_, err := f.sdk.Tag(ctx, "v1", "")
	require.NoError(t, err)
	f.requireETag("runs--at-v1", "found", etagInS3("found"))

	copied, err := f.CopyObject(ctx, &s3.CopyObjectInput{
		Bucket: &f.bucket, Key: new("copy"), CopySource: new("runs/found"),
	})
	require.NoError(t, err)
	require.Equal(t, quote(etagInS3("found")), copied.CopyObjectResult.ETag)
	f.requireETag("runs", "copy", etagInS3("found"))
	_, err = f.sdk.Rename(ctx, []byte("found"), []byte("renamed"))
	require.NoError(t, err)
	f.requireNoHash("renamed")

	// Another program replaces an object that has a hash.
	require.NoError(t, f.put("runs", "replaced", []byte("1")))
	f.flush()
	objects.Put("replaced", []byte("2"))
	f.requireETag("runs", "replaced", etagInS3("replaced"))
}

func TestDownloadOutlastsTheUpload(t *testing.T) {
	t.Parallel()
	f := newETagFixture(t, "s3://data")
	f.cluster.origin.SetFaults(s3test.Faults{Failure: s3test.Unavailable, Suffix: "file"})
	_, err := f.sdk.Put(t.Context(), []byte("file"), []byte("contents"))
	require.NoError(t, err)
	before := f.sdkETag("file")
	head, err := f.HeadObject(t.Context(), &s3.HeadObjectInput{Bucket: &f.bucket, Key: new("file")})
	require.NoError(t, err)
	require.Equal(t, quote(before), head.ETag)

	f.cluster.origin.SetFaults(s3test.Faults{})
	f.requireNoHash("file")
	require.Equal(t, before, f.sdkETag("file"))
	rest, err := f.GetObject(t.Context(), &s3.GetObjectInput{Bucket: &f.bucket, Key: new("file"), IfMatch: head.ETag})
	require.NoError(t, err)
	require.NoError(t, rest.Body.Close())
	require.Equal(t, head.ETag, rest.ETag)
}

// calls returns how many requests for a gRPC method the node has served.
func (c *cluster) calls(t *testing.T, method string) (n float64) {
	families, err := c.node.Components().Metrics.Gather()
	require.NoError(t, err)
	for _, family := range families {
		if family.GetName() != "kvd_rpc_total" {
			continue
		}
		for _, m := range family.GetMetric() {
			for _, label := range m.GetLabel() {
				if label.GetValue() == method {
					n += m.GetCounter().GetValue()
				}
			}
		}
	}
	return n
}

func TestETagOfAnUploadIsLookedUpOnce(t *testing.T) {
	t.Parallel()
	f := newETagFixture(t, "s3://data")
	for _, size := range []int{10, 2 * mib} {
		_, err := f.sdk.Put(t.Context(), []byte("file"), randomBytes(size))
		require.NoError(t, err)
		f.flush()
		before := f.cluster.calls(t, kvdv1.KV_List_FullMethodName)
		for range 5 {
			require.Equal(t, http.StatusOK, f.status("HEAD", "/runs/file"))
			require.Equal(t, http.StatusPartialContent, f.status("GET", "/runs/file", "Range", "bytes=1-2"))
		}
		require.EqualValues(t, 1, f.cluster.calls(t, kvdv1.KV_List_FullMethodName)-before)
		f.requireNoHash("file")
	}
}

func TestRewriteOfAnImmutableObjectReportsItsETag(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := startNode(t, false)
	c.create(t, admin.NamespaceSpec{Name: "fixed", Immutable: true})
	f := &etagFixture{endpoint: c.serve(t, Config{}), cluster: c, sdk: c.dial(t, "fixed"), bucket: "fixed"}
	data := []byte("contents")
	require.NoError(t, f.put("store", "source", data))
	contentType := "application/octet-stream" // the S3 client's default, with which a rewrite must agree
	_, err := f.sdk.Put(ctx, []byte("sdk"), data, core.ContentType(contentType))
	require.NoError(t, err)

	for key, want := range map[string]string{"sdk": f.sdkETag("sdk"), "new": md5Of(data)} {
		put, err := f.PutObject(ctx, &s3.PutObjectInput{Bucket: &f.bucket, Key: &key, Body: bytes.NewReader(data)})
		require.NoError(t, err)
		require.Equal(t, quote(want), put.ETag, "put")

		copied, err := f.CopyObject(ctx, &s3.CopyObjectInput{
			Bucket: &f.bucket, Key: &key, CopySource: new("store/source"),
		})
		require.NoError(t, err)
		require.Equal(t, quote(want), copied.CopyObjectResult.ETag, "copy")

		upload, err := f.CreateMultipartUpload(ctx, &s3.CreateMultipartUploadInput{
			Bucket: &f.bucket, Key: &key, ContentType: &contentType,
		})
		require.NoError(t, err)
		number := new(int32(1))
		part, err := f.UploadPart(ctx, &s3.UploadPartInput{
			Bucket:     &f.bucket,
			Key:        &key,
			UploadId:   upload.UploadId,
			PartNumber: number,
			Body:       bytes.NewReader(data),
		})
		require.NoError(t, err)
		parts := []types.CompletedPart{{PartNumber: number, ETag: part.ETag}}
		completed, err := f.CompleteMultipartUpload(ctx, &s3.CompleteMultipartUploadInput{
			Bucket:          &f.bucket,
			Key:             &key,
			UploadId:        upload.UploadId,
			MultipartUpload: &types.CompletedMultipartUpload{Parts: parts},
		})
		require.NoError(t, err)
		require.Equal(t, quote(want), completed.ETag, "multipart upload")
		f.requireETag(f.bucket, key, want)
	}
}
