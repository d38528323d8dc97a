package lint

import (
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// sdk lists the packages that other projects may import.
var sdk = []string{"client", "client/admin", "client/clientprom"}

// The compiler lets anybody import a package outside a directory named internal, so its comment has to
// say whether they should. The comment of cmd speaks for the programs below it.
func TestPackagesSayWhetherTheyArePublic(t *testing.T) {
	root := os.DirFS("../../..")
	comments := map[string]string{} // by directory
	require.NoError(t, fs.WalkDir(root, ".", func(file string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && (entry.Name() == "internal" || path.Dir(file) == "cmd"):
			return fs.SkipDir
		case path.Ext(file) != ".go" || strings.HasSuffix(file, "_test.go"):
			return nil
		}
		src, err := fs.ReadFile(root, file)
		require.NoError(t, err)
		f, err := parser.ParseFile(token.NewFileSet(), file, src, parser.PackageClauseOnly|parser.ParseComments)
		require.NoError(t, err)
		comments[path.Dir(file)] += f.Doc.Text()
		return nil
	}))

	for _, dir := range sdk {
		require.Contains(t, comments, dir)
	}
	for dir, comment := range comments {
		want := "This package is not public"
		if slices.Contains(sdk, dir) {
			want = "This package is public"
		}
		assert.True(t, strings.Contains(comment, want), "the package comment of %s must say %q", dir, want)
	}
}
