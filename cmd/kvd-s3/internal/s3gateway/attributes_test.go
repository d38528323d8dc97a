package s3gateway

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

func sampleAttributes() http.Header {
	return http.Header{
		"Content-Type":                                {"text/csv"},
		"Content-Encoding":                            {"br"},
		"X-Amz-Meta-Owner":                            {"vision"},
		"X-Amz-Server-Side-Encryption":                {"aws:kms"},
		"X-Amz-Server-Side-Encryption-Aws-Kms-Key-Id": {"arn:aws:kms:key"},
		"X-Amz-Storage-Class":                         {"STANDARD_IA"},
	}
}

func taggedAttributes() http.Header {
	h := sampleAttributes()
	h.Set("X-Amz-Tagging", "stage=raw%20data")
	h.Set("X-Amz-Meta-Long", strings.Repeat("x", 1000))
	return h
}

// requireHeaders checks that a request succeeds and that its response has some headers.
func requireHeaders(t *testing.T, req *http.Request, want http.Header) {
	resp, err := http.DefaultClient.Do(req)
	require.NoError(t, err)
	defer resp.Body.Close()
	require.Equal(t, http.StatusOK, resp.StatusCode)
	for name := range want {
		if name == "X-Amz-Tagging" {
			require.Equal(t, "1", resp.Header.Get("X-Amz-Tagging-Count"))
		} else {
			require.Equal(t, want.Get(name), resp.Header.Get(name), name)
		}
	}
}

func TestOriginAttributes(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := startCluster(t, false)
	e := c.serve(t, Config{})
	sdk := c.dial(t, "cache")
	for _, key := range []string{"cold", "warm", "unread"} {
		c.objects.PutWithHeader(key, []byte("data"), sampleAttributes())
	}
	c.objects.PutWithHeader("tagged", []byte("data"), taggedAttributes())
	c.objects.PutWithHeader("cached", []byte("data"), taggedAttributes())
	_, err := sdk.Tag(ctx, "v1", "")
	require.NoError(t, err)
	// requests returns the number of requests to the origin that two of the gateway's take.
	requests := func(method, key string, want http.Header) int64 {
		before := c.origin.Counts().Requests()
		for range 2 {
			requireHeaders(t, e.request(time.Now(), method, "/cache--at-v1/"+key, nil), want)
		}
		return c.origin.Counts().Requests() - before
	}
	for _, key := range []string{"warm", "cached"} {
		_, err := sdk.Get(ctx, []byte(key))
		require.NoError(t, err)
	}
	require.EqualValues(t, 1, requests("GET", "cold", sampleAttributes()))
	require.EqualValues(t, 0, requests("GET", "warm", sampleAttributes()))
	require.EqualValues(t, 1, requests("HEAD", "unread", sampleAttributes()))
	require.EqualValues(t, 2, requests("HEAD", "tagged", taggedAttributes()))
	tags, err := e.GetObjectTagging(ctx, &s3.GetObjectTaggingInput{Bucket: new("cache--at-v1"), Key: new("tagged")})
	require.NoError(t, err)
	require.Equal(t, "raw data", *tags.TagSet[0].Value)

	// Cached data does not depend on the origin, even if its attributes do.
	c.origin.SetFaults(s3test.Faults{Failure: s3test.Denied})
	e.requireObject("cache--at-v1", "cached", []byte("data"))
	info, err := sdk.Stat(ctx, []byte("cached"), core.WithAttributes())
	require.NoError(t, err)
	require.True(t, info.AttributesUnknown)
	c.origin.SetFaults(s3test.Faults{})
}

func TestAttributesReachTheOrigin(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := startNode(t, false)
	c.objects.PutWithHeader("log", []byte("1"), taggedAttributes())
	c.create(t, admin.NamespaceSpec{Name: "runs", Origin: "s3://data", Writable: true})
	e := c.serve(t, Config{})
	sdk := c.dial(t, "runs")

	_, err := e.CopyObject(ctx, &s3.CopyObjectInput{Bucket: new("runs"), Key: new("copy"), CopySource: new("runs/log")})
	require.NoError(t, err)
	_, err = sdk.Append(ctx, []byte("log"), []byte("2"))
	require.NoError(t, err)
	headers := []string{"Content-Encoding", "br", "X-Amz-Tagging", "a=b", "X-Amz-Storage-Class", "STANDARD_IA"}
	status, _ := send(t, e.request(time.Now(), "PUT", "/runs/put", []byte("3"), headers...))
	require.Equal(t, http.StatusOK, status)
	require.NoError(t, sdk.Flush(ctx, nil, nil))

	afterAppend := taggedAttributes()
	afterAppend.Del("X-Amz-Meta-Owner")
	afterAppend.Del("X-Amz-Meta-Long")
	for key, want := range map[string]http.Header{"log": afterAppend, "copy": taggedAttributes()} {
		requireHeaders(t, e.request(time.Now(), "HEAD", "/runs/"+key, nil), want)
		obj, _ := c.objects.Get(key)
		require.Subset(t, obj.Header, want, key)
		require.Equal(t, want.Get("X-Amz-Meta-Owner"), obj.Header.Get("X-Amz-Meta-Owner"), key)
	}
	obj, _ := c.objects.Get("put")
	for i := 0; i < len(headers); i += 2 {
		require.Equal(t, headers[i+1], obj.Header.Get(headers[i]))
	}
}

func TestUnknownStorageClassIsRefused(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := startNode(t, false)
	c.create(t, admin.NamespaceSpec{Name: "runs", Origin: "s3://data", Writable: true})
	e := c.serve(t, Config{})
	bucket := new("runs")
	key := new("k")
	_, err := e.PutObject(ctx, &s3.PutObjectInput{Bucket: bucket, Key: new("source"), StorageClass: "GLACIER"})
	require.NoError(t, err)

	_, err = e.PutObject(ctx, &s3.PutObjectInput{Bucket: bucket, Key: key, StorageClass: "BOGUS"})
	require.ErrorContains(t, err, "InvalidStorageClass")
	multipart := &s3.CreateMultipartUploadInput{Bucket: bucket, Key: key, StorageClass: "BOGUS"}
	_, err = e.CreateMultipartUpload(ctx, multipart)
	require.ErrorContains(t, err, "InvalidStorageClass")
	_, err = e.CopyObject(ctx, &s3.CopyObjectInput{
		Bucket:       bucket,
		Key:          key,
		CopySource:   new("runs/source"),
		StorageClass: "BOGUS",
	})
	require.ErrorContains(t, err, "InvalidStorageClass")
	status, _ := send(t, e.request(time.Now(), "HEAD", "/runs/k", nil))
	require.Equal(t, http.StatusNotFound, status)
}

func TestRenameCopiesInsideTheBucket(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := startNode(t, false)
	c.create(t, admin.NamespaceSpec{Name: "runs", Origin: "s3://data", Writable: true})
	e := c.serve(t, Config{})
	sdk := c.dial(t, "runs")
	for _, canCopy := range []bool{true, false} {
		c.origin.SetFaults(s3test.Faults{NoCopy: !canCopy})
		data := randomBytes(2 * mib) // The client copies a small object itself.
		dir := fmt.Sprint(canCopy, "/")
		c.objects.PutWithHeader(dir+"a", data, taggedAttributes())
		before := c.origin.Counts()
		_, err := e.CopyObject(ctx, &s3.CopyObjectInput{
			Bucket: new("runs"), Key: new(dir + "b"), CopySource: new("runs/" + dir + "a"),
		})
		require.NoError(t, err)
		_, err = sdk.Rename(ctx, []byte(dir+"a"), []byte(dir+"c"))
		require.NoError(t, err)
		require.NoError(t, sdk.Flush(ctx, nil, nil))
		if after := c.origin.Counts(); canCopy {
			require.Equal(t, before.Bytes, after.Bytes)
			require.Less(t, after.BytesIn-before.BytesIn, int64(4096))
		}
		for _, key := range []string{dir + "b", dir + "c"} {
			obj, _ := c.objects.Get(key)
			require.Subset(t, obj.Header, taggedAttributes(), key)
			requireHeaders(t, e.request(time.Now(), "HEAD", "/runs/"+key, nil), taggedAttributes())
			e.requireObject("runs", key, data)
		}
		_, exists := c.objects.Get(dir + "a")
		require.False(t, exists)
		require.Empty(t, c.objects.Uploads())
	}
}
