//go:build servers

package cloud

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/ports"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/ceph"
	"github.com/kvd-io/kvd/test/framework/minio"
	"github.com/kvd-io/kvd/test/framework/seaweed"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// These tests run the conformance suite against other projects' servers. "make test-stores" installs
// or names them.

// s3Subject returns the subject for a bucket, and sets up credentials for it.
func s3Subject(t *testing.T, endpoint, bucket, accessKey, secretKey string) subject {
	isolate(t)
	const profile = "[%s]\naws_access_key_id=%s\naws_secret_access_key=%s\n"
	profiles := fmt.Appendf(nil, profile+profile, "default", accessKey, secretKey, "wrong", accessKey, secret)
	file := filepath.Join(t.TempDir(), "credentials")
	require.NoError(t, os.WriteFile(file, profiles, 0o600))
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", file)
	url := "s3://" + bucket + "?endpoint=" + endpoint
	return subject{url: url, deniedURL: url + "&profile=wrong", missingURL: "s3://none?endpoint=" + endpoint}
}

func TestServerMinIO(t *testing.T) {
	start := func(t *testing.T) (*minio.Server, subject) {
		server, err := minio.Start(t.Context(), t.TempDir())
		require.NoError(t, err)
		t.Cleanup(server.Stop)
		s := s3Subject(t, server.Endpoint, minio.Bucket, minio.AccessKey, minio.SecretKey)
		s.attributes = s3Attributes
		s.defects = map[string]string{"conditions/delete": "MinIO ignores the condition of a delete"}
		return server, s
	}
	t.Run("default", func(t *testing.T) {
		_, s := start(t)
		conform(t, s)
	})
	// The ETags of encrypted objects are not hashes of their contents.
	t.Run("versioned and encrypted", func(t *testing.T) {
		server, s := start(t)
		require.NoError(t, server.KeepVersions(t.Context()))
		s.url += "&sse=aws:kms"
		s.versioned = true
		s.expire = func(key string) error { return server.Expire(t.Context(), key) }
		conform(t, s)

		missingKey := openWritable(t, s.url+"&sse_kms_key_id=none")
		require.ErrorContains(t, missingKey.CheckWritable(t.Context()), "KMS key")
	})
}

func TestServerSeaweedFS(t *testing.T) {
	server, err := seaweed.Start(t.Context(), t.TempDir())
	require.NoError(t, err)
	defer server.Stop()
	s := s3Subject(t, server.Endpoint, seaweed.Bucket, seaweed.WriterAccessKey, seaweed.WriterSecretKey)
	s.attributes = objectAttributes(nil)
	s.defects = map[string]string{"names/backslash": "SeaweedFS stores a backslash as a slash"}
	conform(t, s)
}

func TestServerCeph(t *testing.T) {
	server, err := ceph.Start(t.Context(), t.TempDir())
	require.NoError(t, err)
	defer server.Stop()
	s := s3Subject(t, server.Endpoint, ceph.Bucket, ceph.AccessKey, ceph.SecretKey)
	s.attributes = objectAttributes(nil)
	const ignored = "Ceph 16 ignores the condition"
	s.defects = map[string]string{
		"conditions/create from parts":  ignored,
		"conditions/replace from parts": ignored,
		"conditions/delete":             ignored,
		"copy/percent":                  "Ceph 16 does not find a source whose name has a percent sign",
		"names/not-xml":                 "Ceph 16 echoes the prefix of a listing without encoding it",
	}
	conform(t, s)
}

func TestServerFakeGCS(t *testing.T) {
	port, err := ports.Take("127.0.0.1", 1)
	require.NoError(t, err)
	endpoint := fmt.Sprint("http://127.0.0.1:", port[0])
	server := exec.CommandContext(t.Context(), "fake-gcs-server",
		"-scheme=http", "-host=127.0.0.1", fmt.Sprint("-port=", port[0]), "-backend=memory", "-log-level=error")
	require.NoError(t, server.Start(), "make test-stores installs it")
	t.Cleanup(func() { _ = server.Wait() })
	t.Setenv("STORAGE_EMULATOR_HOST", endpoint)

	const ignored = "fake-gcs-server ignores the condition"
	for name, versioned := range map[string]bool{"default": false, "versioned": true} {
		t.Run(name, func(t *testing.T) {
			testutil.Eventually(t, "the bucket is created", func() bool {
				bucket := fmt.Sprintf(`{"name": %q, "versioning": {"enabled": %t}}`, name, versioned)
				resp, err := http.Post(endpoint+"/storage/v1/b", "application/json", strings.NewReader(bucket))
				if err != nil {
					return false
				}
				discard(resp.Body)
				return resp.StatusCode == http.StatusOK
			})
			conform(t, subject{
				url:        "gs://" + name,
				missingURL: "gs://none",
				versioned:  versioned,
				attributes: objectAttributes(map[string]string{layout.StorageClass: "NEARLINE"}),
				defects: map[string]string{
					"abort":                         "fake-gcs-server answers 500 if a source is missing",
					"conditions/create from parts":  ignored,
					"conditions/replace from parts": ignored,
					"conditions/delete":             ignored,
				},
			})
		})
	}
}
