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

// A release is a line of [releasesFile], or another commit whose promises must be kept.
type release struct {
	number string // such as "0.1.0", or empty
	commit string
}

func (r release) String() string {
	if r.number == "" {
		return fmt.Sprintf("commit %.8s", r.commit)
	}
	return "version " + r.number
}

// isIn reports whether a list has the release's commit, and under the same number if it has one.
func (r release) isIn(releases []release) bool {
	return slices.ContainsFunc(releases, func(other release) bool {
		return other.commit == r.commit && (r.number == "" || other.number == r.number)
	})
}

// readReleases returns the earlier versions, oldest first.
func readReleases() ([]release, error) {
	text, err := os.ReadFile(releasesFile)
	if err != nil {
		return nil, err
	}
	releases := parseReleases(string(text))
	if len(releases) == 0 {
		return nil, fmt.Errorf("%s lists no commit", releasesFile)
	}
	for _, r := range releases {
		if _, err := output("git", "merge-base", "--is-ancestor", r.commit, "HEAD"); err != nil {
			return nil, fmt.Errorf("%s lists %s, which is not in the history; if this clone is shallow, "+
				"run git fetch --unshallow", releasesFile, r.commit)
		}
	}
	return releases, nil
}

// parseReleases also accepts a commit without a number, which the file's history contains.
func parseReleases(text string) []release {
	var releases []release
	for line := range strings.Lines(text) {
		line, _, _ = strings.Cut(line, "#")
		switch fields := strings.Fields(line); len(fields) {
		case 0:
		case 1:
			releases = append(releases, release{commit: fields[0]})
		default:
			releases = append(releases, release{number: fields[0], commit: fields[1]})
		}
	}
	return releases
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
func checkHistory(releases []release) ([]string, error) {
	unlisted, err := checkReleases(releases)
	if err != nil {
		return nil, err
	}
	changed, err := checkFixtures(releases[0].commit)
	return append(unlisted, changed...), err
}

func checkReleases(releases []release) ([]string, error) {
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
		for _, r := range parseReleases(text) {
			if !r.isIn(known) {
				known = append(known, r)
				line := strings.TrimSpace(r.number + " " + r.commit)
				problems = append(problems, fmt.Sprintf("%s no longer lists %s; restore that line", releasesFile, line))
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
