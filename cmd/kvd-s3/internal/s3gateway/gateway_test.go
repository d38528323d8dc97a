package s3gateway

import (
	"bufio"
	"bytes"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/aws/retry"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	dto "github.com/prometheus/client_model/go"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

var store, cache = aws.String("store"), aws.String("cache")

func crc(data []byte) string {
	return base64.StdEncoding.EncodeToString(binary.BigEndian.AppendUint32(nil, crc32.ChecksumIEEE(data)))
}

func TestObjects(t *testing.T) {
	t.Parallel()
	c := startCluster(t, true)
	e := c.serve(t, Config{})
	ctx := t.Context()

	t.Run("sizes and ranges", func(t *testing.T) {
		for _, size := range []int{0, 1, firstReadBytes, firstReadBytes + 1, 3*mib + 5} {
			data := randomBytes(size)
			require.NoError(t, e.put("store", "a b+c/é//%41/", data))
			e.requireObject("store", "a b+c/é//%41/", data)
		}
		data := randomBytes(3 * mib)
		require.NoError(t, e.put("store", "ranges", data))
		for header, want := range map[string][]byte{
			"5-9": data[5:10], "-3": data[3*mib-3:], "7-": data[7:], "1000-2200000": data[1000:2200001], "9-99999999": data[9:],
		} {
			status, body := send(t, e.request(time.Now(), "GET", "/store/ranges", nil, "Range", "bytes="+header))
			require.Equal(t, http.StatusPartialContent, status)
			require.True(t, body == string(want), header)
		}
	})

	t.Run("attributes", func(t *testing.T) {
		key := aws.String("attributes")
		_, err := e.PutObject(ctx, &s3.PutObjectInput{
			Bucket:          store,
			Key:             key,
			ContentType:     aws.String("multipart/form-data; boundary=x"),
			Body:            strings.NewReader("no form"),
			ContentEncoding: aws.String("br"),
			Metadata:        map[string]string{"label": "cat"},
		})
		require.NoError(t, err)
		head, err := e.HeadObject(ctx, &s3.HeadObjectInput{Bucket: store, Key: key})
		require.NoError(t, err)
		require.Equal(t, "br", *head.ContentEncoding)
		require.Equal(t, map[string]string{"label": "cat"}, head.Metadata)
		require.Equal(t, quote(md5Of([]byte("no form"))), head.ETag)

		_, err = e.GetObject(ctx, &s3.GetObjectInput{Bucket: store, Key: key, IfModifiedSince: head.LastModified})
		requireCode(t, "NotModified", err)
		_, err = e.HeadObject(ctx, &s3.HeadObjectInput{Bucket: store, Key: key, IfUnmodifiedSince: head.LastModified})
		require.NoError(t, err)
	})

	t.Run("one conditional write wins", func(t *testing.T) {
		race := func(header, value string) {
			var wins atomic.Int32
			var writers sync.WaitGroup
			for range 8 {
				req := e.request(time.Now(), "PUT", "/store/lock", randomBytes(8), header, value)
				writers.Go(func() {
					if status, _ := send(t, req); status == http.StatusOK {
						wins.Add(1)
					}
				})
			}
			writers.Wait()
			require.EqualValues(t, 1, wins.Load())
		}
		race("If-None-Match", "*")
		head, err := e.HeadObject(ctx, &s3.HeadObjectInput{Bucket: store, Key: aws.String("lock")})
		require.NoError(t, err)
		race("If-Match", *head.ETag)
	})

	t.Run("multipart across gateways", func(t *testing.T) {
		key := aws.String("whole")
		first, second := randomBytes(2*mib), randomBytes(2*mib)
		c.objects.Put("second", second)
		upload, err := e.CreateMultipartUpload(ctx, &s3.CreateMultipartUploadInput{Bucket: store, Key: key})
		require.NoError(t, err)
		other := c.serve(t, Config{})
		part, err := other.UploadPart(ctx, &s3.UploadPartInput{
			Bucket:            store,
			Key:               key,
			UploadId:          upload.UploadId,
			PartNumber:        aws.Int32(1),
			Body:              bytes.NewReader(first),
			ChecksumAlgorithm: types.ChecksumAlgorithmCrc32,
		})
		require.NoError(t, err)
		copied, err := e.UploadPartCopy(ctx, &s3.UploadPartCopyInput{
			Bucket:          store,
			Key:             key,
			UploadId:        upload.UploadId,
			PartNumber:      aws.Int32(7),
			CopySource:      aws.String("cache/second"),
			CopySourceRange: aws.String("bytes=3-"),
		})
		require.NoError(t, err)
		want := append(first, second[3:]...)
		complete := &s3.CompleteMultipartUploadInput{
			Bucket:        store,
			Key:           key,
			UploadId:      upload.UploadId,
			ChecksumCRC32: aws.String(crc(nil)),
			MultipartUpload: &types.CompletedMultipartUpload{Parts: []types.CompletedPart{
				{PartNumber: aws.Int32(1), ETag: part.ETag, ChecksumCRC32: part.ChecksumCRC32},
				{PartNumber: aws.Int32(7), ETag: copied.CopyPartResult.ETag, ChecksumCRC32: aws.String(crc(second[3:]))},
			}},
		}
		_, err = e.CompleteMultipartUpload(ctx, complete)
		requireCode(t, "BadDigest", err)
		complete.ChecksumCRC32 = aws.String(crc(want))
		for range 2 { // the second is a retry
			_, err = other.CompleteMultipartUpload(ctx, complete)
			require.NoError(t, err)
		}
		e.requireObject("store", "whole", want)
	})

	t.Run("listing", func(t *testing.T) {
		for _, key := range []string{"l/a\x01 +", "l/b/1", "l/b/2", "l/c"} {
			require.NoError(t, e.put("store", key, nil))
		}
		require.Equal(t, []string{"l/a%01%20%2B", "l/b/", "l/c"}, e.keys(&s3.ListObjectsV2Input{
			Bucket:       store,
			Prefix:       aws.String("l/"),
			Delimiter:    aws.String("/"),
			MaxKeys:      aws.Int32(1),
			EncodingType: types.EncodingTypeUrl,
		}))
	})

	t.Run("batch delete", func(t *testing.T) {
		for quiet, reported := range map[bool]int{false: 1, true: 0} {
			require.NoError(t, e.put("store", "doomed", nil))
			out, err := e.DeleteObjects(ctx, &s3.DeleteObjectsInput{
				Bucket: store, Delete: &types.Delete{Objects: []types.ObjectIdentifier{{Key: aws.String("doomed")}}, Quiet: &quiet},
			})
			require.NoError(t, err)
			require.Len(t, out.Deleted, reported)
			_, err = e.get("store", "doomed")
			requireCode(t, "NoSuchKey", err)
		}
	})

	t.Run("listed buckets exist", func(t *testing.T) {
		c.create(t, admin.NamespaceSpec{Name: "look--at-this"})
		out, err := e.ListBuckets(ctx, &s3.ListBucketsInput{})
		require.NoError(t, err)
		require.NotEmpty(t, out.Buckets)
		for _, b := range out.Buckets {
			_, err := e.HeadBucket(ctx, &s3.HeadBucketInput{Bucket: b.Name})
			require.NoError(t, err, *b.Name)
		}
	})

	t.Run("namespace recreated", func(t *testing.T) {
		c.create(t, admin.NamespaceSpec{Name: "again"})
		require.NoError(t, e.put("again", "key", []byte("old")))
		require.NoError(t, c.admin.DropNamespace(ctx, "again"))
		c.create(t, admin.NamespaceSpec{Name: "again"})
		testutil.Eventually(t, "a write to the new namespace", func() bool {
			return e.put("again", "key", []byte("new")) == nil
		})
		e.requireObject("again", "key", []byte("new"))
	})

	testutil.Eventually(t, "all requests to be closed", func() bool { return len(e.gateway.slots) == 0 })
}

func TestRejectedRequestsChangeNothing(t *testing.T) {
	t.Parallel()
	e := startCluster(t, true).serve(t, Config{})
	old := []byte("old")
	require.NoError(t, e.put("store", "key", old))
	now := time.Now()
	forger := e.as(Credentials{e.credentials.AccessKey, "wrong"})

	for _, size := range []int{10, 200 << 10, 3 * mib} {
		data := randomBytes(size)
		put := func(headers ...string) *http.Request { return e.request(now, "PUT", "/store/key", data, headers...) }
		redirected := e.request(now, "PUT", "/store/other", data)
		redirected.URL.Path = "/store/key"
		unsigned := put()
		unsigned.Header.Del("Authorization")
		chunks := fmt.Appendf(nil, "%x\r\n%s\r\n0\r\nx-amz-checksum-crc32:%s\r\n\r\n", size, data, crc(nil))
		chunked := func(payload string, body []byte, headers ...string) *http.Request {
			headers = append(headers, "X-Amz-Content-Sha256", payload, "X-Amz-Decoded-Content-Length", fmt.Sprint(size))
			return e.request(now, "PUT", "/store/key", body, headers...)
		}
		const signedChunks, unsignedChunks = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD", "STREAMING-UNSIGNED-PAYLOAD-TRAILER"
		forgedChunk := fmt.Appendf(nil, "%x;chunk-signature=%064d\r\n%s", size, 0, data)
		longTrailer := fmt.Appendf(nil, "%x\r\n%s\r\n0\r\n%s\r\n\r\n", size, data, strings.Repeat(" ", 100<<10))
		copying := put()
		copying.Header.Set("X-Amz-Copy-Source", "store/other")

		for _, c := range []struct {
			name, code string
			req        *http.Request
			cut        int // bytes of the body that are not sent
		}{
			{name: "wrong signature", code: "SignatureDoesNotMatch", req: forger.request(now, "PUT", "/store/key", data)},
			{
				name: "no keys",
				code: "InvalidAccessKeyId",
				req:  e.as(Credentials{"x", ""}).request(now, "PUT", "/store/key", data),
			},
			{name: "unsigned", code: "AccessDenied", req: unsigned},
			{
				name: "replayed later",
				code: "RequestTimeTooSkewed",
				req:  e.request(now.Add(-time.Hour), "PUT", "/store/key", data),
			},
			{name: "replayed for another key", code: "SignatureDoesNotMatch", req: redirected},
			{
				name: "replayed with another body",
				code: "XAmzContentSHA256Mismatch",
				req:  put("X-Amz-Content-Sha256", strings.Repeat("0", 64)),
			},
			{name: "truncated", code: "IncompleteBody", req: put(), cut: 1},
			{name: "wrong MD5", code: "BadDigest", req: put("Content-Md5", base64.StdEncoding.EncodeToString(make([]byte, 16)))},
			{name: "wrong CRC", code: "BadDigest", req: put("X-Amz-Checksum-Crc32", crc(nil))},
			{
				name: "wrong trailer",
				code: "BadDigest",
				req:  chunked(unsignedChunks, chunks, "X-Amz-Trailer", "x-amz-checksum-crc32"),
			},
			{name: "long trailer", code: "IncompleteBody", req: chunked(unsignedChunks, longTrailer)},
			{name: "replayed with a forged last chunk", code: "IncompleteBody", req: chunked(signedChunks, forgedChunk)},
			{name: "replayed as a copy", code: "AccessDenied", req: copying},
			{name: "condition", code: "PreconditionFailed", req: put("If-None-Match", "*")},
			{name: "invalid range", code: "InvalidRange", req: e.request(now, "GET", "/store/key", nil, "Range", "bytes=3-")},
			{name: "append", code: "NotImplemented", req: put("X-Amz-Write-Offset-Bytes", "3")},
			{name: "encryption", code: "NotImplemented", req: put("X-Amz-Server-Side-Encryption", "AES256")},
			{name: "put tags", code: "NotImplemented", req: e.request(now, "PUT", "/store/key?tagging", data)},
			{name: "delete tags", code: "NotImplemented", req: e.request(now, "DELETE", "/store/key?tagging", nil)},
			{name: "delete version", code: "NotImplemented", req: e.request(now, "DELETE", "/store/key?versionId=1", nil)},
			{name: "part without upload", code: "NotImplemented", req: e.request(now, "PUT", "/store/key?partNumber=1", data)},
		} {
			t.Run(fmt.Sprint(c.name, "/", size), func(t *testing.T) {
				var wire bytes.Buffer
				require.NoError(t, c.req.Write(&wire))
				conn, err := net.Dial("tcp", e.addr)
				require.NoError(t, err)
				defer conn.Close()
				// Like botocore, send everything before reading the response.
				_, err = conn.Write(wire.Bytes()[:wire.Len()-c.cut])
				require.NoError(t, err)
				require.NoError(t, conn.(*net.TCPConn).CloseWrite())
				resp, err := http.ReadResponse(bufio.NewReader(conn), c.req)
				require.NoError(t, err)
				_, body := readResponse(t, resp)
				require.Contains(t, body, codeElement(c.code))
				e.requireObject("store", "key", old)
			})
		}
	}
}

func TestRevisionBuckets(t *testing.T) {
	t.Parallel()
	c := startCluster(t, true)
	e := c.serve(t, Config{})
	sdk := c.dial(t, "cache")
	c.objects.Put("read", []byte("1"))
	c.objects.Put("unread", []byte("1"))
	require.Equal(t, []string{"read", "unread"}, e.keys(&s3.ListObjectsV2Input{Bucket: cache}))
	id, err := sdk.Tag(t.Context(), "v1", "")
	require.NoError(t, err)
	e.requireObject("cache", "read", []byte("1"))

	for _, key := range []string{"new", "read", "unread"} {
		c.objects.Put(key, []byte("2"))
	}
	require.Equal(t, []string{"new", "read", "unread"}, e.keys(&s3.ListObjectsV2Input{Bucket: cache}))
	e.requireObject("cache", "read", []byte("2"))
	for _, name := range []string{"cache--at-v1", "cache--at-" + id} {
		require.Equal(t, []string{"read", "unread"}, e.keys(&s3.ListObjectsV2Input{Bucket: &name}))
		e.requireObject(name, "read", []byte("1"))
		_, err = e.get(name, "unread")
		requireCode(t, "OperationAborted", err)
		_, err = e.get(name, "new")
		requireCode(t, "NoSuchKey", err)
		requireCode(t, "InvalidRequest", e.put(name, "read", nil))
	}
	_, err = e.get("cache--at-v2", "read")
	requireCode(t, "NoSuchBucket", err)
	_, err = e.get("cache--at-", "read")
	requireCode(t, "InvalidBucketName", err)
}

func TestPartlyListedRevisionIsRefused(t *testing.T) {
	t.Parallel()
	c := startCluster(t, true)
	e := c.serve(t, Config{})
	c.objects.Put("cats/1", []byte("1"))
	c.objects.Put("dogs/1", []byte("1"))
	listing, err := c.dial(t, "cache").Listing(t.Context(), []byte("cats/"))
	require.NoError(t, err)
	name := "cache--at-" + listing.Revision()

	require.Equal(t, []string{"cats/1"}, e.keys(&s3.ListObjectsV2Input{Bucket: &name, Prefix: new("cats/")}))
	_, err = e.get(name, "cats")
	requireCode(t, "NoSuchKey", err)
	for _, path := range []string{"?list-type=2", "?list-type=2&delimiter=/", "?list-type=2&prefix=dogs/", "/dogs/1"} {
		_, body := send(t, e.request(time.Now(), "GET", "/"+name+path, nil))
		require.Contains(t, body, codeElement("InvalidRequest"), path)
	}
}

func requireRetryable(t *testing.T, code string, err error) {
	t.Helper()
	requireCode(t, code, err)
	require.True(t, retry.NewStandard().IsErrorRetryable(err), "%v", err)
}

func TestOriginOutage(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := startCluster(t, false)
	e := c.serve(t, Config{StallTimeout: 300 * time.Millisecond})
	patient := c.serve(t, Config{})
	data := randomBytes(4 * mib)
	c.objects.Put("large", data)
	status, _ := send(t, patient.request(time.Now(), "GET", "/cache/large", nil, "Range", "bytes=0-9"))
	require.Equal(t, http.StatusPartialContent, status)
	testutil.Eventually(t, "the gateway to connect", func() bool {
		status, _ := send(t, e.request(time.Now(), "HEAD", "/cache/large", nil))
		return status == http.StatusOK
	})

	for _, failure := range []s3test.Failure{s3test.Unavailable, s3test.Reset, s3test.Stall} {
		c.objects.Put(string(failure), data[:10])
		c.origin.SetFaults(s3test.Faults{Failure: failure})
		_, err := e.get("cache", string(failure))
		requireRetryable(t, "ServiceUnavailable", err)
		_, err = e.ListObjectsV2(t.Context(), &s3.ListObjectsV2Input{Bucket: cache, Delimiter: aws.String("/")})
		requireRetryable(t, "ServiceUnavailable", err)
	}

	// The origin confirms the object's version, as a new connection demands, but delivers next to nothing. Only
	// the first chunk is cached, so this read fails after the headers.
	c.origin.SetFaults(s3test.Faults{Failure: s3test.Trickle})
	testutil.Eventually(t, "a response to be interrupted", func() bool {
		got, err := e.get("cache", "large")
		require.Error(t, err)
		if len(got) > 0 {
			require.ErrorIs(t, err, io.ErrUnexpectedEOF)
			require.True(t, bytes.HasPrefix(data, got))
		}
		return len(got) > 0
	})
	var interrupted dto.Metric
	require.NoError(t, e.gateway.metrics.interrupted.Write(&interrupted))
	require.EqualValues(t, 1, interrupted.GetCounter().GetValue())

	c.origin.SetFaults(s3test.Faults{})
	testutil.Eventually(t, "reads to recover", func() bool {
		got, err := patient.get("cache", "large")
		return err == nil && bytes.Equal(data, got)
	})
}

func TestOverload(t *testing.T) {
	t.Parallel()
	c := startCluster(t, false)
	e := c.serve(t, Config{MaxRequests: 1})
	conn, err := net.Dial("tcp", e.addr)
	require.NoError(t, err)
	_, err = fmt.Fprintf(conn, "PUT /store/key HTTP/1.1\r\nHost: s3\r\nContent-Length: %d\r\n\r\n%s",
		4*mib, make([]byte, 2*mib))
	require.NoError(t, err)
	testutil.Eventually(t, "the upload to start", func() bool { return len(e.gateway.slots) == 1 })
	_, err = e.get("store", "key")
	requireRetryable(t, "SlowDown", err)

	require.NoError(t, conn.Close())
	testutil.Eventually(t, "the upload to end", func() bool { return len(e.gateway.slots) == 0 })
	_, err = e.get("store", "key")
	requireCode(t, "NoSuchKey", err)
}

func TestClusterUnreachable(t *testing.T) {
	c := &cluster{config: core.Config{Config: kvd.Config{Endpoints: []string{"127.0.0.1:1"}}}}
	_, err := c.serve(t, Config{}).get("store", "key")
	requireRetryable(t, "ServiceUnavailable", err)
}

func TestListingsAreLive(t *testing.T) {
	t.Parallel()
	c := startCluster(t, false)
	e := c.serve(t, Config{})
	var want []string
	for range 2 {
		for range 1100 { // more than a page
			key := fmt.Sprintf("%04d", len(want))
			c.objects.Put(key, nil)
			want = append(want, key)
		}
		require.Equal(t, want, e.keys(&s3.ListObjectsV2Input{Bucket: cache}))
	}
	revisions, err := c.dial(t, "cache").Revisions(t.Context())
	require.NoError(t, err)
	require.Empty(t, revisions)
}

func TestNewConnectionSeesTheOrigin(t *testing.T) {
	t.Parallel()
	c := startCluster(t, false)
	e := c.serve(t, Config{})
	for _, want := range []string{"old", "new"} {
		c.objects.Put("key", []byte(want))
		job := &http.Transport{MaxConnsPerHost: 1}
		t.Cleanup(job.CloseIdleConnections)
		get := func() string {
			resp, err := job.RoundTrip(e.request(time.Now(), "GET", "/cache/key", nil))
			require.NoError(t, err)
			_, body := readResponse(t, resp)
			return body
		}
		require.Equal(t, want, get())
		requests := c.origin.Counts().Requests()
		require.Equal(t, want, get())
		require.Equal(t, requests, c.origin.Counts().Requests())
	}
}
