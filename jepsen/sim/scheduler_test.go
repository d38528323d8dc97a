//go:build disorder

package sim

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// runtimePatches make the Go scheduler run goroutines in random order and preempt them often. This
// forces interleavings that otherwise occur only rarely, on a loaded machine.
var runtimePatches = []struct{ from, to string }{
	{"const randomizeScheduler = raceenabled\n", "const randomizeScheduler = true\n"},
	{"const forcePreemptNS = 10 * 1000 * 1000 ", "const forcePreemptNS = 30 * 1000 "},
	{"\t\tusleep(delay)\n", "\t\tusleep(20)\n"}, // interval between preemption checks
}

// TestReplayInAnyOrder checks that runs do not depend on goroutine scheduling. It is excluded by
// default with a build tag because it patches the source of a specific Go runtime version.
func TestReplayInAnyOrder(t *testing.T) {
	const from, n = 80, 16
	usual := plainSuite.hashes(t, os.Args[0], from, n)
	require.Equal(t, usual, plainSuite.hashes(t, buildPatched(t), from, n),
		"trace hashes differ; jepsen/sim/DESIGN.md explains how to find the divergence")
}

// buildPatched builds the test binary with runtimePatches and returns its path.
func buildPatched(t *testing.T) string {
	root, err := exec.Command("go", "env", "GOROOT").Output()
	require.NoError(t, err)
	name := filepath.Join(strings.TrimSpace(string(root)), "src", "runtime", "proc.go")
	text, err := os.ReadFile(name)
	require.NoError(t, err)
	changed := string(text)
	for _, d := range runtimePatches {
		require.Equal(t, 1, strings.Count(changed, d.from),
			"%s must contain %q exactly once; update runtimePatches for this Go version", name, d.from)
		changed = strings.Replace(changed, d.from, d.to, 1)
	}
	dir := t.TempDir()
	proc, overlay, program := filepath.Join(dir, "proc.go"), filepath.Join(dir, "overlay.json"),
		filepath.Join(dir, "sim.test")
	require.NoError(t, os.WriteFile(proc, []byte(changed), 0o644))
	list, err := json.Marshal(map[string]map[string]string{"Replace": {name: proc}})
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(overlay, list, 0o644))
	out, err := exec.Command("go", "test", "-c", "-tags", "disorder", "-overlay", overlay, "-o", program,
		".").CombinedOutput()
	require.NoError(t, err, "%s", out)
	return program
}
