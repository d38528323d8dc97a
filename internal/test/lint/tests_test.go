package lint

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// parseTests returns the test files of each directory, whatever their build tags. It leaves out the
// benchmarks, which install the systems that they compare.
func parseTests(t *testing.T, positions *token.FileSet) map[string][]*ast.File {
	root := os.DirFS("../../..")
	tests := map[string][]*ast.File{}
	require.NoError(t, fs.WalkDir(root, ".", func(name string, _ fs.DirEntry, err error) error {
		if name == "bench" || name == "python" {
			return fs.SkipDir
		}
		if err != nil || !strings.HasSuffix(name, "_test.go") {
			return err
		}
		src, err := fs.ReadFile(root, name)
		require.NoError(t, err)
		file, err := parser.ParseFile(positions, name, src, parser.SkipObjectResolution)
		tests[path.Dir(name)] = append(tests[path.Dir(name)], file)
		return err
	}))
	require.NotEmpty(t, tests)
	return tests
}

// environmentReaders are the packages whose behavior depends on the environment.
var environmentReaders = []string{
	"client", "cmd/...", "internal/diagnostics/doctor", "internal/frontend/local/...", "internal/hostcheck",
	"internal/test/release", "rdma/shm", "rdma/verbs", "server", "storage/origin/cloud",
}

func TestTestsIgnoreTheEnvironment(t *testing.T) {
	for dir, files := range parseTests(t, token.NewFileSet()) {
		reads := matches(dir, environmentReaders...)
		isolated := false
		for _, file := range files {
			for _, spec := range file.Imports {
				pkg := strings.TrimPrefix(strings.Trim(spec.Path.Value, `"`), modulePrefix)
				reads = reads || matches(pkg, environmentReaders...)
				isolated = isolated || matches(pkg, "internal/test/testenv", "internal/test/testutil")
			}
		}
		assert.True(t, isolated || !reads, "the tests of %s must import internal/test/testenv", dir)
	}
}
