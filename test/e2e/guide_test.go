//go:build e2e

package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// readme is the README's path relative to the guides.
const readme = "../README.md"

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

// TestGuideKvctl runs the kvctl commands of the README and the guide, and compares their output with
// what those show.
func TestGuideKvctl(t *testing.T) {
	c := sharedNodes(t)
	// Versions depend on the cluster's earlier writes.
	version := regexp.MustCompile(`^\d+$|version \d+`)
	// So do the numbers of READs.
	omitted := regexp.MustCompile(`(?m)^using \d+ object READ.*`)
	normalize := func(output string) string {
		output = omitted.ReplaceAllString(output, "")
		return version.ReplaceAllString(strings.TrimSpace(output), "VERSION")
	}
	session := guideBlock(t, readme, "kvctl") + guideBlock(t, "using/store.md", "kvctl")
	steps := strings.Split("\n"+session, "\n$ ")[1:]
	require.NotEmpty(t, steps)
	for _, step := range steps {
		line, shown, _ := strings.Cut(step, "\n")
		r := c.runExample(t, tempDir(t), "bash", "-c", "exec 2>&1; "+line)
		require.Zero(t, r.code, "%s: %s", line, r.stdout)
		require.Equal(t, normalize(shown), normalize(r.stdout), line)
	}
}

// saveGuideGo writes a block of the guide to a file, and returns its path.
func saveGuideGo(t *testing.T, dir, name, block string) string {
	file := filepath.Join(dir, name)
	require.NoError(t, os.WriteFile(file, []byte(guideBlock(t, "using/store.md", block)), 0o600))
	return file
}

// TestGuideSDK compiles and runs the guide's programs and its test.
func TestGuideSDK(t *testing.T) {
	c := sharedNodes(t)
	root, err := filepath.Abs(moduleRoot)
	require.NoError(t, err)
	dir := tempDir(t)
	program := saveGuideGo(t, dir, "main.go", "sdk")
	r := c.runExample(t, root, "go", "run", program)
	require.Zero(t, r.code, r.text())
	require.Equal(t, "[step/1 step/2]\n", r.stdout)

	r = c.runExample(t, root, "go", "test", "-vet=off", program, saveGuideGo(t, dir, "main_test.go", "sdk-test"))
	require.Zero(t, r.code, r.text())

	data := tempDir(t)
	require.NoError(t, os.WriteFile(filepath.Join(data, "a.json"), []byte("{}"), 0o600))
	r = c.runExample(t, root, "env", "KVD_ENDPOINTS=", "KVD_TOKEN=", "KVD_TOKEN_FILE=", "KVD_CA=",
		"KVD_CACHE_DIR="+tempDir(t), "go", "run", saveGuideGo(t, dir, "local.go", "sdk-local"), "file://"+data)
	require.Zero(t, r.code, r.text())
	require.Equal(t, "a.json: {}\n", r.stdout)
}

// readmeProgram is the program around the README's lines of Go.
const readmeProgram = `package main

import (
	"context"
	"fmt"
	"log"

	"github.com/kvd-io/kvd/client"
)

func main() {
	ctx := context.Background()
	cfg, err := client.FromEnv(client.Config{})
	if err != nil {
		log.Fatal(err)
	}
	c, err := client.Dial(ctx, cfg)
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
%s}
`

func TestReadmeSDK(t *testing.T) {
	c := sharedNodes(t)
	root, err := filepath.Abs(moduleRoot)
	require.NoError(t, err)
	program := filepath.Join(tempDir(t), "main.go")
	source := fmt.Appendf(nil, readmeProgram, guideBlock(t, readme, "sdk"))
	require.NoError(t, os.WriteFile(program, source, 0o600))
	r := c.runExample(t, root, "go", "run", program)
	require.Zero(t, r.code, r.text())
	require.Equal(t, "hello\n", r.stdout)
}
