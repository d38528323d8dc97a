package main

import (
	"go/ast"
	"go/build"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"os"
	"path/filepath"
	"strings"
)

const (
	module       = "github.com/kvd-io/kvd/"
	kvctlPackage = "cmd/kvctl"
)

// test/lint/public_test.go checks that these are all public packages.
var publicPackages = []string{"client", "client/clientprom", "client/kvdtest", "client/local"}

// compiledLibraries returns the files with the export data of what the packages of the working tree
// import, by import path.
func compiledLibraries(packages []string) (map[string]string, error) {
	args := []string{"list", "-buildvcs=false", "-export", "-deps", "-f={{.ImportPath}} {{.Export}}"}
	for _, pkg := range packages {
		args = append(args, "./"+pkg)
	}
	listing, err := output("go", args...)
	files := map[string]string{}
	for line := range strings.Lines(listing) {
		path, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		files[path] = file
	}
	return files, err
}

// A goSource type-checks the Go packages of a source tree. Compiling an old tree would take minutes,
// so it reads only kvd's own packages from source, and takes all libraries from the working tree's build.
type goSource struct {
	tree      string
	positions *token.FileSet
	libraries types.Importer
	packages  map[string]*types.Package
}

func newGoSource(tree string, libraries map[string]string) *goSource {
	positions := token.NewFileSet()
	open := func(path string) (io.ReadCloser, error) { return os.Open(libraries[path]) }
	return &goSource{
		tree:      tree,
		positions: positions,
		libraries: importer.ForCompiler(positions, "gc", open),
		packages:  map[string]*types.Package{},
	}
}

// Import implements [types.Importer].
func (s *goSource) Import(path string) (*types.Package, error) {
	dir, isOurs := strings.CutPrefix(path, module)
	if !isOurs {
		return s.libraries.Import(path)
	}
	if pkg := s.packages[path]; pkg != nil {
		return pkg, nil
	}
	pkg, _, err := s.load(dir, nil)
	s.packages[path] = pkg
	return pkg, err
}

// load type-checks a package. It checks the bodies of functions only if there is an info to fill.
func (s *goSource) load(dir string, info *types.Info) (*types.Package, []*ast.File, error) {
	context := build.Default
	context.CgoEnabled = false
	listing, err := context.ImportDir(filepath.Join(s.tree, dir), 0)
	if err != nil {
		return nil, nil, err
	}
	var files []*ast.File
	for _, name := range listing.GoFiles {
		file, err := parser.ParseFile(s.positions, filepath.Join(listing.Dir, name), nil, parser.SkipObjectResolution)
		if err != nil {
			return nil, nil, err
		}
		files = append(files, file)
	}
	// Every commit has compiled, so a type error only means that a library has changed since.
	config := types.Config{Importer: s, IgnoreFuncBodies: info == nil, Error: func(error) {}}
	pkg, _ := config.Check(module+dir, s.positions, files, info)
	return pkg, files, nil
}

// addAPI adds the exported names of the public packages, with the fields and methods of their types.
func (s *goSource) addAPI(names nameSet) error {
	for _, dir := range publicPackages {
		if _, err := os.Stat(filepath.Join(s.tree, dir)); err != nil {
			continue // the commit is older than the package
		}
		pkg, err := s.Import(module + dir)
		if err != nil {
			return err
		}
		for _, declared := range pkg.Scope().Names() {
			if !token.IsExported(declared) {
				continue
			}
			path := pkg.Name() + "." + declared
			names[name{kind: "Go name", path: path}] = true
			if typeName, ok := pkg.Scope().Lookup(declared).(*types.TypeName); ok {
				for _, member := range exportedMembers(typeName.Type()) {
					names[name{kind: "Go name", path: path + "." + member}] = true
				}
			}
		}
	}
	return nil
}

func exportedMembers(t types.Type) []string {
	var members []string
	receiver := t
	if !types.IsInterface(t) {
		receiver = types.NewPointer(t)
	}
	for method := range types.NewMethodSet(receiver).Methods() {
		if method.Obj().Exported() {
			members = append(members, method.Obj().Name())
		}
	}
	if fields, ok := t.Underlying().(*types.Struct); ok {
		for field := range fields.Fields() {
			if field.Exported() {
				members = append(members, field.Name())
			}
			if field.Embedded() {
				members = append(members, exportedMembers(field.Type())...)
			}
		}
	}
	return members
}
