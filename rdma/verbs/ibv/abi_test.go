//go:build linux && cgo && !rdmaguest

package ibv

// These tests compare the package's declarations with rdma-core. No list of them is kept by hand: the
// tests compile abi.h, turn everything in its debug information into static assertions, and compile
// those against the real headers. Since nothing is run, a cross compiler checks another architecture.

import (
	"debug/dwarf"
	"debug/elf"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const includeRealHeaders = "#include <infiniband/verbs.h>\n#include <rdma/rdma_cma.h>\n"

// allocatedByLibrary lists the structs of which abi.h may declare only the beginning.
var allocatedByLibrary = []string{
	"ibv_device", "ibv_context", "ibv_pd", "ibv_mr", "ibv_comp_channel", "ibv_cq", "ibv_qp",
	"rdma_event_channel", "rdma_cm_id", "rdma_cm_event",
}

func TestABI(t *testing.T) {
	for arch, cc := range map[string]compiler{"amd64": "x86_64-linux-gnu-gcc", "arm64": "aarch64-linux-gnu-gcc"} {
		t.Run(arch, func(t *testing.T) {
			if arch == runtime.GOARCH {
				cc = nativeCompiler
			}
			cc.needRealHeaders(t)
			c := comparison{t: t, cc: cc}
			c.addHeader(readFile(t, "abi.h"))
			c.addGoConstants(readSources(t, "*.go"))
			require.NoError(t, c.check())
			t.Logf("%d assertions hold", len(c.assertions))

			checkThatMistakesAreFound(t, cc)
		})
	}
}

func checkThatMistakesAreFound(t *testing.T, cc compiler) {
	mistakes := []struct{ right, wrong, want string }{
		{right: "IBV_WR_RDMA_READ = 4", wrong: "IBV_WR_RDMA_READ = 1", want: "value of IBV_WR_RDMA_READ"},
		{right: "IBV_QPT_RC = 2", wrong: "IBV_QPT_RC = 2, IBV_QPT_UD = 3", want: "value of IBV_QPT_UD"},
		{right: "void *unused2[12]", wrong: "void *unused2[13]", want: "offset of struct ibv_context_ops.post_send"},
		{right: "compare_add, swap", wrong: "swap, compare_add", want: "offset of struct ibv_send_wr.wr.atomic.swap"},
		{right: "uint64_t unused1[7]", wrong: "uint64_t unused1[6]", want: "size of struct ibv_send_wr"},
		{right: "uint32_t unused5[20];", wrong: "", want: "size of struct ibv_port_attr"},
		{right: "int32_t cqe", wrong: "int16_t cqe", want: "size of struct ibv_cq.cqe"},
		{right: "int, struct ibv_wc *", wrong: "struct ibv_wc *, int", want: "type of struct ibv_context_ops.poll_cq"},
		{right: "void *, size_t, int", wrong: "void *, int, int", want: "type of ibv_reg_mr"},
	}
	header := readFile(t, "abi.h")
	for _, m := range mistakes {
		header = strings.Replace(header, m.right, m.wrong, 1)
	}
	c := comparison{t: t, cc: cc}
	c.addHeader(header)
	c.addGoConstants([]string{"package ibv\nconst MTU256 = 0 // IBV_MTU_256"})
	err := c.check()
	for _, m := range mistakes {
		assert.ErrorContains(t, err, m.want)
	}
	assert.ErrorContains(t, err, "value of IBV_MTU_256")
}

// The headers describe the default version of each symbol, so that is the one that TestABI has checked.
// This test also fails for a function that exists only in the headers, as a macro or inline.
func TestSymbolVersions(t *testing.T) {
	nativeCompiler.needRealHeaders(t)
	require.NoError(t, RDMACMAvailable())
	defaults := map[string]string{}
	for _, library := range []Library{Status().Verbs, Status().RDMACM} {
		symbols, err := openELF(t, library.Path).DynamicSymbols()
		require.NoError(t, err)
		for _, s := range symbols {
			if s.Section != elf.SHN_UNDEF && !s.VersionIndex.IsHidden() {
				defaults[s.Name] = s.Version
			}
		}
	}
	functions := regexp.MustCompile(`\bX\((\w+),[^"]*"(.*?)"`).FindAllStringSubmatch(readFile(t, "abi.h"), -1)
	require.NotEmpty(t, functions)
	for _, match := range functions {
		name, version := match[1], match[2]
		assert.Equal(t, defaults[name], version, name)
	}
}

// No C code of the package reads the real headers, whatever its build tags. The programs that other
// suites test are therefore the same as those from a host without the headers.
func TestBuildNeedsNoRealHeaders(t *testing.T) {
	poisoned := t.TempDir()
	for _, name := range []string{"infiniband/verbs.h", "rdma/rdma_cma.h"} {
		path := filepath.Join(poisoned, name)
		require.NoError(t, os.Mkdir(filepath.Dir(path), 0o700))
		require.NoError(t, os.WriteFile(path, []byte("#error declare what you need in abi.h\n"), 0o600))
	}
	preprocess := func(source string) error { return nativeCompiler.run(source, "-E", "-I", poisoned) }
	require.Error(t, preprocess(includeRealHeaders))

	sources := readSources(t, "*.c")
	cgoInclude := regexp.MustCompile(`#\s*include.*`)
	for _, source := range readSources(t, "*.go") {
		sources = append(sources, cgoInclude.FindAllString(source, -1)...)
	}
	require.NoError(t, preprocess(strings.Join(sources, "\n")))
}

// A compiler is the name of a C compiler.
type compiler string

const nativeCompiler compiler = "cc"

func (cc compiler) run(source string, flags ...string) error {
	var messages strings.Builder
	cmd := exec.Command(string(cc), append(flags, "-x", "c", "-")...)
	cmd.Stdin = strings.NewReader(source)
	cmd.Stderr = &messages
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("%s: %w\n%s", cc, err, &messages)
	}
	return nil
}

func (cc compiler) needRealHeaders(t *testing.T) {
	const newestStruct = "struct ibv_gid_entry entry;"
	if err := cc.run(includeRealHeaders+newestStruct, "-fsyntax-only"); err != nil {
		t.Skipf("requires %s, and libibverbs-dev and librdmacm-dev from rdma-core 32 or later: %v", cc, err)
	}
}

// A comparison collects what must be true of the real headers if the declarations are right.
type comparison struct {
	t          *testing.T
	cc         compiler
	assertions []string
}

func (c *comparison) check() error {
	return c.cc.run(includeRealHeaders+strings.Join(c.assertions, "\n"), "-fsyntax-only")
}

func (c *comparison) addf(subject, format string, args ...any) {
	condition := fmt.Sprintf(format, args...)
	c.assertions = append(c.assertions, fmt.Sprintf("_Static_assert(%s, %q);", condition, subject))
}

// addHeader adds the assertions for all that a header declares.
func (c *comparison) addHeader(header string) {
	require.NotRegexp(c.t, `#\s*define\s+\w+[ \t]`, header, "a constant must be an enumerator")
	object := filepath.Join(c.t.TempDir(), "abi.o")
	require.NoError(c.t, c.cc.run(header, "-c", "-g", "-fno-eliminate-unused-debug-types", "-o", object))
	info, err := openELF(c.t, object).DWARF()
	require.NoError(c.t, err)
	entries := info.Reader()
	unit, err := entries.Next()
	require.NoError(c.t, err)
	lines, err := info.LineReader(unit)
	require.NoError(c.t, err)
	for {
		entry, err := entries.Next()
		require.NoError(c.t, err)
		if entry == nil {
			return
		}
		file, hasFile := entry.Val(dwarf.AttrDeclFile).(int64)
		if hasFile && filepath.Base(lines.Files()[file].Name) != "<stdin>" { // from the C library
			entries.SkipChildren()
			continue
		}
		switch entry.Tag {
		case dwarf.TagEnumerator:
			c.addConstant(entry.Val(dwarf.AttrName).(string), entry.Val(dwarf.AttrConstValue))
		case dwarf.TagStructType, dwarf.TagUnionType:
			declared, err := info.Type(entry.Offset)
			require.NoError(c.t, err)
			c.addStruct(declared.(*dwarf.StructType))
		default:
		}
	}
}

func (c *comparison) addConstant(name string, value any) {
	c.addf("value of "+name, "%s == %v", name, value)
}

func (c *comparison) addStruct(s *dwarf.StructType) {
	if s.Incomplete || s.StructName == "" { // addMembers reaches unnamed structs
		return
	}
	if s.StructName == "kvd_funcs" {
		for _, function := range s.Field {
			c.addType(function.Name, "&"+function.Name, function.Type)
		}
		return
	}
	relation := "=="
	switch {
	case slices.Contains(allocatedByLibrary, s.StructName):
		relation = "<="
	case s.StructName == "ibv_port_attr": // see its declaration
		relation = ">="
	}
	name := cType(s)
	c.addf("size of "+name, "%d %s sizeof(%s)", s.Size(), relation, name)
	c.addMembers(name, "", 0, s)
}

// addMembers adds the members of s, which lies at an offset within the type outer. The prefix leads
// from outer to them, such as "wr.rdma.".
func (c *comparison) addMembers(outer, prefix string, offset int64, s *dwarf.StructType) {
	for _, member := range s.Field {
		if strings.HasPrefix(member.Name, "unused") {
			continue
		}
		path := prefix + member.Name
		if nested, ok := member.Type.(*dwarf.StructType); ok && nested.StructName == "" {
			c.addMembers(outer, path+".", offset+member.ByteOffset, nested)
			continue
		}
		subject := outer + "." + path
		expression := fmt.Sprintf("((%s *)0)->%s", outer, path)
		c.addf("offset of "+subject, "offsetof(%s, %s) == %d", outer, path, offset+member.ByteOffset)
		c.addf("size of "+subject, "sizeof(%s) == %d", expression, member.Type.Size())
		c.addType(subject, expression, member.Type)
	}
}

func (c *comparison) addType(subject, expression string, declared dwarf.Type) {
	c.addf("type of "+subject, "__builtin_types_compatible_p(typeof(%s), %s)", expression, cType(declared))
}

// cType spells a type in C, without typedefs. With typeof, declarators need not be nested.
func cType(t dwarf.Type) string {
	switch t := t.(type) {
	case *dwarf.TypedefType:
		return cType(t.Type)
	case *dwarf.QualType:
		return cType(t.Type) + " " + t.Qual
	case *dwarf.PtrType:
		return cType(t.Type) + " *"
	case *dwarf.ArrayType:
		return fmt.Sprintf("typeof(%s[%d])", cType(t.Type), t.Count)
	case *dwarf.FuncType:
		if len(t.ParamType) == 0 {
			return fmt.Sprintf("typeof(%s (void))", cType(t.ReturnType))
		}
		var params []string
		for _, param := range t.ParamType {
			params = append(params, cType(param))
		}
		return fmt.Sprintf("typeof(%s (%s))", cType(t.ReturnType), strings.Join(params, ", "))
	}
	return t.String()
}

// addGoConstants adds the Go constants that have a C name. If one of a group has, all must.
func (c *comparison) addGoConstants(sources []string) {
	positions := token.NewFileSet()
	var files []*ast.File
	var declarations []ast.Decl
	for _, source := range sources {
		file, err := parser.ParseFile(positions, "", source, parser.ParseComments)
		require.NoError(c.t, err)
		files = append(files, file)
		declarations = append(declarations, file.Decls...)
	}
	// Without imports and build tags there are errors, but none in these constants.
	config := types.Config{IgnoreFuncBodies: true, Error: func(error) {}}
	pkg, _ := config.Check("ibv", positions, files, nil)

	hasCName := func(spec ast.Spec) bool { return cName(spec) != "" }
	for _, declaration := range declarations {
		group, ok := declaration.(*ast.GenDecl)
		if !ok || group.Tok != token.CONST || !slices.ContainsFunc(group.Specs, hasCName) {
			continue
		}
		for _, spec := range group.Specs {
			name := spec.(*ast.ValueSpec).Names[0].Name
			require.True(c.t, hasCName(spec), "%s needs its C name as a line comment", name)
			c.addConstant(cName(spec), pkg.Scope().Lookup(name).(*types.Const).Val())
		}
	}
}

var cNamePattern = regexp.MustCompile(`^(IBV|RDMA)_\w+`)

// cName returns the C name in the line comment of a constant, or "".
func cName(constant ast.Spec) string {
	return cNamePattern.FindString(constant.(*ast.ValueSpec).Comment.Text())
}

// readSources returns the contents of the package's files that match a pattern, except tests.
func readSources(t *testing.T, pattern string) []string {
	names, err := filepath.Glob(pattern)
	require.NoError(t, err)
	var sources []string
	for _, name := range names {
		if !strings.HasSuffix(name, "_test.go") {
			sources = append(sources, readFile(t, name))
		}
	}
	require.NotEmpty(t, sources)
	return sources
}

func readFile(t *testing.T, name string) string {
	content, err := os.ReadFile(name)
	require.NoError(t, err)
	return string(content)
}

func openELF(t *testing.T, name string) *elf.File {
	file, err := elf.Open(name)
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, file.Close()) })
	return file
}
