//go:build e2e

package mount

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// guideURL is the URL under which the guides keep their jobs' directories.
const guideURL = "s3://my-bucket/runs"

// A team has one node that writes to guideURL, and a token that may read and write there.
type team struct {
	*namespace
	t      *testing.T
	bucket *s3test.Memory
	store  *s3test.Server
}

func newTeam(t *testing.T) team {
	bucket := &s3test.Memory{}
	store := s3test.Start(map[string]s3test.Bucket{"my-bucket": bucket})
	t.Cleanup(store.Close)
	c := ownCluster(t, 1, "--store="+store.BucketURL("my-bucket"))
	runs := c.namespace(t, admin.NamespaceSpec{Origin: guideURL, Writable: true})
	return team{namespace: runs, t: t, bucket: bucket, store: store}
}

// shell runs a command line with the team's token.
func (m team) shell(line string) (output string, err error) {
	cmd := m.job(m.t, "bash", "-c", "exec 2>&1; "+line)
	cmd.Env = append(cmd.Env, "PATH="+filepath.Dir(kvctlBin)+":"+os.Getenv("PATH"))
	out, err := cmd.Output()
	return string(out), err
}

func (m team) succeeds(line string) string {
	m.t.Helper()
	output, err := m.shell(line)
	require.NoError(m.t, err, "%s: %s", line, output)
	return output
}

func (m team) fails(line string) string {
	m.t.Helper()
	output, err := m.shell(line)
	require.Error(m.t, err, "%s: %s", line, output)
	return output
}

// remedy returns the first command in a text that has the given flag.
func (m team) remedy(text, flag string) string {
	m.t.Helper()
	const word = `('[^']*'|[^\s']+)`
	command := regexp.MustCompile(`kvctl (resolve ` + word + ` ` + flag + `|-n \S+ resolve ` + flag + ` -- ` + word + `)`)
	require.Regexp(m.t, command, text)
	return command.FindString(text)
}

// guideRemedy is like remedy, and requires the page on uploads to show the same command.
func (m team) guideRemedy(text, flag string) string {
	m.t.Helper()
	command := m.remedy(text, flag)
	require.Contains(m.t, readFile(m.t, "../../docs/reference/uploads.md"), "$ "+command+"\n")
	return command
}

func (m team) mountJob(name string) *mounted {
	return start(m.t, tempDir(m.t), nil, guideURL+"/"+name, "--writable", "--token-file", m.tokenFile, m.endpoints())
}

func TestRemediesForALoss(t *testing.T) {
	testutil.Slow(t)
	m := newTeam(t)
	healthy := m.mountJob("run-41")
	unlucky := m.mountJob("run-42")
	early := m.mountJob("run-42")
	m.store.SetFaults(s3test.Faults{ReadOnly: true})
	writeFile(t, unlucky.path("final.pt"), random(2*mib))
	writeFile(t, healthy.path("before"), "kept")
	node := m.cluster.Nodes()[0]
	require.NoError(t, node.Kill())
	require.NoError(t, os.RemoveAll(filepath.Join(node.DataDir, "pieces")))
	m.store.SetFaults(s3test.Faults{})
	require.NoError(t, node.Start())
	require.NoError(t, node.AwaitServing(t.Context()))

	const flush = "kvctl flush " + guideURL + "/run-42"
	rollBack := m.guideRemedy(m.fails(flush), "--rollback")
	require.Contains(t, m.fails("kvd unmount "+early.dir), "final.pt")
	note := m.succeeds("echo y | script --quiet --return --command '" + rollBack + "' /dev/null") // it needs a terminal

	writeFile(t, healthy.path("after"), "kept")
	m.succeeds("kvctl flush " + guideURL + "/run-41")
	m.succeeds("kvd unmount " + healthy.dir)
	require.ErrorIs(t, os.WriteFile(unlucky.path("done"), nil, 0o644), syscall.EROFS)
	require.Contains(t, m.fails("kvd unmount "+unlucky.dir), "final.pt")
	require.False(t, isMounted(t, unlucky.dir))
	<-unlucky.exited
	require.Equal(t, 1, unlucky.cmd.ProcessState.ExitCode())

	restarted := m.mountJob("run-42")
	writeFile(t, restarted.path("next"), "saved")
	m.succeeds("kvd unmount " + restarted.dir)
	report := m.fails(flush)
	require.Contains(t, report, "final.pt")

	put := "export " + strings.Join(m.startEndpoint(t), " ") + "; curl --silent --fail-with-body --request PUT " +
		"--aws-sigv4 aws:amz:us-east-1:s3 --user $AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY " +
		"--header x-amz-content-sha256:UNSIGNED-PAYLOAD --data x $AWS_ENDPOINT_URL/" + m.name
	m.succeeds(put + "/run-41/done")
	acknowledge := m.guideRemedy(report, "--acknowledge")
	require.Contains(t, m.fails(put+"/run-42/done"), acknowledge)
	require.Contains(t, note, acknowledge)
	m.succeeds(acknowledge)
	m.succeeds(put + "/run-42/done")
	m.succeeds(flush)
}

func TestUnmountWithoutAnAnswer(t *testing.T) {
	testutil.Slow(t)
	m := newTeam(t)
	job := m.mountJob("run-42")
	writeFile(t, job.path("final.pt"), "weights")
	unmount := "kvd unmount " + job.dir
	job.pauseHost()
	require.Contains(t, m.fails(unmount), "resume or kill")
	job.signalHost(syscall.SIGKILL)
	<-job.exited
	require.Contains(t, m.fails(unmount), "cannot tell whether writes were lost")
	require.False(t, isMounted(t, job.dir))
	m.succeeds("kvctl flush " + guideURL + "/run-42")
}

func TestRemediesForAConflict(t *testing.T) {
	testutil.Slow(t)
	m := newTeam(t)
	const flush = "kvctl flush " + guideURL
	for _, key := range []string{"run-42/latest", "run-42/a $b", "-why?"} {
		for flag, want := range map[string]string{"--overwrite": "ours", "--discard": "theirs"} {
			version, err := m.Put(t.Context(), []byte(key), []byte("first"))
			require.NoError(t, err)
			m.succeeds(flush)
			m.store.SetFaults(s3test.Faults{ReadOnly: true})
			_, err = m.Put(t.Context(), []byte(key), []byte("ours"), core.IfVersion(version))
			require.NoError(t, err)
			m.bucket.Put("runs/"+key, []byte("theirs"))
			m.store.SetFaults(s3test.Faults{})

			m.succeeds(m.remedy(m.fails(flush), flag))
			m.succeeds(flush)
			object, _ := m.bucket.Get("runs/" + key)
			require.Equal(t, want, string(object.Bytes()))
		}
	}
}
