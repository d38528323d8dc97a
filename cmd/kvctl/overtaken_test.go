package main

import (
	"bytes"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

func TestOvertakenFileIsSentAgainWithoutACluster(t *testing.T) {
	t.Setenv("KVD_ENDPOINTS", "")
	t.Setenv(localcache.DirVariable, "/dev/null") // so that no cache starts
	t.Setenv("AWS_EC2_METADATA_DISABLED", "true")
	t.Setenv("AWS_ACCESS_KEY_ID", "id")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
	data := servertest.RandomValue(int(2*origin.PartSize(0) + 1)) // a smaller file takes one request
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, "model"), data, 0o600))

	for name, c := range map[string]struct {
		line string
		want error
	}{
		"put":  {line: "put s3://bucket/runs/model --file " + dir + "/model"},
		"load": {line: "load " + dir + " --prefix s3://bucket/runs"},
		"pipe": {line: "put s3://bucket/runs/model", want: kvd.ErrOriginConflict},
	} {
		t.Run(name, func(t *testing.T) {
			bucket := &s3test.Memory{}
			s3 := s3test.Start(map[string]s3test.Bucket{"bucket": bucket})
			defer s3.Close()
			var overtaken atomic.Bool
			front := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.URL.Path == "/bucket/runs/model" && r.URL.Query().Has("uploadId") && !overtaken.Swap(true) {
					bucket.Put("runs/model", []byte("theirs"))
				}
				s3.ServeHTTP(w, r)
			}))
			defer front.Close()
			t.Setenv("AWS_ENDPOINT_URL", front.URL)

			root := newRoot()
			root.SetIn(bytes.NewReader(data))
			root.SetOut(io.Discard)
			root.SetArgs(strings.Fields(c.line))
			require.ErrorIs(t, execute(t.Context(), root), c.want)
			require.True(t, overtaken.Load())
			require.Equal(t, c.want == nil, bytes.Equal(data, bucket.Contents("runs/model")))
		})
	}
}
