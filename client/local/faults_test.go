package local_test

import (
	"io/fs"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestFSReportsFaults(t *testing.T) {
	testutil.Slow(t)
	for _, failure := range s3test.ReadFailures {
		t.Run(string(failure), func(t *testing.T) {
			t.Parallel()
			bucket := &s3test.Memory{}
			bucket.Put("dir/file", nil)
			server := s3test.Start(map[string]s3test.Bucket{"bucket": bucket})
			defer server.Close()
			cfg := client.Config{Namespace: server.BucketURL("bucket"), Writable: true, CallTimeout: time.Second}
			c, err := client.Dial(t.Context(), cfg)
			require.NoError(t, err)
			defer c.Close()
			fsys := c.FS(t.Context())
			server.SetFaults(s3test.Faults{Failure: failure})

			errs := map[string]error{}
			_, errs["stat"] = fs.Stat(fsys, "dir")
			_, errs["glob"] = fs.Glob(fsys, "*/*")
			errs["walk"] = fs.WalkDir(fsys, ".", func(_ string, _ fs.DirEntry, err error) error { return err })
			for call, err := range errs {
				require.ErrorIs(t, err, client.ErrOrigin, call)
				require.NotErrorIs(t, err, fs.ErrNotExist, call)
			}
		})
	}
}

func TestWriterGetsTheBucketsMessage(t *testing.T) {
	server := s3test.Start(map[string]s3test.Bucket{"bucket": &s3test.Memory{}})
	defer server.Close()
	c, err := client.Dial(t.Context(), client.Config{Namespace: server.BucketURL("bucket"), Writable: true})
	require.NoError(t, err)
	defer c.Close()
	server.SetFaults(s3test.Faults{Failure: s3test.Echo})
	_, err = c.Put(t.Context(), []byte("key"), []byte("value"))
	require.ErrorContains(t, err, s3test.EchoRequestID)
	require.ErrorContains(t, err, s3test.EchoReason)
}
