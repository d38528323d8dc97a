// Command compatcheck checks that the working tree keeps what earlier commits have promised to users:
//
//   - No line of .ci/releases has been removed.
//   - No fixture has been changed or removed since the first released commit.
//   - Every public name of a released commit, or of the main branch, still exists or has an upgrade
//     step in docs/operating/upgrading.md.
//
// Run it in the root of the repository, which must have its history.
package main

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
)

func main() {
	problems, err := check()
	if err != nil {
		problems = append(problems, err.Error())
	}
	for _, problem := range problems {
		fmt.Fprintln(os.Stderr, problem)
	}
	if len(problems) > 0 {
		os.Exit(1)
	}
}

func check() ([]string, error) {
	releases, err := readReleases()
	if err != nil {
		return nil, err
	}
	problems, err := checkHistory(releases)
	if err != nil {
		return nil, err
	}
	if base := (release{commit: mergeBase()}); base.commit != "" && !base.isIn(releases) {
		releases = append(releases, base)
	}
	missing, err := checkNames(releases)
	return append(problems, missing...), err
}

// checkNames reports the public names of the releases that are gone without an upgrade step.
func checkNames(releases []release) ([]string, error) {
	page, err := os.ReadFile(upgradePage)
	if err != nil {
		return nil, err
	}
	steps := upgradeSteps(string(page))
	libraries, err := compiledLibraries(append([]string{kvctlPackage}, publicPackages...))
	if err != nil {
		return nil, err
	}
	current, err := publicNames(".", libraries)
	if err != nil {
		return nil, err
	}
	var problems []string
	reported := map[name]bool{}
	for _, r := range releases {
		tree, err := output("test/framework/tools/release-tree.sh", r.commit)
		if err != nil {
			return nil, err
		}
		old, err := publicNames(tree, libraries)
		if err != nil {
			return nil, fmt.Errorf("%v: %w", r, err)
		}
		for _, n := range removed(old, current) {
			if reported[n] || slices.ContainsFunc(steps, n.isIn) {
				continue
			}
			reported[n] = true
			problems = append(problems, fmt.Sprintf(
				"%v of %v is gone; restore it, or add an item with the words %q under %q in %s",
				n, r, n.words(), upgradeHeading, upgradePage))
		}
	}
	return problems, nil
}

// output runs a program, and returns what it has printed without the space around it.
func output(program string, args ...string) (string, error) {
	var stderr bytes.Buffer
	cmd := exec.Command(program, args...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("run %s: %w: %s", program, err, bytes.TrimSpace(stderr.Bytes()))
	}
	return strings.TrimSpace(string(out)), nil
}
