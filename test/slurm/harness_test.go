//go:build slurm

package slurm

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/s3test"
)

const (
	isolatedEnv = "KVD_SLURM_TEST"
	// loginAddress is the address of the host that the tests and their buckets run on.
	loginAddress = "10.74.0.100"
	nobody       = 65534
	ranks        = 3
	sample       = "a sample"
	// patience only detects hangs. A requeue takes KillWait and the start of a cluster.
	patience = 3 * time.Minute
)

var paused = s3test.Faults{Failure: s3test.Unavailable}

func TestMain(m *testing.M) {
	if os.Getenv(isolatedEnv) != "" {
		os.Exit(m.Run())
	}
	args := []string{"--net", "--mount", "--uts", "--pid", "--kill-child", "--mount-proc", "testdata/cluster.sh"}
	cmd := exec.Command("unshare", append(args, os.Args...)...)
	cmd.Env = append(os.Environ(), isolatedEnv+"=1")
	cmd.Stdout = os.Stdout
	cmd.Stderr = os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := cmd.Run(); err != nil {
		fmt.Fprintln(os.Stderr, "Slurm tests, which need root:", err)
		os.Exit(1)
	}
}

// A user has a working directory and two buckets, and submits jobs.
type user struct {
	t   *testing.T
	uid uint32
	dir string
	env []string

	checkpoints *s3test.Memory
	origin      *s3test.Server // serves the checkpoints
	dataset     *s3test.Memory
	datasetURL  string
}

func newUser(t *testing.T, uid uint32) *user {
	dir, err := os.MkdirTemp("/run", "home")
	require.NoError(t, err)
	require.NoError(t, os.Chown(dir, int(uid), int(uid)))
	u := &user{t: t, uid: uid, dir: dir, checkpoints: &s3test.Memory{}}
	u.dataset = &s3test.Memory{}
	u.dataset.Put("sample", []byte(sample))
	u.datasetURL = serve(t, "dataset", u.dataset).BucketURL("dataset")
	u.origin = serve(t, "bucket", u.checkpoints)
	u.env = []string{
		"HOME=" + dir,
		"CACHE_DIR=/run/local",
		"CACHE_MEMORY=512MiB",
		"CHECKPOINTS=" + u.origin.BucketURL("bucket"),
		"KVD_SHARDS=8",
		"KVD_STATE_LEASE=3s",
	}
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(u.run("sh", "-c", "tail -n 40 slurm-*.out; tail -n 8 kvd-*.log /run/log/slurmctld | cut -c -250"))
			u.run("scancel", "--me")
		}
	})
	return u
}

func serve(t *testing.T, name string, bucket s3test.Bucket) *s3test.Server {
	l, err := net.Listen("tcp", loginAddress+":0")
	require.NoError(t, err)
	s := s3test.Serve(l, map[string]s3test.Bucket{name: bucket})
	t.Cleanup(s.Close)
	return s
}

// run runs a program as the user.
func (u *user) run(args ...string) string {
	u.t.Helper()
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Dir = u.dir
	cmd.Env = append(os.Environ(), u.env...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: u.uid, Gid: u.uid}}
	out, err := cmd.CombinedOutput()
	require.NoError(u.t, err, "%q: %s", args, out)
	return strings.TrimSpace(string(out))
}

// await polls slowly, because most conditions start a process.
func (u *user) await(what string, cond func() bool) {
	u.t.Helper()
	for deadline := time.Now().Add(patience); !cond(); time.Sleep(time.Second / 4) {
		require.True(u.t, time.Now().Before(deadline), "timed out waiting for %s", what)
	}
}

func (u *user) exists(name string) bool {
	_, err := os.Stat(filepath.Join(u.dir, name))
	return err == nil
}

func (u *user) read(name string) string {
	u.t.Helper()
	b, err := os.ReadFile(filepath.Join(u.dir, name))
	require.NoError(u.t, err)
	return strings.TrimSpace(string(b))
}

// uploaded returns the contents of an object in the bucket, or "" if there is none.
func (u *user) uploaded(key string) string {
	obj, ok := u.checkpoints.Get(key)
	if !ok {
		return ""
	}
	return strings.TrimSpace(string(obj.Bytes()))
}

type job struct {
	*user
	id string
}

// submit runs kvd.sbatch on the given hosts.
func (u *user) submit(hosts string, command ...string) job {
	u.t.Helper()
	u.await("idle hosts", func() bool { return u.run("sinfo", "-h", "-r", "-t", "idle", "-o", "%D") == "5" })
	nodes := fmt.Sprint("--nodes=", len(strings.Fields(u.run("scontrol", "show", "hostnames", hosts))))
	args := []string{"sbatch", "--parsable", nodes, "--nodelist=" + hosts, "/run/bin/kvd.sbatch", u.datasetURL}
	return job{u, u.run(append(args, command...)...)}
}

func (j job) field(name string) string {
	return regexp.MustCompile(`\b` + name + `=(\S*)`).FindStringSubmatch(j.run("scontrol", "show", "job", j.id))[1]
}

func (j job) output() string { return j.read("slurm-" + j.id + ".out") }

func (j job) ended() bool {
	state := j.field("JobState")
	return state != "PENDING" && state != "RUNNING" && state != "COMPLETING"
}

// awaitFile waits until the job has created a file.
func (j job) awaitFile(name string) {
	j.t.Helper()
	j.await(name, func() bool {
		require.False(j.t, j.ended(), "the job has ended without creating %s", name)
		return j.exists(name)
	})
}

// awaitEnd returns the job's state and exit status, as in "COMPLETED 0:0".
func (j job) awaitEnd() string {
	j.t.Helper()
	j.await("the job to end", j.ended)
	return j.field("JobState") + " " + j.field("ExitCode")
}

// requeue ends the job's run as a preemption does, and holds the job.
func (j job) requeue() {
	j.t.Helper()
	j.admin("scontrol", "requeuehold", j.id)
	j.await("the run to end", func() bool { return j.field("JobState") == "PENDING" })
}

// release lets a held job run on the given hosts.
func (j job) release(hosts string) {
	j.t.Helper()
	j.admin("scontrol", "update", "job="+j.id, "ReqNodeList="+hosts)
	j.admin("scontrol", "release", j.id)
}

func (j job) admin(args ...string) {
	j.t.Helper()
	out, err := exec.Command(args[0], args[1:]...).CombinedOutput()
	require.NoError(j.t, err, "%q: %s", args, out)
}

// leftovers returns the hosts that have files of the job, and "shared" for the working directory.
func (j job) leftovers() (places []string) {
	dirs, err := filepath.Glob("/run/hosts/*/kvd-" + j.id)
	require.NoError(j.t, err)
	for _, dir := range dirs {
		places = append(places, filepath.Base(filepath.Dir(dir)))
	}
	if j.exists(".kvd-" + j.id) {
		places = append(places, "shared")
	}
	return places
}
