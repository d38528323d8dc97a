//go:build e2e && servers

package mount

import (
	"crypto/sha256"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/netns"
	"github.com/kvd-io/kvd/test/framework/testcreds"
	"github.com/kvd-io/kvd/test/framework/testenv"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// rankScripts print the SHA-256 of the object $1. Each rank has its own client, and the directory $2.
var rankScripts = map[string]string{
	"python": `python3 -c 'import hashlib, sys, kvd
with kvd.Client("models") as client, client.open(sys.argv[1], "rb") as file:
    print(hashlib.file_digest(file, "sha256").hexdigest())' "$1"`,

	"mount": `mkdir "$2/mnt" && kvd mount models "$2/mnt" --background --log-file "$2/log" >&2 &&
		sha256sum "$2/mnt/$1" && umount --lazy "$2/mnt"`,

	"kvd-s3": `kvd-s3 --listen=127.0.0.1:0 --export-file "$2/env" >/dev/null &
		trap "kill $!" EXIT
		until [ -s "$2/env" ]; do kill -0 $! || exit; sleep 0.05; done
		. "$2/env"
		curl -sSf --aws-sigv4 aws:amz:us-east-1:s3 --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
			-H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$AWS_ENDPOINT_URL/models/$1" | sha256sum`,
}

// A site is a cluster with TLS and tokens, whose nodes each have a host.
type site struct {
	hosts []*netns.Host
	env   []string
}

func startSite(t *testing.T, addrs []string, origin string) *site {
	network, err := netns.New()
	require.NoError(t, err)
	t.Cleanup(network.Close)
	secrets, err := testcreds.Create(filepath.Join(tempDir(t), "credentials"), addrs...)
	require.NoError(t, err)
	root, err := filepath.Abs("../..")
	require.NoError(t, err)
	private := tempDir(t)
	endpoints := strings.Join(addrs, ":7400,") + ":7400"
	common := testenv.Minimal(
		"PATH="+workDir+":"+root+"/bin:"+os.Getenv("PATH"), "TMPDIR="+private, "HOME="+private,
	)
	s := &site{env: slices.Concat(common, secrets.Env(secrets.RootToken))}
	s.env = append(s.env, "KVD_ENDPOINTS="+endpoints, "PYTHONPATH="+root+"/python/src")

	for i, addr := range addrs {
		h, err := network.Add(addr)
		require.NoError(t, err)
		require.NoError(t, h.Isolate(fmt.Sprint("host", i), private))
		node := exec.Command(kvdBin, append([]string{
			"start", "--data-dir", tempDir(t), "--listen", addr + ":7400", "--shm-dir", private, "--join", endpoints,
			fmt.Sprint("--bootstrap-expect=", len(addrs)), "--shards=4", "--memory=1GiB", "--min-free-disk=16MiB",
			"--store=file://" + origin, "--log-level=warn",
		}, secrets.NodeArgs()...)...)
		node.Env = common
		var log strings.Builder
		node.Stderr = &log
		require.NoError(t, h.Start(node))
		t.Cleanup(func() {
			_ = node.Process.Kill()
			_ = node.Wait()
			if t.Failed() {
				t.Logf("node at %s:\n%s", addr, &log)
			}
		})
		s.hosts = append(s.hosts, h)
	}
	testutil.Eventually(t, "the cluster is healthy", func() bool {
		_, err := s.run(s.hosts[0], "kvctl cluster health")
		return err == nil
	})
	return s
}

// run runs a shell script on a host, in a process group of its own.
func (s *site) run(h *netns.Host, script string, args ...string) (string, error) {
	return h.Run("",
		"env", slices.Concat([]string{"-i"}, s.env, []string{"setsid", "-w", "sh", "-c", script, "sh"}, args)...)
}

// received returns the bytes that have entered all hosts.
func (s *site) received(t *testing.T) (bytes int64) {
	for _, h := range s.hosts {
		traffic, err := h.Traffic()
		require.NoError(t, err)
		bytes += traffic.Received
	}
	return bytes
}

func TestServerRanksOfAHostShareOneTransfer(t *testing.T) {
	const ranks, size = 3, 48 * mib
	addrs := []string{"10.77.0.1", "10.77.0.2", "10.77.0.3", "10.77.0.4"}
	origin := tempDir(t)
	model := random(size)
	for frontEnd := range rankScripts {
		writeFile(t, filepath.Join(origin, frontEnd), model)
	}
	want := fmt.Sprintf("%x", sha256.Sum256([]byte(model)))
	s := startSite(t, addrs, origin)
	_, err := s.run(s.hosts[0], "kvctl namespace create models --origin file://"+origin+" && kvctl -n models warm ''")
	require.NoError(t, err)

	for frontEnd, script := range rankScripts {
		t.Run(frontEnd, func(t *testing.T) {
			before := s.received(t)
			var job sync.WaitGroup
			for _, h := range slices.Repeat(s.hosts, ranks) {
				dir := tempDir(t)
				job.Go(func() {
					out, err := s.run(h, script, frontEnd, dir)
					assert.NoError(t, err)
					assert.Contains(t, out, want)
				})
			}
			job.Wait()
			ratio := float64(s.received(t)-before) / float64((len(addrs)-1)*size)
			t.Logf("%.3f times the minimum has crossed the links", ratio)
			require.InDelta(t, 1.07, ratio, 0.08)
		})
	}
}
