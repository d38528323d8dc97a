//go:build e2e

package mount

import (
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestMissesUseTheEnvironmentOfTheirClient(t *testing.T) {
	b := newBucket(t)
	for _, key := range []string{"set/1", "set/2", "set/3"} {
		b.Put(key, []byte(key))
	}
	m := newSharedMachine(t)
	writeFile(t, m.home+"/.aws/config", "[default]\ncredential_process = keys\nendpoint_url = http://store.invalid\n")
	for _, dir := range []string{"x", "y"} {
		program := filepath.Join(m.home, dir, "keys")
		keys := `{"Version": 1, "AccessKeyId": "` + dir + `$JOB", "SecretAccessKey": "password"}`
		writeFile(t, program, fmt.Sprintf("#!/bin/sh\necho %q\n", keys))
		require.NoError(t, os.Chmod(program, 0o755))
	}
	// Only the proxy, which is the bucket's own server, knows the endpoint.
	kvctl := func(dir, job, proxy string) string {
		return fmt.Sprintf("PATH=~/%s:$PATH JOB=%s http_proxy=%s kvctl -n s3://bucket/set ", dir, job, proxy)
	}
	first := kvctl("x", "1", b.server.URL)
	second := kvctl("y", "2", b.server.URL)
	requireDenied := func(script string) {
		out, err := m.try("a", script)
		require.Error(t, err, script)
		require.Contains(t, out, "denied")
	}

	b.server.SetFaults(s3test.Faults{AccessKey: "x1"})
	m.run("a", first+"tag v1; "+first+"get 1")
	require.Equal(t, "set/1", m.run("a", second+"get 1 --revision=v1"), "a hit needs no rights")
	misses := []string{"get 2", "get 3 --revision=v1", "ls", "tag v2", "warm"}
	for _, command := range misses {
		requireDenied(second + command)
	}

	b.server.SetFaults(s3test.Faults{AccessKey: "y2"})
	requireDenied(first + "get 2")
	m.run("a", "! "+kvctl("y", "2", "127.0.0.1:1")+"get 2 --timeout=1s")
	for _, command := range misses {
		m.run("a", second+command)
	}
	require.Len(t, cacheProcess.FindAllString(m.run("a", "kvd status"), -1), 1)
	shell(t, m.scratch["a"], "! grep -r password .")
}

func TestMountWaitsForRenewedKeys(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	for _, key := range []string{"1", "2", "3"} {
		b.Put(key, []byte(key))
	}
	file := filepath.Join(tempDir(t), "credentials")
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", file)
	t.Setenv("AWS_ACCESS_KEY_ID", "")
	logIn := func(key string) {
		writeFile(t, file, "[default]\naws_secret_access_key = password\naws_access_key_id = "+key)
	}
	url := "s3://bucket?endpoint=" + b.server.URL
	logIn("0")
	runLocal(t, kvctlBin, "tag", url, "v1")
	m := start(t, tempDir(t), nil, url, "--revision=v1", "--timeout=60s")

	// Each object needs the keys of its name, which arrive only after the read has been rejected.
	read := func(key string) {
		b.server.SetFaults(s3test.Faults{AccessKey: key})
		before := b.server.Counts().Gets
		result := make(chan string, 1)
		go func() {
			data, err := os.ReadFile(m.path(key))
			result <- fmt.Sprint(string(data), err)
		}()
		testutil.Eventually(t, "the read is repeated", func() bool {
			return b.server.Counts().Gets > before+8 || len(result) > 0
		})
		logIn(key)
		require.Equal(t, key+"<nil>", <-result)
	}
	read("1") // before the bucket has ever accepted the mount's keys
	read("2")
	stopCaches(t, syscall.SIGKILL)
	read("3")
	require.Equal(t, "3", runLocal(t, kvctlBin, "-n", url, "get", "3", "--revision=v1"), "new keys keep the tags")
}

func TestJobKeepsItsCredentialsIfTheCacheIsKilled(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	b.Put("key", []byte("text"))
	runLocal(t, kvctlBin, "tag", b.url(""), "v1")
	gets := b.server.Counts().Gets
	b.server.SetFaults(s3test.Faults{Failure: s3test.Stall})
	t.Setenv("AWS_ACCESS_KEY_ID", "job")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "password")
	output := make(chan string, 1)
	go func() {
		out, _ := tryLocal(kvctlBin, "warm", "s3://bucket?endpoint="+b.server.URL, "--revision=v1")
		output <- out
	}()
	testutil.Eventually(t, "the job has begun", func() bool { return b.server.Counts().Gets > gets })
	stopCaches(t, syscall.SIGKILL)
	b.server.SetFaults(s3test.Faults{AccessKey: "job"})
	require.Contains(t, <-output, "warmed 1 object")
}

func TestEndpointsDoNotShareData(t *testing.T) {
	buckets := []*bucket{newBucket(t), newBucket(t)}
	for _, b := range buckets {
		b.Put("key", []byte(b.server.URL))
		runLocal(t, kvctlBin, "warm", b.url(""))
		runLocal(t, kvctlBin, "tag", b.url(""), "v1")
	}
	for _, b := range buckets {
		require.Equal(t, b.server.URL, runLocal(t, kvctlBin, "get", b.url("/key"), "--revision=v1"))
	}
}
