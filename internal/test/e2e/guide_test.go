//go:build e2e

package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// guideBlock returns the code block of a guide that follows the marker <!-- test: NAME -->.
func guideBlock(t testing.TB, guide, name string) string {
	t.Helper()
	b, err := os.ReadFile(filepath.Join(moduleRoot, "docs", guide))
	require.NoError(t, err)
	m := regexp.MustCompile("(?s)<!-- test: " + regexp.QuoteMeta(name) + " -->\n```[a-z]+\n(.*?)```\n").FindSubmatch(b)
	require.NotNil(t, m, "%s has no block marked %q", guide, name)
	return string(m[1])
}

// runExample runs a program with the PATH and the KVD_ variables that the guide assumes.
func (c *cluster) runExample(t testing.TB, dir, name string, args ...string) result {
	t.Helper()
	path, err := exec.LookPath(name)
	require.NoError(t, err)
	env := append(c.env(), "PATH="+filepath.Dir(kvctlBin)+string(os.PathListSeparator)+os.Getenv("PATH"))
	args = append([]string{"-C", dir, path}, args...)
	return command{bin: "/usr/bin/env", args: args, limit: 2 * waitTimeout, env: env}.run(t)
}

// TestGuideKvctl runs the guide's kvctl example and checks each line's output against its
// comment.
func TestGuideKvctl(t *testing.T) {
	c := sharedNodes(t)
	block := guideBlock(t, "reference/bulk-data.md", "kvctl")
	dir := tempDir(t)
	// Print a marker after each command to separate the outputs.
	const mark = "=== line done"
	var script strings.Builder
	script.WriteString("set -e -o pipefail\n")
	lines := strings.Split(strings.TrimRight(block, "\n"), "\n")
	for _, line := range lines {
		script.WriteString(line + "\necho; echo '" + mark + "'\n")
	}
	r := c.runExample(t, dir, "bash", "-c", script.String())
	require.Zero(t, r.code, "%s\n%s", r.stdout, r.stderr)
	outputs := strings.Split(r.stdout, "\n"+mark+"\n")
	require.Len(t, outputs, len(lines)+1)
	claims := 0
	for i, line := range lines {
		out := strings.TrimSpace(outputs[i])
		command, comment, _ := strings.Cut(line, "#")
		switch comment = strings.TrimSpace(comment); {
		case comment == "prints the version":
			require.Regexp(t, `^\d+$`, out, line)
		case strings.HasPrefix(comment, "raw bytes: "):
			require.Equal(t, strings.TrimPrefix(comment, "raw bytes: "), out, line)
		case regexp.MustCompile(`^\d: `).MatchString(comment):
			require.Equal(t, "exit code "+comment[:1], out, line)
			what := strings.Fields(comment[2:])[0]
			require.Contains(t, r.stderr, what, line)
		default:
			require.Empty(t, comment, "cannot verify this comment: %s", line)
			if strings.HasPrefix(command, "kvctl put") {
				require.Regexp(t, `^\d+$|^exit code`, out, line)
			}
			continue
		}
		claims++
	}
	require.GreaterOrEqual(t, claims, 4, "too few lines state their expected output")
	require.Contains(t, outputs[indexOf(t, lines, "kvctl ls blobs/")], "blobs/random")
	require.Contains(t, outputs[indexOf(t, lines, "kvctl status")], "serving")
}

func indexOf(t testing.TB, lines []string, line string) int {
	t.Helper()
	for i, l := range lines {
		if l == line {
			return i
		}
	}
	t.Fatalf("the guide has no line %q", line)
	return 0
}

// TestGuideSDK compiles and runs the guide's program.
func TestGuideSDK(t *testing.T) {
	c := sharedNodes(t)
	root, err := filepath.Abs(moduleRoot)
	require.NoError(t, err)
	file := filepath.Join(tempDir(t), "main.go")
	require.NoError(t, os.WriteFile(file, []byte(guideBlock(t, "using/go.md", "sdk")), 0o600))
	r := c.runExample(t, root, "go", "run", file)
	require.Zero(t, r.code, r.text())
	require.Regexp(t, `^step 42, version \d+\n$`, r.stdout)
}
