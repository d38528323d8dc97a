//go:build e2e

package mount

import (
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestFrontEndsReadWithoutQuorum(t *testing.T) {
	testutil.Slow(t)
	c := ownCluster(t, 3)
	writeFile(t, filepath.Join(c.origin, "data/train/1"), "tagged")
	ns := c.namespace(t, admin.NamespaceSpec{Origin: "files/data"})
	ns.mustRun(t, "tag", "v1")
	writeFile(t, filepath.Join(c.origin, "data/train/2"), "+current")
	ns.mustRun(t, "warm") // Without a quorum, a dataset starts only if its listing is stored.
	want := map[string]string{"v1": "tagged", "": "tagged+current"}

	// connect starts each front end at each revision, and returns what makes them read everything.
	connect := func() (read func()) {
		var jobs []*job
		var checks []func()
		environments := map[string][]string{
			"python": {"KVD_ENDPOINTS=" + strings.Join(c.Endpoints(), ","), "KVD_TOKEN=" + readFile(t, ns.tokenFile)},
			"s3":     ns.startEndpoint(t),
		}
		for tag, contents := range want {
			for frontEnd, env := range environments {
				program := []string{python, "testdata/contents.py", frontEnd, ns.name, tag}
				j := startJob(t, ".", slices.Concat([]string{"env"}, env, program)...)
				j.awaitLines(1)
				jobs = append(jobs, j)
				checks = append(checks, func() { require.Equal(t, contents, j.finish(), frontEnd) })
			}
			m := ns.mount(revisionFlag(tag)...)
			checks = append(checks, func() { require.Equal(t, contents, shell(t, m.dir, "cat train/*")) })
		}
		return func() {
			// The Python jobs share an agent, which keeps the output of the first open until all have ended.
			for _, j := range jobs {
				j.resume()
			}
			for _, check := range checks {
				check()
			}
		}
	}
	readWithRunning := connect()
	for _, n := range c.Nodes()[1:] {
		require.NoError(t, n.Kill())
	}
	readWithRunning()
	connect()()

	for tag, contents := range want {
		kvctl := func(args ...string) string {
			out, err := ns.job(t, kvctlBin, slices.Concat([]string{"-n", ns.name}, args, revisionFlag(tag))...).Output()
			require.NoError(t, err, args)
			return string(out)
		}
		var got string
		for _, key := range regexp.MustCompile(`train/\d`).FindAllString(kvctl("ls", "train/"), -1) {
			kvctl("stat", key)
			got += kvctl("get", key)
		}
		require.Equal(t, contents, got)
	}
	require.Contains(t, ns.mustRun(t, "revisions"), "v1")
	ns.mount().awaitLog("cannot reach a quorum")
	report, _ := exec.Command(kvctlBin, ns.endpoints(), "cluster", "health", "-o", "json").Output() // it is unhealthy
	require.Contains(t, string(report), "read_without_quorum")
	require.Contains(t, string(report), "clients that reach no quorum read")

	out, err := ns.run("get", "train/1", "--consistency=linearizable", "--timeout=2s")
	require.Error(t, err)
	require.Contains(t, out, "needs a quorum")
}

func revisionFlag(tag string) []string {
	if tag == "" {
		return nil
	}
	return []string{"--revision=" + tag}
}
