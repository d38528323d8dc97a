package engine

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// See opaque for why this matters.
func TestTypesDoNotExposePebble(t *testing.T) {
	names, err := filepath.Glob("*.go")
	require.NoError(t, err)
	require.NotEmpty(t, names)
	files := token.NewFileSet()
	check := func(declaration ast.Node) {
		for node := range ast.Preorder(declaration) {
			if id, ok := node.(*ast.Ident); ok && (id.Name == "pebble" || id.Name == "sstable") {
				t.Errorf("%s: use opaque, or a function instead of a method", files.Position(id.Pos()))
			}
		}
	}
	for _, name := range names {
		if strings.HasSuffix(name, "_test.go") {
			continue
		}
		file, err := parser.ParseFile(files, name, nil, parser.SkipObjectResolution)
		require.NoError(t, err)
		for node := range ast.Preorder(file) {
			switch node := node.(type) {
			case *ast.TypeSpec:
				check(node)
			case *ast.FuncDecl:
				if node.Recv != nil || node.Name.IsExported() {
					check(node.Type)
				}
			}
		}
	}
}
