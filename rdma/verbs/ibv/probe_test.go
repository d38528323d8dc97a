//go:build linux && cgo && !rdmaguest

package ibv

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

// Installing the headers and running "make build" again must enable verbs despite Go's build cache.
// The test runs the real Makefile on a copy of this package with stub commands.
func TestRebuildAfterInstallingHeaders(t *testing.T) {
	testutil.Slow(t)
	dir := t.TempDir()
	run := func(name string, args ...string) string {
		t.Helper()
		cmd := exec.Command(name, args...)
		cmd.Dir = dir
		out, err := cmd.CombinedOutput()
		require.NoError(t, err, "%s", out)
		return strings.TrimSpace(string(out))
	}
	write := func(name, content string) {
		t.Helper()
		name = filepath.Join(dir, name)
		require.NoError(t, os.MkdirAll(filepath.Dir(name), 0o755))
		require.NoError(t, os.WriteFile(name, []byte(content), 0o755))
	}
	for _, name := range []string{"Makefile", "go.mod", "go.sum"} {
		b, err := os.ReadFile(filepath.Join("../../..", name))
		require.NoError(t, err)
		// Rename the module, so that builds without verbs support do not share Go build cache
		// entries with the real package.
		write(name, strings.Replace(string(b), "module github.com/kvd-io/kvd", "module probetest", 1))
	}
	cc := run("go", "env", "CC")
	ccPath, err := exec.LookPath(cc)
	if !Status().Built || err != nil || ccPath == cc {
		t.Skip("requires the rdma-core headers and a C compiler that is found through PATH")
	}
	require.NoError(t, os.CopyFS(filepath.Join(dir, "rdma/verbs/ibv"), os.DirFS(".")))
	write("cmd/kvctl/main.go", `package main; func main() {}`)
	write("cmd/kvd-csi/main.go", `package main; func main() {}`)
	write("cmd/kvd-s3/main.go", `package main; func main() {}`)
	write("cmd/kvd/main.go", `package main; import "probetest/rdma/verbs/ibv"; func main() { print(ibv.Status().Built) }`)

	// Simulate missing rdma-core headers with a compiler wrapper, which the Go build cache cannot
	// detect.
	write("wrapper/"+cc, fmt.Sprintf("#!/bin/sh\nexec %q -DKVD_NO_VERBS \"$@\"\n", ccPath))
	t.Setenv("PATH", filepath.Join(dir, "wrapper")+":"+os.Getenv("PATH"))
	require.Contains(t, run("make", "build"), BuildCommand)
	require.Equal(t, "false", run("bin/kvd"))

	require.NoError(t, os.RemoveAll(filepath.Join(dir, "wrapper")))
	require.NotContains(t, run("make", "build"), BuildCommand)
	require.Equal(t, "true", run("bin/kvd"))
}
