package lint

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const (
	maxLineLength    = 120 // characters
	maxFieldsPerLine = 3   // in a literal that has several lines
)

// checkDensity returns the places in a source file that say too much on one line.
func checkDensity(name, src string) ([]string, error) {
	files := token.NewFileSet()
	file, err := parser.ParseFile(files, name, src, parser.ParseComments|parser.SkipObjectResolution)
	if err != nil || ast.IsGenerated(file) {
		return nil, err
	}
	var problems []string
	report := func(line int, problem string) {
		problems = append(problems, fmt.Sprintf("%s:%d: %s", name, line, problem))
	}
	lineOf := func(pos token.Pos) int { return files.Position(pos).Line }

	unbreakable := map[int]bool{} // by line
	for node := range ast.Preorder(file) {
		switch node := node.(type) {
		case *ast.BasicLit:
			if isVerbatim(node) {
				for line := lineOf(node.Pos()); line <= lineOf(node.End()); line++ {
					unbreakable[line] = true
				}
			}
		case *ast.BinaryExpr:
			if node.Op == token.LOR && (isAnd(node.X) || isAnd(node.Y)) {
				report(lineOf(node.OpPos), "&& and || are mixed; name a part or add parentheses")
			}
		case *ast.CompositeLit:
			if lineOf(node.Lbrace) == lineOf(node.Rbrace) {
				continue
			}
			fields := map[int]int{} // by line
			for _, element := range node.Elts {
				if !isField(element) {
					continue
				}
				line := lineOf(element.Pos())
				fields[line]++
				if fields[line] == maxFieldsPerLine+1 {
					report(line, "too many fields; put each on its own line")
				}
			}
		}
	}
	for i, text := range strings.Split(src, "\n") {
		line := i + 1
		if utf8.RuneCountInString(text) > maxLineLength && !unbreakable[line] {
			report(line, fmt.Sprintf("longer than %d characters; name an intermediate result", maxLineLength))
		}
	}
	return problems, nil
}

// isVerbatim reports whether a literal is long data, which breaking would obscure.
func isVerbatim(literal *ast.BasicLit) bool {
	raw := strings.HasPrefix(literal.Value, "`")
	prose := strings.Contains(literal.Value, " ")
	return len(literal.Value) > maxLineLength/2 && (raw || !prose)
}

func isAnd(e ast.Expr) bool {
	binary, ok := e.(*ast.BinaryExpr)
	return ok && binary.Op == token.LAND
}

func isField(e ast.Expr) bool {
	pair, ok := e.(*ast.KeyValueExpr)
	if !ok {
		return false
	}
	_, named := pair.Key.(*ast.Ident)
	return named
}

func TestDensity(t *testing.T) {
	root := os.DirFS("../..")
	require.NoError(t, fs.WalkDir(root, ".", func(name string, entry fs.DirEntry, err error) error {
		if err == nil && entry.IsDir() && name != "." && strings.HasPrefix(entry.Name(), ".") {
			return fs.SkipDir
		}
		if err != nil || path.Ext(name) != ".go" {
			return err
		}
		src, err := fs.ReadFile(root, name)
		require.NoError(t, err)
		problems, err := checkDensity(name, string(src))
		for _, problem := range problems {
			t.Error(problem)
		}
		return err
	}))
}

func TestCheckDensityRejects(t *testing.T) {
	for _, value := range []string{
		"a && b || c",
		"a || b && c",
		"T{\nA: 1, B: 2, C: 3, D: 4,\n}",
		strings.Repeat("a + ", maxLineLength/4) + "a",
	} {
		problems, err := checkDensity("p.go", "package p\nvar v = "+value)
		require.NoError(t, err)
		assert.Len(t, problems, 1, value)
	}
}
