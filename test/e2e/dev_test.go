//go:build e2e

package e2e

import (
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A devProcess is a running "kvd dev".
type devProcess struct {
	cmd   *exec.Cmd
	log   string // the file that receives its output
	hints string // what it had printed when the cluster was up
}

// startDev runs "kvd dev" until it is stopped or the test ends.
func startDev(t *testing.T, args ...string) *devProcess {
	t.Helper()
	out, err := os.Create(filepath.Join(t.TempDir(), "output"))
	require.NoError(t, err)
	defer func() { _ = out.Close() }()
	d := &devProcess{cmd: exec.Command(kvdBin, append([]string{"dev"}, args...)...), log: out.Name()}
	d.cmd.Stdout = out
	d.cmd.Stderr = out
	require.NoError(t, d.cmd.Start())
	t.Cleanup(func() { d.stop(t) })
	testutil.Eventually(t, "kvd dev to start", func() bool {
		d.hints = d.output()
		return strings.Contains(d.hints, "Ctrl-C") || strings.Contains(d.hints, "kvd: ")
	})
	require.Contains(t, d.hints, "The cluster is up")
	return d
}

func (d *devProcess) output() string {
	text, _ := os.ReadFile(d.log)
	return string(text)
}

func (d *devProcess) stop(t *testing.T) {
	t.Helper()
	if d.cmd.ProcessState == nil {
		require.NoError(t, d.cmd.Process.Signal(os.Interrupt))
		require.NoError(t, d.cmd.Wait(), d.output())
	}
}

func TestDevKeepsDataAndPorts(t *testing.T) {
	home := tempDir(t)
	t.Setenv("XDG_DATA_HOME", home)
	// On an address of its own, the cluster can use the default ports.
	host := fmt.Sprintf("127.%d.%d.1", 1+rand.IntN(250), rand.IntN(250))
	hosts := "--hosts=" + strings.Join([]string{host, host, host}, ",")
	endpoint := "--endpoints=" + host + ":7400"

	dev := startDev(t, hosts)
	require.Contains(t, dev.hints, "kept in "+filepath.Join(home, "kvd/dev"))
	put := kvctl(t, nil, endpoint, "put", "model.pt", "weights")
	require.Zero(t, put.code, put.text())
	command{bin: kvdBin, args: []string{"dev", hosts, "--dir", tempDir(t)}}.run(t).startFailed(t, 2,
		host+":7400", "--temporary")
	command{bin: kvdBin, args: []string{"dev", "--port=0"}}.run(t).startFailed(t, 2, "kvd/dev is in use", "--temporary")
	dev.stop(t)

	command{bin: kvdBin, args: []string{"dev", "--nodes=1"}}.run(t).startFailed(t, 2, "--nodes 3")
	startDev(t, hosts)
	require.Equal(t, "weights", kvctl(t, nil, endpoint, "get", "model.pt").stdout)
}

func TestDevRestartsAfterItIsKilled(t *testing.T) {
	args := []string{"--dir", tempDir(t), "--port=0", "--nodes=1"}
	url := "file://" + tempDir(t)
	dev := startDev(t, append(args, "--store="+url)...)
	endpoint := regexp.MustCompile(`KVD_ENDPOINTS=(.*)`).FindStringSubmatch(dev.hints)[1]
	create := kvctl(t, nil, "--endpoints", endpoint, "namespace", "create", "runs", "--origin="+url, "--writable")
	require.Zero(t, create.code, create.text())
	require.NoError(t, dev.cmd.Process.Kill())
	require.Error(t, dev.cmd.Wait())
	testutil.Eventually(t, "the node to exit", func() bool {
		return strings.Contains(kvctl(t, nil, "--endpoints", endpoint, "get", "k").text(), "that the nodes are running")
	})

	require.Contains(t, startDev(t, append(args, "--store=file://"+tempDir(t))...).hints,
		"start kvd dev again with --store "+url)
}

func TestDevReachesWhatItsUserCan(t *testing.T) {
	dev := startDev(t, "--temporary", "--nodes=1")
	endpoints := "--endpoints=" + regexp.MustCompile(`KVD_ENDPOINTS=(.*)`).FindStringSubmatch(dev.hints)[1]
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, "sample"), []byte("private"), 0o600))
	require.Contains(t, kvctl(t, nil, endpoints, "warm", "file://"+dir).text(), "warmed 1 object")

	get := command{bin: kvctlBin, args: []string{endpoints, "-n", "file://" + dir, "get", "sample"}}
	if get.user = unprivilegedUser(); get.user != nil {
		refused := get.run(t)
		require.Equal(t, 6, refused.code, refused.text())
		require.Contains(t, refused.text(), "belongs to another user")
	}
	require.Equal(t, "private", kvctl(t, nil, endpoints, "-n", "file://"+dir, "get", "sample").stdout)
}

func TestDevAnnouncesDeletion(t *testing.T) {
	dev := startDev(t, "--temporary", "--nodes=1")
	require.Contains(t, dev.hints, "export KVD_ENDPOINTS=")
	announcement := regexp.MustCompile(`DELETES all data, which is in (.*)\.\n`).FindStringSubmatch(dev.hints)
	require.NotNil(t, announcement, dev.hints)
	require.DirExists(t, announcement[1])
	dev.stop(t)
	require.NoDirExists(t, announcement[1])
}

// startDevWithBacklog starts a temporary cluster, and writes model.pt once its origin has the given faults.
func startDevWithBacklog(t *testing.T, origin *s3test.Server, faults s3test.Faults) *devProcess {
	t.Helper()
	t.Setenv("TMPDIR", tempDir(t))
	t.Setenv("KVD_WAIT_FOR_UPLOADS", "0") // The put has to leave its upload to the cluster.
	dev := startDev(t, "--temporary", "--store="+origin.BucketURL("bucket"))
	endpoints := "--endpoints=" + regexp.MustCompile(`KVD_ENDPOINTS=(.*)`).FindStringSubmatch(dev.hints)[1]
	create := kvctl(t, nil, endpoints, "namespace", "create", "runs", "--origin=s3://bucket", "--writable")
	require.Zero(t, create.code, create.text())
	origin.SetFaults(faults)
	put := kvctl(t, nil, endpoints, "-n", "runs", "put", "model.pt", "weights")
	require.Zero(t, put.code, put.text())
	return dev
}

func TestDevFlushesBeforeItStops(t *testing.T) {
	bucket := &s3test.Memory{}
	origin := s3test.Start(map[string]s3test.Bucket{"bucket": bucket})
	defer origin.Close()
	dev := startDevWithBacklog(t, origin, s3test.Faults{Latency: time.Second})
	dev.stop(t)
	_, uploaded := bucket.Get("model.pt")
	require.True(t, uploaded)
}

func TestTemporaryDevKeepsWhatTheOriginLacks(t *testing.T) {
	bucket := &s3test.Memory{}
	origin := s3test.Start(map[string]s3test.Bucket{"bucket": bucket})
	defer origin.Close()
	dev := startDevWithBacklog(t, origin, s3test.Faults{Failure: s3test.Unavailable})
	require.NoError(t, dev.cmd.Process.Signal(os.Interrupt))
	testutil.Eventually(t, "the flush to begin", func() bool { return strings.Contains(dev.output(), "uploading") })
	time.Sleep(time.Second) // an earlier signal would count as a copy of the first
	require.NoError(t, dev.cmd.Process.Signal(os.Interrupt))
	require.Error(t, dev.cmd.Wait())
	remedy := regexp.MustCompile(`run kvd dev (.*) with the same --store flags`).FindStringSubmatch(dev.output())
	require.NotNil(t, remedy, dev.output())

	origin.SetFaults(s3test.Faults{})
	args := append(strings.Fields(remedy[1]), "--port=0", "--store="+origin.BucketURL("bucket"))
	startDev(t, args...).stop(t)
	_, uploaded := bucket.Get("model.pt")
	require.True(t, uploaded)
}

func TestRestartedClusterKeepsALaterDirectWrite(t *testing.T) {
	t.Setenv("KVD_WAIT_FOR_UPLOADS", "0") // A put has to leave its upload to the cluster.
	t.Setenv("KVD_CACHE_DIR", tempDir(t))
	origin := s3test.Start(map[string]s3test.Bucket{"bucket": &s3test.Memory{}})
	defer origin.Close()
	url := origin.BucketURL("bucket")
	args := []string{"--dir", tempDir(t), "--port=0", "--nodes=1", "--store=" + url}
	dev := startDev(t, args...)
	direct := func(args ...string) result { return kvctl(t, nil, append(args, "-n", url)...) }
	throughCluster := func(args ...string) result {
		endpoint := regexp.MustCompile(`KVD_ENDPOINTS=(.*)`).FindStringSubmatch(dev.hints)[1]
		return kvctl(t, nil, append(args, "-n", "s3://bucket", "--endpoints", endpoint)...)
	}
	succeeds := func(r result) { require.Zero(t, r.code, r.text()) }

	// An earlier direct write is no conflict.
	succeeds(direct("put", "latest", "0"))
	succeeds(throughCluster("put", "latest", "100", "--writable"))
	succeeds(throughCluster("flush"))

	origin.SetFaults(s3test.Faults{ReadOnly: true})
	succeeds(throughCluster("put", "latest", "200"))
	require.NoError(t, dev.cmd.Process.Kill())
	require.Error(t, dev.cmd.Wait())
	testutil.Eventually(t, "the node to exit", func() bool {
		return strings.Contains(throughCluster("get", "latest").text(), "that the nodes are running")
	})
	origin.SetFaults(s3test.Faults{})
	succeeds(direct("put", "latest", "300"))

	dev = startDev(t, args...)
	throughCluster("flush").failed(t, 4, "without this cluster")
	succeeds(throughCluster("resolve", "latest", "--discard"))
	require.Equal(t, "300", throughCluster("get", "latest").stdout)
}
