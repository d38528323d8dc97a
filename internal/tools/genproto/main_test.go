package main

import (
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestGeneratedCodeIsCurrent compiles the plugins, so "make lint" runs it instead of "make test".
func TestGeneratedCodeIsCurrent(t *testing.T) {
	t.Chdir("../../..")
	fresh := t.TempDir()
	require.NoError(t, run(t.Context(), fresh))

	want := generated(t, filepath.Join(fresh, "api"))
	got := generated(t, "api")
	require.NotEmpty(t, want)
	for name, text := range want {
		require.Contains(t, got, name, "api/%s is missing: run `go run ./internal/tools/genproto`", name)
		if got[name] != text {
			t.Errorf("api/%s is out of date: run `go run ./internal/tools/genproto`", name)
		}
	}
	for name := range got {
		require.Contains(t, want, name, "api/%s has no .proto source: remove it", name)
	}
}

// generated returns the contents of the *.pb.go files under root, keyed by relative path.
func generated(t *testing.T, root string) map[string]string {
	t.Helper()
	files := map[string]string{}
	require.NoError(t, filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		if ok, err := filepath.Match("*.pb.go", d.Name()); err != nil || !ok {
			return err
		}
		name, err := filepath.Rel(root, path)
		if err != nil {
			return err
		}
		text, err := os.ReadFile(path)
		files[filepath.ToSlash(name)] = string(text)
		return err
	}))
	return files
}
