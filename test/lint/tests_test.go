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
	root := os.DirFS("../..")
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
	"client", "cmd/...", "internal/ops/doctor", "internal/frontend/localcache/...", "internal/base/hostcheck",
	"test/release", "rdma/shm", "rdma/verbs", "server", "origin/cloud",
}

func TestTestsIgnoreTheEnvironment(t *testing.T) {
	for dir, files := range parseTests(t, token.NewFileSet()) {
		reads := matches(dir, environmentReaders...)
		isolated := false
		for _, file := range files {
			for _, spec := range file.Imports {
				pkg := strings.TrimPrefix(strings.Trim(spec.Path.Value, `"`), modulePrefix)
				reads = reads || matches(pkg, environmentReaders...)
				isolated = isolated || matches(pkg, "test/framework/testenv", "test/framework/testutil")
			}
		}
		assert.True(t, isolated || !reads, "the tests of %s must import test/framework/testenv", dir)
	}
}

// maxPositionalFields allows for tables of an input and a result.
const maxPositionalFields = 2

// positionalRows returns the rows that have too many unnamed fields, if node is a table: a slice or
// map literal of an anonymous struct type.
func positionalRows(node ast.Node) (rows []ast.Expr) {
	table, ok := node.(*ast.CompositeLit)
	if !ok {
		return nil
	}
	var rowType ast.Expr
	switch tableType := table.Type.(type) {
	case *ast.ArrayType:
		rowType = tableType.Elt
	case *ast.MapType:
		rowType = tableType.Value
	}
	if _, ok := rowType.(*ast.StructType); !ok {
		return nil
	}
	for _, element := range table.Elts {
		if pair, ok := element.(*ast.KeyValueExpr); ok {
			element = pair.Value
		}
		row, ok := element.(*ast.CompositeLit)
		if ok && len(row.Elts) > maxPositionalFields && !isField(row.Elts[0]) {
			rows = append(rows, row)
		}
	}
	return rows
}

func TestTablesNameTheirFields(t *testing.T) {
	positions := token.NewFileSet()
	for _, files := range parseTests(t, positions) {
		for _, file := range files {
			for node := range ast.Preorder(file) {
				if rows := positionalRows(node); len(rows) > 0 {
					t.Errorf("%s: name the fields of this table's rows", positions.Position(rows[0].Pos()))
				}
			}
		}
	}
}

func TestPositionalRows(t *testing.T) {
	for source, want := range map[string]int{
		`[]struct{ a, b, c int }{{1, 2, 3}, {a: 1, b: 2, c: 3}}`: 1,
		`map[string]struct{ a, b, c int }{"x": {1, 2, 3}}`:       1,
		`[]struct{ a, b int }{{1, 2}}`:                           0,
		`[][]int{{1, 2, 3}}`:                                     0,
	} {
		table, err := parser.ParseExpr(source)
		require.NoError(t, err)
		assert.Len(t, positionalRows(table), want, source)
	}
}
