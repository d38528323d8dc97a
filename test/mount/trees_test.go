//go:build e2e

package mount

import (
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const treesURL = "s3://bucket/run"

// A treeFrontEnd makes a call, which is "upload", "copy", "rename" or "delete". The directories end in slashes.
type treeFrontEnd func(call, source, target string) error

func runProgram(program string, args ...string) error {
	if out, err := exec.Command(program, args...).CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return nil
}

func kvctlTrees(call, source, target string) error {
	from, to := treesURL+"/"+source, treesURL+"/"+target
	return runProgram(kvctlBin, map[string][]string{
		"upload": {"load", source, "--prefix", to},
		"copy":   {"cp", "--prefix", from, to},
		"rename": {"mv", "--prefix", from, to},
		"delete": {"del", "--prefix", from},
	}[call]...)
}

func pythonTrees(api string) treeFrontEnd {
	return func(call, source, target string) error {
		return runProgram(python, "testdata/trees.py", api, treesURL, call, source, target)
	}
}

func sdkTrees(t *testing.T, dial func() *core.Client) treeFrontEnd {
	return func(call, source, target string) (err error) {
		c := dial()
		tree := core.Tree{Source: source, Target: target}
		switch call {
		case "upload":
			_, err = c.UploadTree(t.Context(), tree, core.TreeOptions{})
		case "copy":
			_, err = c.CopyTree(t.Context(), c, tree, core.TreeOptions{})
		case "rename":
			_, err = c.RenameTree(t.Context(), c, tree, core.TreeOptions{})
		case "delete":
			_, err = c.DeletePrefix(t.Context(), []byte(source))
		}
		return err
	}
}

// mountTrees renames with a mount, and finishes a rename with the command in the mount's log. The kernel has none
// of the other calls.
func mountTrees(t *testing.T) treeFrontEnd {
	m := start(t, tempDir(t), nil, treesURL, "--writable", "--max-age", shortMaxAge.String())
	return func(call, source, target string) error {
		if call != "rename" {
			return kvctlTrees(call, source, target)
		}
		logged := regexp.MustCompile(`command=("kvctl .*?")`).FindStringSubmatch(m.log())
		if logged == nil {
			return syscall.Rename(m.path(source), m.path(target))
		}
		command, err := strconv.Unquote(logged[1])
		require.NoError(t, err)
		return runProgram("sh", "-c", command)
	}
}

// TestTrees takes one checkpoint through each front end. The bucket begins to refuse writes in the middle of each
// call, which is then repeated.
func TestTrees(t *testing.T) {
	testutil.Slow(t)
	seed := testutil.Seed(t)
	for _, name := range []string{"cluster", "direct"} {
		t.Run(name, func(t *testing.T) {
			b := newBucket(t)
			t.Setenv("PATH", workDir+":"+os.Getenv("PATH"))
			t.Setenv("AWS_ENDPOINT_URL", b.server.URL)
			t.Setenv("AWS_REGION", "us-east-1")
			t.Setenv("AWS_ACCESS_KEY_ID", "test")
			t.Setenv("AWS_SECRET_ACCESS_KEY", "test")
			dial := func() *core.Client { return dialDirect(t, treesURL) }
			if name == "cluster" {
				c := ownCluster(t, 1, "--store=s3://bucket")
				t.Setenv("KVD_ENDPOINTS", c.Endpoints()[0])
				dial = func() *core.Client {
					cfg := c.config()
					cfg.Namespace = treesURL
					cfg.Writable = true
					client, err := core.Dial(t.Context(), cfg)
					require.NoError(t, err)
					t.Cleanup(func() { _ = client.Close() })
					return client
				}
			} else {
				t.Setenv("KVD_TOKEN", "")
				t.Setenv("KVD_CA", "")
			}
			observer := dial()
			for frontEnd, call := range map[string]treeFrontEnd{
				"go":     sdkTrees(t, dial),
				"kvctl":  kvctlTrees,
				"python": pythonTrees("client"),
				"fsspec": pythonTrees("fsspec"),
				"mount":  mountTrees(t),
			} {
				t.Run(frontEnd, func(t *testing.T) { moveCheckpoint(t, seed, b, observer, frontEnd+"/", call) })
			}
		})
	}
}

func moveCheckpoint(t *testing.T, seed uint64, b *bucket, observer *core.Client, root string, frontEnd treeFrontEnd) {
	const marker = ".metadata"
	rng := rand.New(rand.NewPCG(seed, 0))
	local := tempDir(t) + "/"
	files := map[string]string{marker: "complete", "large": random(2 * mib)}
	for i := range 3 + rng.IntN(4) {
		files[fmt.Sprint([]string{"", "optimizer/"}[rng.IntN(2)], "rank-", i)] = random(rng.IntN(1000))
	}
	for name, contents := range files {
		writeFile(t, filepath.Join(local, name), contents)
	}
	require.NoError(t, os.Chtimes(local+marker, time.Time{}, time.Unix(1, 0)))

	contentsOf := func(dir string) map[string]string {
		contents := map[string]string{}
		for key, value := range b.objects() {
			if name, ok := strings.CutPrefix(key, "run/"+root+dir); ok {
				contents[name] = value
			}
		}
		return contents
	}
	var changesLeft atomic.Int64
	b.Watch(func(key string) {
		for _, dir := range []string{"a/", "b/", "c/"} {
			if contents := contentsOf(dir); contents[marker] != "" {
				assert.Len(t, contents, len(files), "%s has its marker after a change of %s", dir, key)
			}
		}
		if !strings.Contains(key, ".kvd-") && changesLeft.Add(-1) == 0 {
			b.server.SetFaults(s3test.Faults{ReadOnly: true})
		}
	})
	for _, step := range []struct {
		call, source, target string
		changes              int // after which the bucket fails
	}{
		{call: "upload", source: local, target: root + "a/", changes: 1 + rng.IntN(len(files)-1)},
		{call: "copy", source: root + "a/", target: root + "b/", changes: 1 + rng.IntN(len(files)-1)},
		{call: "rename", source: root + "b/", target: root + "c/", changes: len(files) + 1}, // the marker's delete
		{call: "delete", source: root + "c/", changes: 1},
	} {
		changesLeft.Store(int64(step.changes))
		err := frontEnd(step.call, step.source, step.target)
		if err == nil { // a cluster may have taken all changes
			err = observer.Flush(t.Context(), nil, nil)
		}
		require.Error(t, err, step.call)
		b.server.SetFaults(s3test.Faults{})
		flush := func() {
			testutil.Eventually(t, "the uploads end", func() bool { return observer.Flush(t.Context(), nil, nil) == nil })
		}
		flush()
		if step.call == "upload" || len(contentsOf(strings.TrimPrefix(step.source, root))) > 0 {
			require.NoError(t, frontEnd(step.call, step.source, step.target), step.call)
			flush()
		}
		if step.target != "" {
			require.True(t, assert.ObjectsAreEqual(files, contentsOf(strings.TrimPrefix(step.target, root))), step.call)
		}
	}
	require.Len(t, contentsOf(""), len(files), "only the upload remains")
}
