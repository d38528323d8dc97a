package main

import (
	"cmp"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"maps"
	"path"
	"slices"
	"strings"
)

// A profile has the blocks of each package, by its directory.
type profile map[string][]block

// A block is a sequence of statements with one counter.
type block struct {
	file       string // relative to the root of the repository
	start, end token.Position
	statements int
	hits       int
}

func (b block) contains(p token.Position) bool {
	compare := func(q token.Position) int { return cmp.Or(p.Line-q.Line, p.Column-q.Column) }
	return compare(b.start) >= 0 && compare(b.end) < 0
}

func parseProfile(text string) (profile, error) {
	p := profile{}
	for line := range strings.Lines(text) {
		file, numbers, _ := strings.Cut(line, ":")
		if file == "mode" {
			continue
		}
		b := block{file: strings.TrimPrefix(file, modulePrefix)}
		_, err := fmt.Sscanf(numbers, "%d.%d,%d.%d %d %d",
			&b.start.Line, &b.start.Column, &b.end.Line, &b.end.Column, &b.statements, &b.hits)
		if err != nil {
			return nil, fmt.Errorf("parse profile line %q: %w", line, err)
		}
		dir := path.Dir(b.file)
		p[dir] = append(p[dir], b)
	}
	return p, nil
}

// count counts statements.
func count(blocks []block) (reached, total int) {
	for _, b := range blocks {
		total += b.statements
		if b.hits > 0 {
			reached += b.statements
		}
	}
	return reached, total
}

// unreachedErrorPaths describes each error path in the blocks that have no hits.
func unreachedErrorPaths(root fs.FS, blocks []block) ([]string, error) {
	unreached := map[string][]block{} // by file
	for _, b := range blocks {
		if b.hits == 0 {
			unreached[b.file] = append(unreached[b.file], b)
		}
	}
	var paths []string
	for _, name := range slices.Sorted(maps.Keys(unreached)) {
		src, err := fs.ReadFile(root, name)
		if err != nil {
			return nil, err
		}
		positions := token.NewFileSet()
		file, err := parser.ParseFile(positions, name, src, parser.SkipObjectResolution)
		if err != nil {
			return nil, err
		}
		ast.PreorderStack(file, nil, func(node ast.Node, parents []ast.Node) bool {
			if !isErrorPath(node, parents) {
				return true
			}
			at := positions.Position(node.Pos())
			if slices.ContainsFunc(unreached[name], func(b block) bool { return b.contains(at) }) {
				text, _, _ := strings.Cut(string(src[at.Offset:]), "\n")
				paths = append(paths, fmt.Sprintf("%s:%d: %s", name, at.Line, text))
			}
			return true
		})
	}
	return paths, nil
}

// successes maps each type that reports failures to its value for success.
var successes = map[string]string{"error": "nil", "syscall.Errno": "0", "fuse.Status": "fuse.OK"}

// isErrorPath reports whether node is a return statement that may report a failure.
func isErrorPath(node ast.Node, parents []ast.Node) bool {
	statement, ok := node.(*ast.ReturnStmt)
	if !ok || len(statement.Results) == 0 {
		return false
	}
	var results *ast.FieldList // of the innermost function
	for _, parent := range parents {
		switch function := parent.(type) {
		case *ast.FuncDecl:
			results = function.Type.Results
		case *ast.FuncLit:
			results = function.Type.Results
		}
	}
	success, canFail := successes[types.ExprString(last(results.List).Type)]
	return canFail && types.ExprString(last(statement.Results)) != success
}

func last[T any](s []T) T { return s[len(s)-1] }
