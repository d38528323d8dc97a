//go:build e2e && servers

package mount

import (
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/framework/ceph"
	"github.com/kvd-io/kvd/test/framework/seaweed"
)

// rotateCheckpoints saves $weights four times, and keeps the last two checkpoints.
const rotateCheckpoints = `
for step in 1 2 3 4; do
	mkdir tmp-$step
	{ echo $step; cat $weights; } > tmp-$step/model
	echo $step > tmp-$step/state
	mv tmp-$step step-$step
	echo $step > latest
	echo $step >> log
	rm -rf step-$((step - 2))
	$flush
done
`

// forEachService runs a test with an empty bucket of each service, which the AWS variables name.
func forEachService(t *testing.T, test func(t *testing.T, bucket string)) {
	use := func(t *testing.T, endpoint, accessKey, secretKey string) {
		t.Setenv("AWS_ENDPOINT_URL", endpoint)
		t.Setenv("AWS_ACCESS_KEY_ID", accessKey)
		t.Setenv("AWS_SECRET_ACCESS_KEY", secretKey)
	}
	t.Run("Ceph", func(t *testing.T) {
		server, err := ceph.Start(t.Context(), tempDir(t))
		require.NoError(t, err)
		t.Cleanup(server.Stop)
		use(t, server.Endpoint, ceph.AccessKey, ceph.SecretKey)
		test(t, ceph.Bucket)
	})
	t.Run("SeaweedFS", func(t *testing.T) {
		server, err := seaweed.Start(t.Context(), tempDir(t))
		require.NoError(t, err)
		t.Cleanup(server.Stop)
		use(t, server.Endpoint, seaweed.WriterAccessKey, seaweed.WriterSecretKey)
		test(t, seaweed.Bucket)
	})
}

func TestServerRunsTheTutorial(t *testing.T) {
	interpreter, err := filepath.Abs(python)
	require.NoError(t, err)
	t.Setenv("PATH", filepath.Dir(kvctlBin)+":"+filepath.Dir(interpreter)+":"+os.Getenv("PATH"))
	forEachService(t, func(t *testing.T, bucket string) {
		out, err := exec.Command(interpreter, "../../python/tools/tutorial.py", "--bucket", bucket).CombinedOutput()
		require.NoError(t, err, "%s", out)
	})
}

func TestServerRotatesCheckpoints(t *testing.T) { forEachService(t, testRotation) }

func testRotation(t *testing.T, bucket string) {
	weights := random(20 * mib) // several parts
	path := tempDir(t) + "/weights"
	writeFile(t, path, weights)
	t.Setenv("weights", path)
	want := map[string]string{
		"latest":       "4\n",
		"log":          "1\n2\n3\n4\n",
		"step-3/model": "3\n" + weights,
		"step-3/state": "3\n",
		"step-4/model": "4\n" + weights,
		"step-4/state": "4\n",
	}
	for _, mode := range []string{"direct", "cluster"} {
		t.Run(mode, func(t *testing.T) {
			newHost(t)
			url := "s3://" + bucket + "/" + mode
			t.Setenv("flush", "true")
			if mode == "cluster" {
				c := ownCluster(t, 1, "--store=s3://"+bucket)
				t.Setenv("KVD_ENDPOINTS", strings.Join(c.Endpoints(), ","))
				t.Setenv("flush", kvctlBin+" flush "+url) // so that each version reaches the bucket
			}
			m := start(t, tempDir(t), nil, url, "--writable")
			shell(t, m.dir, rotateCheckpoints)
			require.Equal(t, "latest\nlog\nstep-3\nstep-4\n", shell(t, m.dir, "ls"))
			got := downloadFiles(t, bucket, mode+"/")
			require.Equal(t, len(want), len(got))
			for name, data := range want {
				requireSame(t, data, got[name])
				requireSame(t, data, readFile(t, m.path(name)))
			}
			require.NotContains(t, m.log(), "rejects conditional writes")
		})
	}
}

// downloadFiles reads the objects under a prefix without kvd, except for directory markers and marks.
func downloadFiles(t *testing.T, bucket, prefix string) map[string]string {
	cfg, err := config.LoadDefaultConfig(t.Context(), config.WithDefaultRegion("us-east-1"))
	require.NoError(t, err)
	sdk := s3.NewFromConfig(cfg, func(o *s3.Options) { o.DisableLogOutputChecksumValidationSkipped = true })
	listing, err := sdk.ListObjectsV2(t.Context(), &s3.ListObjectsV2Input{Bucket: &bucket, Prefix: &prefix})
	require.NoError(t, err)
	files := map[string]string{}
	for _, entry := range listing.Contents {
		name := strings.TrimPrefix(*entry.Key, prefix)
		if origin.IsMarker(*entry.Key) || strings.HasPrefix(name, origin.MarkDir) {
			continue
		}
		obj, err := sdk.GetObject(t.Context(), &s3.GetObjectInput{Bucket: &bucket, Key: entry.Key})
		require.NoError(t, err)
		data, err := io.ReadAll(obj.Body)
		require.NoError(t, err)
		files[name] = string(data)
	}
	return files
}
