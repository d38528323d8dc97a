// Coverreport summarizes the counters that make has collected with COVER=DIR. Run it in the root of
// the repository:
//
//	coverreport DIR PACKAGE...
//
// It prints the share of each package's statements that its own tests and that all tests have
// reached. It writes a profile for go tool cover to DIR/profile.txt, and the error paths that nothing
// has reached to DIR/errors.txt.
package main

import (
	"fmt"
	"io/fs"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

const modulePrefix = "github.com/kvd-io/kvd/"

func main() {
	log.SetFlags(0)
	if len(os.Args) < 3 {
		log.Fatal("usage: coverreport DIR PACKAGE...")
	}
	if err := report(os.Args[1], os.Args[2:]); err != nil {
		log.Fatal("coverreport: ", err)
	}
}

func report(dir string, packages []string) error {
	inputs, err := counterDirs(dir)
	if err != nil {
		return err
	}
	if len(inputs) == 0 {
		return fmt.Errorf("%s has no counters; run make test COVER=%[1]s", dir)
	}
	profileFile := filepath.Join(dir, "profile.txt")
	all, err := merge(inputs, packages, profileFile)
	if err != nil {
		return err
	}
	ownFile := filepath.Join(dir, "own.txt")
	defer func() { _ = os.Remove(ownFile) }()

	var total row
	var errorList strings.Builder
	fmt.Printf(rowFormat, "package", "statements", "own tests", "all tests", "unreached error paths")
	for _, importPath := range slices.Sorted(slices.Values(packages)) {
		pkg := strings.TrimPrefix(importPath, modulePrefix)
		var own profile
		if input := filepath.Join(dir, "tests", pkg); slices.Contains(inputs, input) {
			if own, err = merge([]string{input}, []string{importPath}, ownFile); err != nil {
				return err
			}
		}
		paths, err := unreachedErrorPaths(os.DirFS("."), all[pkg])
		if err != nil {
			return err
		}
		for _, path := range paths {
			fmt.Fprintln(&errorList, path)
		}
		r := row{errorPaths: len(paths)}
		r.all, r.statements = count(all[pkg])
		r.own, _ = count(own[pkg])
		r.print(pkg)
		total.add(r)
	}
	total.print("total")

	errorFile := filepath.Join(dir, "errors.txt")
	fmt.Printf("\nUnreached error paths: %s\nAnnotated source: go tool cover -html %s\n", errorFile, profileFile)
	return os.WriteFile(errorFile, []byte(errorList.String()), 0o644)
}

// counterDirs returns the directories below root that have coverage data.
func counterDirs(root string) (dirs []string, err error) {
	err = filepath.WalkDir(root, func(name string, _ fs.DirEntry, err error) error {
		if strings.HasPrefix(filepath.Base(name), "covmeta.") {
			dirs = append(dirs, filepath.Dir(name))
		}
		return err
	})
	return slices.Compact(dirs), err
}

// merge writes the profile of some packages to a file, and returns it.
func merge(dirs, packages []string, file string) (profile, error) {
	cmd := exec.Command("go", "tool", "covdata", "textfmt",
		"-i", strings.Join(dirs, ","), "-pkg", strings.Join(packages, ","), "-o", file)
	if out, err := cmd.CombinedOutput(); err != nil {
		return nil, fmt.Errorf("merge counters: %w\n%s", err, out)
	}
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	return parseProfile(string(text))
}

const rowFormat = "%-42s %10v %10v %10v %22v\n"

// A row is a line of the report.
type row struct {
	statements int
	own, all   int // reached statements
	errorPaths int // unreached ones
}

func (r *row) add(other row) {
	r.statements += other.statements
	r.own += other.own
	r.all += other.all
	r.errorPaths += other.errorPaths
}

func (r *row) print(name string) {
	if r.statements == 0 { // The package has no code, or is in no binary that has run.
		fmt.Printf(rowFormat, name, "-", "-", "-", "-")
		return
	}
	percent := func(n int) string { return fmt.Sprintf("%.1f%%", 100*float64(n)/float64(r.statements)) }
	fmt.Printf(rowFormat, name, r.statements, percent(r.own), percent(r.all), r.errorPaths)
}
