// Command fuzzsmoke finds every fuzz test in the module and runs each for a short time. It exists
// because go test -fuzz accepts only one test.
//
//	go run ./test/framework/tools/fuzzsmoke -time 5s
package main

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sort"
	"strings"
	"time"
)

func main() {
	each := flag.Duration("time", 5*time.Second, "how long each fuzz function runs")
	unguided := flag.String("unguided", "",
		"comma-separated packages (./dir) to fuzz without coverage instrumentation, which is slow to build")
	flag.Parse()
	targets, err := find(".")
	if err == nil && len(targets) == 0 {
		err = errors.New("no fuzz tests found; run from the module root")
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "fuzzsmoke:", err)
		os.Exit(1)
	}
	bin, err := os.MkdirTemp("", "fuzzsmoke-")
	if err != nil {
		fmt.Fprintln(os.Stderr, "fuzzsmoke:", err)
		os.Exit(1)
	}
	defer os.RemoveAll(bin)
	passed, failed := runAll(targets, bin, *each, strings.Split(*unguided, ","))
	fmt.Printf("fuzz: %d passed, %d failed\n", passed, failed)
	if failed > 0 {
		_ = os.RemoveAll(bin)
		os.Exit(1)
	}
}

// runAll builds each package's test binary once and runs its fuzz tests in sequence. bin is the
// output directory for the binaries.
func runAll(targets []target, bin string, each time.Duration, unguided []string) (passed, failed int) {
	var b binary
	for _, t := range targets {
		start := time.Now()
		var out []byte
		var err error
		if b.dir != t.dir {
			b, out, err = build(t.dir, filepath.Join(bin, "fuzz.test"), !slices.Contains(unguided, t.dir))
		}
		if err == nil {
			out, err = b.run(t.fn, each)
		}
		took := time.Since(start).Round(100 * time.Millisecond)
		if err != nil {
			failed++
			fmt.Printf("FAIL  %s  %s: %v\n%s", t, took, err, out)
			continue
		}
		passed++
		fmt.Printf("ok    %s  %s  %s\n", t, took, lastProgress(out))
	}
	return passed, failed
}

// target identifies a fuzz test. dir is relative to the module root and starts with "./".
type target struct{ dir, fn string }

func (t target) String() string { return t.dir + " " + t.fn }

// attempts limits the runs of a fuzz test that hits the Go bug described at spuriousDeadline.
const attempts = 3

// binary is a package's test binary. It is built once and reused for all fuzz tests in the package.
type binary struct{ dir, path, cache string }

// build compiles the tests in dir to path, with coverage instrumentation if guided is set. If
// compilation fails, it also returns the compiler output.
func build(dir, path string, guided bool) (binary, []byte, error) {
	out, err := exec.Command("go", "list", "-f", "{{.ImportPath}}", dir).Output()
	if err != nil {
		return binary{}, nil, fmt.Errorf("resolve the import path of %s: %w", dir, err)
	}
	cache, err := exec.Command("go", "env", "GOCACHE").Output()
	if err != nil {
		return binary{}, nil, fmt.Errorf("locate the Go build cache: %w", err)
	}
	// Share the generated corpus with go test -fuzz.
	corpus := filepath.Join(strings.TrimSpace(string(cache)), "fuzz", strings.TrimSpace(string(out)))
	args := []string{"test", "-c", "-vet=off", "-o", path}
	if guided {
		args = append(args, "-fuzz=.")
	}
	out, err = exec.Command("go", append(args, dir)...).CombinedOutput()
	if err != nil {
		return binary{}, out, fmt.Errorf("build %s: %w", dir, err)
	}
	return binary{dir: dir, path: path, cache: corpus}, nil, nil
}

func (b binary) run(fn string, d time.Duration) (out []byte, err error) {
	for range attempts {
		// By default, the fuzzer spends up to a minute on minimizing each input that reaches new code,
		// which would leave a short run no time for other inputs. A failing input stays large too.
		cmd := exec.Command(b.path, "-test.paniconexit0", "-test.run=^$", "-test.fuzz=^"+fn+"$",
			"-test.fuzztime="+d.String(), "-test.fuzzminimizetime=10x", "-test.fuzzcachedir="+b.cache)
		cmd.Dir = b.dir
		out, err = cmd.CombinedOutput()
		if err == nil || !spuriousDeadline(out) {
			break
		}
	}
	return out, err
}

// spuriousDeadline reports whether the fuzzer mistook its own time limit for a failure, which can
// happen before Go 1.27 (go.dev/issue/75804). After a real failure, the fuzzer also reports that it
// saved the failing input.
func spuriousDeadline(out []byte) bool {
	return bytes.Contains(out, []byte("context deadline exceeded")) &&
		!bytes.Contains(out, []byte("Failing input written"))
}

// find returns the fuzz tests under root in sorted order.
func find(root string) ([]target, error) {
	var targets []target
	err := filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		name := d.Name()
		if d.IsDir() {
			if path != root && (strings.HasPrefix(name, ".") || strings.HasPrefix(name, "_") || name == "testdata") {
				return filepath.SkipDir
			}
			return nil
		}
		if !strings.HasSuffix(name, "_test.go") {
			return nil
		}
		file, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		rel, err := filepath.Rel(root, filepath.Dir(path))
		if err != nil {
			return err
		}
		for _, decl := range file.Decls {
			if fn, ok := decl.(*ast.FuncDecl); ok && isFuzz(fn) {
				targets = append(targets, target{"./" + filepath.ToSlash(rel), fn.Name.Name})
			}
		}
		return nil
	})
	sort.Slice(targets, func(i, j int) bool { return targets[i].String() < targets[j].String() })
	return targets, err
}

// isFuzz reports whether fn has the form func FuzzXxx(*testing.F).
func isFuzz(fn *ast.FuncDecl) bool {
	if fn.Recv != nil || !strings.HasPrefix(fn.Name.Name, "Fuzz") || len(fn.Type.Params.List) != 1 {
		return false
	}
	ptr, ok := fn.Type.Params.List[0].Type.(*ast.StarExpr)
	if !ok {
		return false
	}
	sel, ok := ptr.X.(*ast.SelectorExpr)
	return ok && sel.Sel.Name == "F"
}

// lastProgress returns the last "execs: N (M/sec)" in the fuzzer's output.
func lastProgress(out []byte) string {
	var last string
	for _, line := range bytes.Split(out, []byte("\n")) {
		if _, rest, ok := bytes.Cut(line, []byte("execs: ")); ok {
			last, _, _ = strings.Cut(string(rest), ",")
		}
	}
	if last == "" {
		return "no execs reported"
	}
	return "execs: " + last
}
