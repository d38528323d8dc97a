//go:build e2e && servers

package e2e

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/ceph"
	"github.com/kvd-io/kvd/test/framework/minio"
	"github.com/kvd-io/kvd/test/framework/seaweed"
)

// A realBucket is the prefix "runs/" of a bucket, as a program other than kvd sees it.
type realBucket struct {
	name, endpoint, accessKey, secretKey string
}

func (b realBucket) sdk() *s3.Client {
	return s3.New(s3.Options{
		BaseEndpoint: &b.endpoint, Region: "us-east-1", UsePathStyle: true,
		Credentials: aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) {
			return aws.Credentials{AccessKeyID: b.accessKey, SecretAccessKey: b.secretKey}, nil
		}),
	})
}

func (b realBucket) put(t *testing.T, key string, data []byte) {
	_, err := b.sdk().PutObject(t.Context(), &s3.PutObjectInput{
		Bucket: &b.name, Key: new("runs/" + key), Body: bytes.NewReader(data),
	})
	require.NoError(t, err)
}

// requireHolds checks that the prefix has exactly these objects, and no unfinished uploads.
func (b realBucket) requireHolds(t *testing.T, want map[string][]byte) {
	t.Helper()
	listing, err := b.sdk().ListObjectsV2(t.Context(), &s3.ListObjectsV2Input{Bucket: &b.name, Prefix: new("runs/")})
	require.NoError(t, err)
	var keys []string
	for _, obj := range listing.Contents {
		if key := strings.TrimPrefix(aws.ToString(obj.Key), "runs/"); !strings.HasPrefix(key, ".kvd-namespaces/") {
			keys = append(keys, key)
		}
	}
	require.ElementsMatch(t, slices.Collect(maps.Keys(want)), keys)
	for key, data := range want {
		obj, err := b.sdk().GetObject(t.Context(), &s3.GetObjectInput{Bucket: &b.name, Key: new("runs/" + key)})
		require.NoError(t, err)
		got, err := io.ReadAll(obj.Body)
		require.NoError(t, err)
		require.True(t, bytes.Equal(data, got), "%s has the wrong contents", key)
	}
	await(t, "all uploads have ended", func() error {
		out, err := b.sdk().ListMultipartUploads(t.Context(), &s3.ListMultipartUploadsInput{Bucket: &b.name})
		if err == nil && len(out.Uploads) > 0 {
			err = fmt.Errorf("%s is being uploaded", aws.ToString(out.Uploads[0].Key))
		}
		return err
	})
}

// An uploadProxy serves a bucket at another endpoint, where it can delay objects and their parts.
type uploadProxy struct {
	realBucket
	delayed sync.RWMutex
	arrived sync.Map // the paths for which a part has arrived
}

func (b realBucket) behindProxy(t *testing.T) *uploadProxy {
	target, err := url.Parse(b.endpoint)
	require.NoError(t, err)
	forward := httputil.NewSingleHostReverseProxy(target)
	p := &uploadProxy{realBucket: b}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Query().Has("partNumber") {
			p.arrived.Store(r.URL.Path, true)
		}
		if r.Method == http.MethodPut {
			p.delayed.RLock()
			defer p.delayed.RUnlock()
		}
		forward.ServeHTTP(w, r)
	}))
	t.Cleanup(server.Close)
	p.endpoint = server.URL
	return p
}

// delayUploads makes objects and parts wait in the proxy while f runs.
func (p *uploadProxy) delayUploads(f func()) {
	p.delayed.Lock()
	defer p.delayed.Unlock()
	f()
}

// awaitPart waits until a part of key has arrived at the proxy.
func (p *uploadProxy) awaitPart(t *testing.T, key string) {
	t.Helper()
	await(t, "the upload of "+key+" has begun", func() error {
		if _, ok := p.arrived.Load("/" + p.name + "/runs/" + key); !ok {
			return errors.New("no part has arrived")
		}
		return nil
	})
}

// startCluster starts a cluster that can write to the bucket. For the directory "denied", it has the
// given URL parameter in place of those credentials.
func (b realBucket) startCluster(t *testing.T, reader string) *cluster {
	const profile = "[%s]\naws_access_key_id=%s\naws_secret_access_key=%s\n"
	file := filepath.Join(tempDir(t), "credentials")
	require.NoError(t, os.WriteFile(file, fmt.Appendf(nil, profile+profile, "writer", b.accessKey,
		b.secretKey, "reader", seaweed.AccessKey, seaweed.SecretKey), 0o600))
	store := "--store=s3://" + b.name
	query := "?endpoint=" + b.endpoint + "&"
	c := newCluster(t, devcluster.Config{
		Env:  []string{"AWS_SHARED_CREDENTIALS_FILE=" + file},
		Args: []string{store + query + "profile=writer", store + "/denied" + query + reader},
	})
	r := c.kvctl(t, "namespace", "create", "runs", "--origin", "s3://"+b.name+"/runs", "--writable")
	require.Zero(t, r.code, r.text())
	return c
}

func TestS3WriteBackToSeaweedFS(t *testing.T) {
	s, err := seaweed.Start(t.Context(), tempDir(t))
	require.NoError(t, err)
	t.Cleanup(s.Stop)
	bucket := realBucket{seaweed.Bucket, s.Endpoint, seaweed.WriterAccessKey, seaweed.WriterSecretKey}
	// For some seconds after it has started, SeaweedFS holds back such writes.
	_, err = bucket.sdk().PutObject(t.Context(), &s3.PutObjectInput{
		Bucket:      &bucket.name,
		Key:         new("warm/up"),
		Body:        strings.NewReader("data"),
		IfNoneMatch: new("*"),
	})
	require.NoError(t, err)
	testWriteBack(t, bucket, "profile=reader", nil)
}

func TestS3WriteBackToCeph(t *testing.T) {
	s, err := ceph.Start(t.Context(), tempDir(t))
	require.NoError(t, err)
	t.Cleanup(s.Stop)
	testWriteBack(t, realBucket{ceph.Bucket, s.Endpoint, ceph.AccessKey, ceph.SecretKey}, "anonymous=true", nil)
}

func TestS3WriteBackToMinIO(t *testing.T) {
	s, err := minio.Start(t.Context(), tempDir(t))
	require.NoError(t, err)
	t.Cleanup(s.Stop)
	setQuota := func(size int64) { require.NoError(t, s.SetQuota(t.Context(), size)) }
	testWriteBack(t, realBucket{minio.Bucket, s.Endpoint, minio.AccessKey, minio.SecretKey}, "anonymous=true", setQuota)
}

// testWriteBack follows a job's checkpoints to the loss of its cluster. setQuota may be nil.
func testWriteBack(t *testing.T, bucket realBucket, reader string, setQuota func(size int64)) {
	proxy := bucket.behindProxy(t)
	c := proxy.startCluster(t, reader)
	c.kvctl(t, "namespace", "create", "s3://"+bucket.name+"/denied", "--writable").failed(t, 6, "access denied")
	run := func(args ...string) {
		r := c.kvctl(t, append([]string{"-n", "runs"}, args...)...)
		require.Zero(t, r.code, r.text())
	}
	want := map[string][]byte{}
	put := func(key string, size int) {
		want[key] = make([]byte, size)
		rand.Read(want[key])
		r := c.kvctlIn(t, want[key], "-n", "runs", "put", key, "--file", "-")
		require.Zero(t, r.code, r.text())
	}

	put("1/model.tmp", 40<<20+1)
	put("1/empty", 0)
	put("1/rng state+é", 2<<20)
	put("latest", 10)
	run("flush")
	bucket.requireHolds(t, want)

	proxy.delayUploads(func() {
		run("mv", "1/model.tmp", "1/model")
		want["1/model"] = want["1/model.tmp"]
		delete(want, "1/model.tmp")
		run("del", "1/empty")
		delete(want, "1/empty")
		put("2/model", 33<<20)
		put("latest", 11)
		// A part shows that the cluster has recorded the upload's ID. A node that is killed before
		// then leaves an empty upload that no other node can know of.
		proxy.awaitPart(t, "1/model")
		proxy.awaitPart(t, "2/model")
		require.NoError(t, c.Node(1).Kill())
	})
	c.restart(t, 1)
	run("flush")
	bucket.requireHolds(t, want)

	bucket.put(t, "latest", []byte("theirs"))
	put("latest", 12)
	run("flush")
	bucket.requireHolds(t, want)

	bucket.put(t, "lock", []byte("theirs"))
	run("del", "lock")
	run("flush")
	theirs := maps.Clone(want)
	theirs["lock"] = []byte("theirs")
	bucket.put(t, "lock", theirs["lock"])
	c.kvctl(t, "-n", "runs", "put", "lock", "ours", "--if-absent").failed(t, 4)
	run("del", "lock")
	run("flush")
	proxy.delayUploads(func() {
		run("put", "lock", "ours", "--if-absent")
		bucket.put(t, "lock", theirs["lock"])
	})
	c.kvctl(t, "-n", "runs", "flush").failed(t, 4, "lock", "resolve")
	bucket.requireHolds(t, theirs)
	run("resolve", "lock", "--overwrite")
	want["lock"] = []byte("ours")

	if setQuota != nil {
		setQuota(1 << 10)
		put("3/model", 1<<20)
		c.kvctl(t, "-n", "runs", "flush").failed(t, 8, "out of space")
		setQuota(0)
	}
	run("flush")
	bucket.requireHolds(t, want)

	require.NoError(t, c.Kill())
	restored := bucket.startCluster(t, reader).dial(t, func(c *core.Config) { c.Namespace = "runs" })
	for key, data := range want {
		wantObject(t, restored, key, data)
	}
}
