//go:build e2e

package e2e

import (
	"bytes"
	"debug/elf"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestProductionBuildHasNoChaos checks that a build without the chaos tag contains no fault
// injection code and does not act on its flags or environment variables.
func TestProductionBuildHasNoChaos(t *testing.T) {
	traces := []string{"kvd/test/framework/faults", "KVD_CHAOS", "chaos-socket", "no-confirmation"}
	if testing.CoverMode() == "" { // Coverage counters keep the package's empty functions in the binary.
		traces = append(traces, "kvd/internal/base/chaos")
	}
	for _, bin := range []string{kvdBin, kvctlBin} {
		b, err := os.ReadFile(bin)
		require.NoError(t, err)
		require.True(t, bytes.Contains(b, []byte("kvd/server.(*Node).Stop")) || bin == kvctlBin,
			"%s contains no function names, so this test cannot inspect it", bin)
		for _, trace := range traces {
			require.False(t, bytes.Contains(b, []byte(trace)), "%s contains %q", bin, trace)
		}
		f, err := elf.Open(bin)
		require.NoError(t, err)
		symbols, err := f.Symbols()
		require.NoError(t, err)
		require.NoError(t, f.Close())
		for _, s := range symbols {
			require.NotContains(t, s.Name, "ackUncommittedLocked", "chaos-only code is linked")
		}
	}
	// The node cannot listen on this reserved address, so it exits after parsing its settings.
	args := []string{"start", "--data-dir", filepath.Join(tempDir(t), "data"), "--listen", "192.0.2.1:7400", "--insecure"}
	command{bin: kvdBin, args: append(args, "--chaos-socket", "x")}.run(t).startFailed(t, 2,
		"unknown flag: --chaos-socket")
	r := command{bin: kvdBin, args: args, env: []string{"KVD_CHAOS_BREAK=no-confirmation", "KVD_CHAOS_SOCKET=x"}}.run(t)
	require.NotZero(t, r.code)
	for _, name := range []string{"KVD_CHAOS_BREAK", "KVD_CHAOS_SOCKET"} {
		require.Contains(t, r.text(), `"ignoring unknown environment variable" name=`+name)
	}
}
