package cloud

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func startDirectoryBucket(t *testing.T) (url string, _ *s3test.Server, _ *s3test.Memory) {
	isolate(t)
	t.Setenv("AWS_ACCESS_KEY_ID", secret)
	t.Setenv("AWS_SECRET_ACCESS_KEY", secret)
	bucket := &s3test.Memory{}
	server := s3test.Start(map[string]s3test.Bucket{s3test.DirectoryBucket: bucket})
	t.Cleanup(server.Close)
	return "s3://" + s3test.DirectoryBucket + "?endpoint=" + server.URL, server, bucket
}

func TestDirectoryBucket(t *testing.T) {
	url, _, bucket := startDirectoryBucket(t)
	s := memorySubject(bucket, false)
	s.url = url
	s.attributes = objectAttributes(nil)
	s.variant = true
	conform(t, s)
	require.Empty(t, bucket.Uploads())
}

func TestDirectoryBucketListsAnyPrefix(t *testing.T) {
	rng := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	url, server, bucket := startDirectoryBucket(t)
	name := func() string { return []string{"a", "a-", "ab", "b"}[rng.IntN(4)] }
	var keys []string
	for i := range 40 {
		key := fmt.Sprint(name(), i)
		for range rng.IntN(3) {
			key = name() + "/" + key
		}
		keys = append(keys, key)
		bucket.Put(key, []byte(key))
	}
	server.SetFaults(s3test.Faults{Failure: s3test.Internal, Every: 25})
	o := open(t, url, "")
	for range 10 {
		key := keys[rng.IntN(len(keys))]
		prefix := key[:rng.IntN(len(key)+1)]
		checkListings(t, o, keys, prefix, "", key)
		want := selectKeys(keys, origin.Query{Prefix: prefix, After: key})
		require.ElementsMatch(t, want, keysOf(t, open(t, url, "").ScanAfter(t.Context(), prefix, key)))
	}
}

func TestDirectoryBucketListsOnlyMatchingSubdirectories(t *testing.T) {
	url, server, bucket := startDirectoryBucket(t)
	want := []string{"train-0", "train-1/a"}
	for _, key := range want {
		bucket.Put(key, []byte(key))
	}
	for i := range 3 * listPageSize {
		bucket.Put(fmt.Sprint("raw/", i), nil)
	}
	require.Equal(t, want, keysOf(t, open(t, url, "").List(t.Context(), "train-", "")))
	require.EqualValues(t, 3, server.Counts().Lists, "one request for the session, and one for each directory")
}

func TestDirectoryBucketGetsObjectsWithoutTags(t *testing.T) {
	url, _, _ := startDirectoryBucket(t)
	o := openWritable(t, url)
	headers := map[string]string{layout.Tagging: "a=b", layout.Redirect: "/other"}
	_, err := o.Put(t.Context(), origin.Write{Key: "key", ID: "id", Headers: headers}, []byte(content))
	require.NoError(t, err)
	require.Equal(t, content, string(readAll(t, o, "key")))
}
