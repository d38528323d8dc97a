package main

import (
	"fmt"
	"os"
	"slices"
	"strings"
)

const (
	releasesFile = ".ci/releases"
	fixturesDir  = "test/framework/fixtures/testdata"
)

// readReleases returns the released commits, oldest first.
func readReleases() ([]string, error) {
	text, err := os.ReadFile(releasesFile)
	if err != nil {
		return nil, err
	}
	releases := parseReleases(string(text))
	if len(releases) == 0 {
		return nil, fmt.Errorf("%s lists no commit", releasesFile)
	}
	for _, commit := range releases {
		if _, err := output("git", "merge-base", "--is-ancestor", commit, "HEAD"); err != nil {
			return nil, fmt.Errorf("%s lists %s, which is not in the history; if this clone is shallow, "+
				"run git fetch --unshallow", releasesFile, commit)
		}
	}
	return releases, nil
}

func parseReleases(text string) []string {
	var commits []string
	for line := range strings.Lines(text) {
		commit, _, _ := strings.Cut(line, "#")
		commits = append(commits, strings.Fields(commit)...)
	}
	return commits
}

// mergeBase returns the commit of the main branch that the changes under test start from, or "" if
// there is none. A clone for CI may have no branches, and then the parent stands in for it.
func mergeBase() string {
	head, _ := output("git", "rev-parse", "HEAD")
	for _, branch := range []string{"main", "origin/main"} {
		if base, err := output("git", "merge-base", branch, "HEAD"); err == nil && base != head {
			return base
		}
	}
	parent, _ := output("git", "rev-parse", "--verify", "--quiet", "HEAD^")
	return parent
}

// checkHistory reports the released commits and the fixtures that the working tree has lost.
func checkHistory(releases []string) ([]string, error) {
	unlisted, err := checkReleases(releases)
	if err != nil {
		return nil, err
	}
	changed, err := checkFixtures(releases[0])
	return append(unlisted, changed...), err
}

func checkReleases(releases []string) ([]string, error) {
	changes, err := output("git", "log", "--full-history", "--diff-filter=AM", "--format=%H", "--", releasesFile)
	if err != nil {
		return nil, err
	}
	var problems []string
	known := slices.Clone(releases)
	for change := range strings.FieldsSeq(changes) {
		text, err := output("git", "show", change+":"+releasesFile)
		if err != nil {
			return nil, err
		}
		for _, commit := range parseReleases(text) {
			if !slices.Contains(known, commit) {
				known = append(known, commit)
				problems = append(problems, fmt.Sprintf("%s no longer lists %s; restore that line", releasesFile, commit))
			}
		}
	}
	return problems, nil
}

// checkFixtures compares each fixture with its first version since the oldest released commit. The
// later versions do not count, so that restoring a fixture always satisfies the check.
func checkFixtures(oldest string) ([]string, error) {
	changes, err := output("git", "rev-list", "--full-history", "--topo-order", "--reverse", oldest+"..HEAD",
		"--", fixturesDir)
	if err != nil {
		return nil, err
	}
	var problems []string
	seen := map[string]bool{}
	for _, commit := range append([]string{oldest}, strings.Fields(changes)...) {
		listing, err := output("git", "ls-tree", "-r", "--format=%(objectname) %(path)", commit, fixturesDir)
		if err != nil {
			return nil, err
		}
		for line := range strings.Lines(listing) {
			want, path, _ := strings.Cut(strings.TrimSpace(line), " ")
			if seen[path] {
				continue
			}
			seen[path] = true
			if got, err := output("git", "hash-object", path); err != nil || got != want {
				problems = append(problems, fmt.Sprintf(
					"a fixture has been changed or removed; restore it with git checkout %.8s -- %s", commit, path))
			}
		}
	}
	return problems, nil
}
