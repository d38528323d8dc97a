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

// disorder is what makes of Go's scheduler one that lets goroutines go on in any order, and
// takes the processor away from them in the middle of what they do: what a machine under load
// does to one run in some hundred, in each step of each.
var disorder = []struct{ from, to string }{
	{"const randomizeScheduler = raceenabled\n", "const randomizeScheduler = true\n"},
	{"const forcePreemptNS = 10 * 1000 * 1000 ", "const forcePreemptNS = 30 * 1000 "},
	{"\t\tusleep(delay)\n", "\t\tusleep(20)\n"}, // between two looks at whose time is over
}

// TestReplayInAnyOrder: a seed gives the same steps whatever the scheduler does. It has a
// build tag since it changes the text of one version of Go's runtime.
func TestReplayInAnyOrder(t *testing.T) {
	const from, n = 80, 16
	usual := hashes(t, os.Args[0], from, n)
	require.Len(t, usual, n)
	require.Equal(t, usual, hashes(t, buildDisordered(t), from, n),
		"by seed; see internal/test/sim/DESIGN.md for how to find where a seed first differs")
}

// hashes of seeds, as a program of these tests gives them.
func hashes(t *testing.T, program string, from uint64, n int) map[string]string {
	is := map[string]string{}
	for _, m := range seedLine.FindAllStringSubmatch(childOf(t, program, from, n), -1) {
		is[m[1]] = m[2]
	}
	return is
}

// buildDisordered builds these tests with the scheduler changed and returns the program.
func buildDisordered(t *testing.T) string {
	root, err := exec.Command("go", "env", "GOROOT").Output()
	require.NoError(t, err)
	name := filepath.Join(strings.TrimSpace(string(root)), "src", "runtime", "proc.go")
	text, err := os.ReadFile(name)
	require.NoError(t, err)
	changed := string(text)
	for _, d := range disorder {
		require.Equal(t, 1, strings.Count(changed, d.from), "%s of this version of Go: want %q once: see what it says now, and change disorder", name, d.from)
		changed = strings.Replace(changed, d.from, d.to, 1)
	}
	dir := t.TempDir()
	proc, overlay, program := filepath.Join(dir, "proc.go"), filepath.Join(dir, "overlay.json"), filepath.Join(dir, "sim.test")
	require.NoError(t, os.WriteFile(proc, []byte(changed), 0o644))
	list, err := json.Marshal(map[string]map[string]string{"Replace": {name: proc}})
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(overlay, list, 0o644))
	out, err := exec.Command("go", "test", "-c", "-tags", "disorder", "-overlay", overlay, "-o", program, ".").CombinedOutput()
	require.NoError(t, err, "%s", out)
	return program
}
