//go:build e2e && servers

package mount

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strings"
	"testing"

	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/minio"
)

// readWithPython prints the objects of a tagged revision as JSON, with bytes as code points.
const readWithPython = `
import json, sys, kvd
tagged = kvd.Client(sys.argv[1]).at("v1")
keys = [info.key for info in tagged.list("train/")]
print(json.dumps({k: v.decode("latin-1") for k, v in zip(keys, tagged.get_many(keys))}))
`

func TestServerTagKeepsItsBytes(t *testing.T) {
	ctx := t.Context()
	bucket, err := minio.Start(ctx, tempDir(t))
	require.NoError(t, err)
	defer bucket.Stop()
	require.NoError(t, bucket.KeepVersions(ctx))
	t.Setenv("AWS_ACCESS_KEY_ID", minio.AccessKey)
	t.Setenv("AWS_SECRET_ACCESS_KEY", minio.SecretKey)
	root := "s3://" + minio.Bucket
	query := "?endpoint=" + bucket.Endpoint
	c := ownCluster(t, 3, "--store="+root+query, "--store="+root+"/public"+query+"&anonymous=true")
	// Each reader has its own copy of the dataset, so that none fills the cache for another.
	readers := []string{"Python", "mount", "kvd-s3", "expired"}
	put := func(key, data string) {
		for _, dir := range append(readers, "public") {
			require.NoError(t, bucket.Put(ctx, dir+"/"+key, []byte(data)))
		}
	}

	const count = 40
	key := func(i int) string { return fmt.Sprintf("train/%02d", i) }
	want := map[string]string{}
	for i := range count {
		want[key(i)] = random(1 + i*i*1500) // up to three chunks
		put(key(i), want[key(i)])
	}
	namespaces := map[string]*namespace{}
	for _, reader := range readers {
		ns := c.namespace(t, admin.NamespaceSpec{Origin: root + "/" + reader})
		ns.mustRun(t, "warm", "train/")
		require.Contains(t, ns.mustRun(t, "tag", "v1"), "the tag keeps its bytes")
		namespaces[reader] = ns
	}
	public := c.namespace(t, admin.NamespaceSpec{Origin: root + "/public"})
	require.Regexp(t, "may not keep its bytes.*s3:GetBucketVersioning", public.mustRun(t, "tag", "v1"))

	for i := range count {
		switch i % 4 {
		case 0, 1:
			put(key(i), strings.Repeat("!", len(want[key(i)])+i%4))
		case 2:
			for _, reader := range readers {
				require.NoError(t, bucket.Delete(ctx, reader+"/"+key(i)))
			}
		}
	}
	for _, ns := range namespaces {
		ns.mustRun(t, "evict")
	}
	requireOriginal := func(t *testing.T, got map[string]string) {
		require.Len(t, got, count)
		for key, data := range want {
			requireSame(t, data, got[key])
		}
	}

	t.Run("Python", func(t *testing.T) {
		ns := namespaces["Python"]
		cmd := ns.job(t, "python3", "-c", readWithPython, ns.name)
		cmd.Env = append(cmd.Env, "PYTHONPATH=../../python/src")
		out, err := cmd.Output()
		require.NoError(t, err)
		var decoded map[string]string
		require.NoError(t, json.Unmarshal(out, &decoded))
		got := map[string]string{}
		for key, text := range decoded {
			var data []byte
			for _, r := range text {
				data = append(data, byte(r))
			}
			got[key] = string(data)
		}
		requireOriginal(t, got)
	})

	t.Run("mount", func(t *testing.T) {
		ns := namespaces["mount"]
		m := start(t, tempDir(t), nil, ns.name+"/train", "--revision=v1", "--token-file", ns.tokenFile, ns.endpoints())
		entries, err := os.ReadDir(m.dir)
		require.NoError(t, err)
		got := map[string]string{}
		for _, entry := range entries {
			got["train/"+entry.Name()] = readFile(t, m.path(entry.Name()))
		}
		requireOriginal(t, got)
	})

	t.Run("kvd-s3", func(t *testing.T) {
		ns := namespaces["kvd-s3"]
		endpoint := ns.s3Client(t)
		name := ns.name + "--at-v1"
		listing, err := endpoint.ListObjectsV2(ctx, &s3.ListObjectsV2Input{Bucket: &name, Prefix: new("train/")})
		require.NoError(t, err)
		got := map[string]string{}
		for _, entry := range listing.Contents {
			obj, err := endpoint.GetObject(ctx, &s3.GetObjectInput{Bucket: &name, Key: entry.Key})
			require.NoError(t, err)
			data, err := io.ReadAll(obj.Body)
			require.NoError(t, err)
			got[*entry.Key] = string(data)
		}
		requireOriginal(t, got)
	})

	t.Run("expired", func(t *testing.T) {
		for _, key := range []string{key(1), key(2)} {
			require.NoError(t, bucket.Expire(ctx, "expired/"+key))
			out, err := namespaces["expired"].run("get", key, "--revision=v1")
			require.Error(t, err)
			require.Contains(t, out, "expired")
		}
	})

	t.Run("in doubt", func(t *testing.T) {
		requireSame(t, want[key(4)], public.mustRun(t, "get", key(4), "--revision=v1"))
	})
}

// s3Client returns a client of a new kvd-s3 that has only the variables that it prints.
func (ns *namespace) s3Client(t *testing.T) *s3.Client {
	for _, variable := range ns.startEndpoint(t) {
		name, value, _ := strings.Cut(variable, "=")
		t.Setenv(name, value)
	}
	cfg, err := config.LoadDefaultConfig(t.Context(), config.WithDefaultRegion("us-east-1"))
	require.NoError(t, err)
	return s3.NewFromConfig(cfg, func(o *s3.Options) {
		o.UsePathStyle = true
		o.DisableLogOutputChecksumValidationSkipped = true
	})
}
