package lint

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// sdk lists the packages that other projects may import.
var sdk = []string{"client", "client/clientprom", "client/kvdtest", "client/local"}

// The compiler lets anybody import a package outside a directory named internal, so its comment has to
// say whether they should. The comments of cmd and test speak for the packages below them.
func TestPackagesSayWhetherTheyArePublic(t *testing.T) {
	root := os.DirFS("../..")
	comments := map[string]string{} // by directory
	require.NoError(t, fs.WalkDir(root, ".", func(file string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && (entry.Name() == "internal" || path.Dir(file) == "cmd" || path.Dir(file) == "test"):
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

func TestCompatibilityCoversThePublicPackages(t *testing.T) {
	script, err := os.ReadFile("../framework/tools/breaking.sh")
	require.NoError(t, err)
	assert.Contains(t, string(script), "packages=("+strings.Join(sdk, " ")+")")
	checker, err := os.ReadFile("../../internal/tools/compatcheck/goapi.go")
	require.NoError(t, err)
	assert.Contains(t, string(checker), `[]string{"`+strings.Join(sdk, `", "`)+`"}`)
	page, err := os.ReadFile("../../docs/reference/compatibility.md")
	require.NoError(t, err)
	for _, dir := range sdk {
		assert.Contains(t, string(page), "`"+dir+"`")
	}
}

// privateNames returns the types that the exported declarations of a file name, although other projects cannot.
func privateNames(t *testing.T, src string) (names []string) {
	f, err := parser.ParseFile(token.NewFileSet(), "", src, parser.SkipObjectResolution)
	require.NoError(t, err)
	private := map[string]bool{} // by the name of the import
	for _, spec := range f.Imports {
		dir, ours := strings.CutPrefix(strings.Trim(spec.Path.Value, `"`), modulePrefix)
		name := path.Base(dir)
		if spec.Name != nil {
			name = spec.Name.Name
		}
		private[name] = ours && !slices.Contains(sdk, dir)
	}
	var check func(ast.Node) bool
	check = func(node ast.Node) bool {
		switch n := node.(type) {
		case *ast.StructType:
			for _, field := range n.Fields.List {
				if field.Names == nil || slices.ContainsFunc(field.Names, (*ast.Ident).IsExported) {
					ast.Inspect(field.Type, check)
				}
			}
		case *ast.InterfaceType:
			for _, method := range n.Methods.List {
				if method.Names == nil || method.Names[0].IsExported() {
					ast.Inspect(method.Type, check)
				}
			}
		case *ast.Field:
			ast.Inspect(n.Type, check)
		case *ast.SelectorExpr:
			if private[types.ExprString(n.X)] {
				names = append(names, types.ExprString(n))
			}
		case *ast.Ident:
			if !n.IsExported() && types.Universe.Lookup(n.Name) == nil {
				names = append(names, n.Name)
			}
		default:
			return true
		}
		return false
	}
	ast.Inspect(f, func(node ast.Node) bool {
		switch n := node.(type) {
		case *ast.FuncDecl:
			reachable := n.Recv == nil || ast.IsExported(strings.TrimPrefix(types.ExprString(n.Recv.List[0].Type), "*"))
			if reachable && n.Name.IsExported() {
				ast.Inspect(n.Type, check)
			}
			return false
		case *ast.TypeSpec:
			if n.Name.IsExported() {
				ast.Inspect(n.Type, check)
			}
		}
		return true
	})
	return names
}

func TestPublicSignaturesNameOnlyPublicTypes(t *testing.T) {
	const bad = `package p
import "github.com/kvd-io/kvd/rdma"
type A = rdma.A
type B struct { hidden; Field []rdma.B; wrapped rdma.Unseen }
func (*B) Method(arg func(rdma.C)) error`
	require.Equal(t, []string{"rdma.A", "hidden", "rdma.B", "rdma.C"}, privateNames(t, bad))

	for _, dir := range sdk {
		files, err := filepath.Glob(path.Join("../..", dir, "*.go"))
		require.NoError(t, err)
		for _, file := range files {
			src, err := os.ReadFile(file)
			require.NoError(t, err)
			if !strings.HasSuffix(file, "_test.go") {
				assert.Empty(t, privateNames(t, string(src)), file)
			}
		}
	}
}
