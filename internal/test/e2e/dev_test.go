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

	"github.com/kvd-io/kvd/internal/test/s3test"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

// startDev runs "kvd dev" until stop is called, and returns what it printed when the cluster was up.
func startDev(t *testing.T, args ...string) (hints string, stop func()) {
	t.Helper()
	out, err := os.Create(filepath.Join(t.TempDir(), "output"))
	require.NoError(t, err)
	defer func() { _ = out.Close() }()
	cmd := exec.Command(kvdBin, append([]string{"dev"}, args...)...)
	cmd.Stdout = out
	cmd.Stderr = out
	require.NoError(t, cmd.Start())
	stop = func() {
		if cmd.ProcessState == nil {
			require.NoError(t, cmd.Process.Signal(os.Interrupt))
			require.NoError(t, cmd.Wait())
		}
	}
	t.Cleanup(stop)
	testutil.Eventually(t, "kvd dev to start", func() bool {
		text, _ := os.ReadFile(out.Name())
		hints = string(text)
		return strings.Contains(hints, "Ctrl-C") || strings.Contains(hints, "kvd: ")
	})
	require.Contains(t, hints, "The cluster is up")
	return hints, stop
}

func TestDevKeepsDataAndPorts(t *testing.T) {
	home := tempDir(t)
	t.Setenv("XDG_DATA_HOME", home)
	// On an address of its own, the cluster can use the default ports.
	host := fmt.Sprintf("127.%d.%d.1", 1+rand.IntN(250), rand.IntN(250))
	hosts := "--hosts=" + strings.Join([]string{host, host, host}, ",")
	endpoint := "--endpoints=" + host + ":7400"

	hints, stop := startDev(t, hosts)
	require.Contains(t, hints, "kept in "+filepath.Join(home, "kvd/dev"))
	put := kvctl(t, nil, endpoint, "put", "model.pt", "weights")
	require.Zero(t, put.code, put.text())
	command{bin: kvdBin, args: []string{"dev", hosts}}.run(t).startFailed(t, 2, host+":7400", "--temporary")
	stop()

	command{bin: kvdBin, args: []string{"dev", "--nodes=1"}}.run(t).startFailed(t, 2, "--nodes 3")
	startDev(t, hosts)
	require.Equal(t, "weights", kvctl(t, nil, endpoint, "get", "model.pt").stdout)
}

func TestDevAnnouncesDeletion(t *testing.T) {
	hints, stop := startDev(t, "--temporary", "--nodes=1")
	require.Contains(t, hints, "export KVD_ENDPOINTS=")
	announcement := regexp.MustCompile(`DELETES all data, which is in (.*)\.\n`).FindStringSubmatch(hints)
	require.NotNil(t, announcement, hints)
	require.DirExists(t, announcement[1])
	stop()
	require.NoDirExists(t, announcement[1])
}

func TestDevFlushesBeforeItStops(t *testing.T) {
	bucket := &s3test.Memory{}
	origin := s3test.Start(map[string]s3test.Bucket{"bucket": bucket})
	defer origin.Close()
	hints, stop := startDev(t, "--temporary", "--store=s3="+origin.BucketURL("bucket"))
	endpoints := "--endpoints=" + regexp.MustCompile(`KVD_ENDPOINTS=(.*)`).FindStringSubmatch(hints)[1]
	create := kvctl(t, nil, endpoints, "namespace", "create", "runs", "--origin=s3", "--writable")
	require.Zero(t, create.code, create.text())
	origin.SetFaults(s3test.Faults{Latency: time.Second})
	put := kvctl(t, nil, endpoints, "-n", "runs", "put", "model.pt", "weights")
	require.Zero(t, put.code, put.text())
	stop()
	_, uploaded := bucket.Get("model.pt")
	require.True(t, uploaded)
}
