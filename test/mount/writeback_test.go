//go:build e2e

package mount

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

func TestWritesReachTheOrigin(t *testing.T) {
	c := sharedCluster(t)
	origin := filepath.Join(c.origin, "written")
	writeFile(t, filepath.Join(origin, "1/model"), "old")
	writeFile(t, filepath.Join(origin, "log"), "one\n")
	ns := c.namespace(t, admin.NamespaceSpec{Origin: "files/written", Writable: true})
	m := ns.mount()
	model := random(20 * mib)
	writeFile(t, m.path("2.tmp/model"), model)
	shell(t, m.dir, "mv 2.tmp 2; cp 1/model first; rm -r 1; echo two >>log; touch log; mkdir empty")
	const files = "find . -type f -not -path './.kvd-namespaces/*' | sort | xargs"
	require.Equal(t, "./2/model ./first ./log\n", shell(t, m.dir, files))

	require.NoError(t, ns.Flush(t.Context(), nil, nil))
	require.Equal(t, "./2/model ./first ./log\n", shell(t, origin, files))
	require.Equal(t, "oldone\ntwo\n", shell(t, origin, "cat first log"))
	requireSame(t, model, readFile(t, filepath.Join(origin, "2/model")))
	require.DirExists(t, m.path("empty"))
}

func TestNamesThatTheBucketRejects(t *testing.T) {
	bucket := &s3test.Memory{}
	origin := s3test.Start(map[string]s3test.Bucket{"bucket": bucket})
	defer origin.Close()
	prefix := strings.Repeat(strings.Repeat("p", 199)+"/", 4) // leaves 224 bytes
	c := ownCluster(t, 1, "--store="+origin.BucketURL("bucket"))
	ns := c.namespace(t, admin.NamespaceSpec{Origin: "s3://bucket/" + prefix, Writable: true})
	m := ns.mount()
	longest := strings.Repeat("f", 224)
	writeFile(t, m.path(longest), "fits")

	_, err := os.Create(m.path(longest + "f"))
	require.ErrorIs(t, err, syscall.ENAMETOOLONG)
	require.ErrorIs(t, os.Mkdir(m.path(longest+"d"), 0o777), syscall.ENAMETOOLONG)
	require.ErrorIs(t, os.Rename(m.path(longest), m.path(longest+"f")), syscall.ENAMETOOLONG)
	_, err = os.Create(m.path("new\nline"))
	require.ErrorIs(t, err, syscall.EINVAL)

	require.NoError(t, ns.Flush(t.Context(), nil, nil))
	_, ok := bucket.Get(prefix + longest)
	require.True(t, ok)
}

func TestCheckpointWhileUploadsFail(t *testing.T) {
	bucket := &s3test.Memory{}
	bucket.Put("README", []byte("runs"))
	origin := s3test.Start(map[string]s3test.Bucket{"bucket": bucket})
	defer origin.Close()
	ns := ownCluster(t, 1, "--store="+origin.BucketURL("bucket")).namespace(t,
		admin.NamespaceSpec{Origin: "s3://bucket", Writable: true})
	m := ns.mount("--timeout=10s")
	var changed []string
	bucket.Watch(func(key string) {
		if key != "tmp/" { // the marker is uploaded only if it still exists by its turn
			changed = append(changed, key)
		}
	})

	origin.SetFaults(s3test.Faults{ReadOnly: true})
	shell(t, m.dir, "mkdir tmp; echo 1 >tmp/shard; echo 2 >tmp/.done; mv tmp 1; ls 1")
	origin.SetFaults(s3test.Faults{})
	require.NoError(t, ns.Flush(t.Context(), nil, nil))
	bucket.Watch(nil)
	require.Equal(t,
		[]string{"tmp/shard", "tmp/.done", "1/shard", "1/.done", "tmp/.done", "tmp/shard"}, slices.Compact(changed))
}
