//go:build kubernetes

package kubernetes

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/minio"
)

const (
	repo = "../.."
	// patience is generous, because one machine runs all hosts.
	patience = 10 * time.Minute
)

// A shell runs scripts in a directory that has deploy/, as a clone does, and testdata/.
type shell struct{ dir string }

func newShell(t *testing.T) shell {
	require.NotEmpty(t, os.Getenv("KVD_TEST_CLUSTER"), "these tests must run under run.sh; use make test-kubernetes")
	sh := shell{t.TempDir()}
	for _, path := range []string{repo + "/deploy", "testdata"} {
		path, err := filepath.Abs(path)
		require.NoError(t, err)
		require.NoError(t, os.Symlink(path, filepath.Join(sh.dir, filepath.Base(path))))
	}
	return sh
}

// try runs a script and returns all of its output.
func (sh shell) try(script string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	const functions = `kvctl() { kubectl -n kvd exec kvd-0 -c kvd -- kvctl "$@"; }` + "\n"
	cmd := exec.CommandContext(ctx, "bash", "-eo", "pipefail", "-c", functions+script)
	cmd.Dir = sh.dir
	cmd.WaitDelay = time.Second
	out, err := cmd.CombinedOutput()
	return strings.TrimSpace(string(out)), err
}

func (sh shell) run(t *testing.T, script string) string {
	t.Helper()
	out, err := sh.try(script)
	require.NoError(t, err, "%s\n%s", script, out)
	return out
}

// await runs a script until it succeeds with the given text in its output.
func (sh shell) await(t *testing.T, script, want string) {
	t.Helper()
	for deadline := time.Now().Add(patience / 2); ; time.Sleep(2 * time.Second) {
		out, err := sh.try(script)
		if err == nil && strings.Contains(out, want) {
			return
		}
		require.True(t, time.Now().Before(deadline), "timed out waiting for %q from: %s\n%s", want, script, out)
	}
}

func (sh shell) write(t *testing.T, name, text string) {
	require.NoError(t, os.WriteFile(filepath.Join(sh.dir, name), []byte(text), 0o644))
}

// applyExample creates the objects of an example, after replacing each old text with the new one that follows.
func (sh shell) applyExample(t *testing.T, name string, oldNew ...string) {
	t.Helper()
	text, err := os.ReadFile(repo + "/deploy/helm/examples/" + name)
	require.NoError(t, err)
	for pair := range slices.Chunk(oldNew, 2) {
		require.Contains(t, string(text), pair[0])
	}
	sh.write(t, name, strings.NewReplacer(oldNew...).Replace(string(text)))
	sh.run(t, "kubectl -n team apply -f "+name)
}

// logState describes the cluster, which is gone when the test has ended.
func (sh shell) logState(t *testing.T) {
	out, _ := sh.try(`set +e
		kubectl get pods -A -o wide
		kubectl get events -A --field-selector type=Warning | tail -n 30
		for namespace in kvd team; do
			for pod in $(kubectl -n $namespace get pods -o name); do
				kubectl -n $namespace logs $pod --all-containers --prefix --tail 15 | cut -c 1-400
			done
		done
		kvctl cluster health`)
	t.Log(out)
}

// guide returns the block of the guide that has the given mark, with the name of the test's bucket.
func guide(t *testing.T, mark string) string {
	text, err := os.ReadFile(repo + "/docs/operating/kubernetes.md")
	require.NoError(t, err)
	block := regexp.MustCompile("(?s)<!-- test: " + mark + " -->\n```[a-z]+\n(.*?)```\n").FindSubmatch(text)
	require.NotNil(t, block, "the guide has no block marked %q", mark)
	return strings.ReplaceAll(string(block[1]), "my-bucket", minio.Bucket)
}

// onHost returns where this process finds a path of a host.
func onHost(host, path string) string {
	return filepath.Join(os.Getenv("KVD_TEST_CLUSTER"), host, path)
}

// signal sends a signal to the processes, on all hosts, whose command line begins with the given words. This
// PID namespace has only the cluster's.
func signal(t *testing.T, sig syscall.Signal, program, command string) {
	t.Helper()
	paths, err := filepath.Glob("/proc/[0-9]*/cmdline")
	require.NoError(t, err)
	found := false
	for _, path := range paths {
		cmdline, _ := os.ReadFile(path) // the process may have ended
		args := strings.Split(string(cmdline), "\x00")
		if len(args) > 1 && filepath.Base(args[0]) == program && args[1] == command {
			pid, err := strconv.Atoi(strings.Split(path, "/")[2])
			require.NoError(t, err)
			found = syscall.Kill(pid, sig) == nil || found
		}
	}
	require.True(t, found, "no process runs %s %s", program, command)
}

// A bucket is a MinIO that pods can reach.
type bucket struct {
	*minio.Server
	env string // the variables with which kvd finds it
	// refusesRuns makes uploads to the prefix runs/ fail.
	refusesRuns atomic.Bool
}

func startBucket(t *testing.T) *bucket {
	server, err := minio.Start(t.Context(), t.TempDir())
	require.NoError(t, err)
	t.Cleanup(server.Stop)
	require.NoError(t, server.CreateBucket(t.Context(), "my-kvd-state"))
	target, err := url.Parse(server.Endpoint)
	require.NoError(t, err)
	listener, err := net.Listen("tcp", "10.74.0.1:0")
	require.NoError(t, err)

	b := &bucket{Server: server}
	b.env = fmt.Sprintf("AWS_ENDPOINT_URL=http://%s\nAWS_REGION=us-east-1\n", listener.Addr()) +
		fmt.Sprintf("AWS_ACCESS_KEY_ID=%s\nAWS_SECRET_ACCESS_KEY=%s\n", minio.AccessKey, minio.SecretKey)
	proxy := httputil.NewSingleHostReverseProxy(target)
	proxy.ErrorLog = log.New(io.Discard, "", 0) // nodes cancel uploads
	front := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		uploads := r.Method == http.MethodPut || r.Method == http.MethodPost
		if uploads && strings.Contains(r.URL.Path, "/runs/") && b.refusesRuns.Load() {
			http.Error(w, "unavailable", http.StatusServiceUnavailable)
			return
		}
		proxy.ServeHTTP(w, r)
	})}
	go func() { _ = front.Serve(listener) }()
	t.Cleanup(func() { _ = front.Close() })
	return b
}

func (b *bucket) get(t *testing.T, key string) []byte {
	resp, err := http.Get(b.Endpoint + "/" + minio.Bucket + "/" + key)
	require.NoError(t, err)
	defer func() { _ = resp.Body.Close() }()
	require.Equal(t, http.StatusOK, resp.StatusCode, key)
	data, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	return data
}

// These match testdata/train.py.
const (
	samples         = 32
	sampleBytes     = 64 << 10
	checkpointBytes = 1280 << 10
)

func contents(name string, size int) []byte { return bytes.Repeat([]byte(name), size)[:size] }
