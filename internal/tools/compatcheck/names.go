package main

import (
	"cmp"
	_ "embed"
	"fmt"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// A name is something that a user's program can depend on.
type name struct {
	kind  string // such as "flag"
	scope string // such as "kvctl put", or empty
	path  string // such as "--ttl"; dots separate a member from what it belongs to
}

func (n name) String() string {
	if n.scope == "" {
		return fmt.Sprintf("the %s %s", n.kind, n.path)
	}
	return fmt.Sprintf("the %s %s in %s", n.kind, n.path, n.scope)
}

// words returns what an upgrade step must contain, so that a user who searches for the name finds it.
func (n name) words() []string {
	members := strings.FieldsFunc(n.path, func(r rune) bool { return strings.ContainsRune(".[]*", r) })
	words := members[max(len(members)-2, 0):]
	if n.scope == "" {
		return words
	}
	return append([]string{n.scope}, words...)
}

// isIn reports whether an upgrade step mentions the name.
func (n name) isIn(step string) bool {
	for _, word := range n.words() {
		if !regexp.MustCompile(`(^|[^\w-])` + regexp.QuoteMeta(word) + `($|[^\w-])`).MatchString(step) {
			return false
		}
	}
	return true
}

// A nameSet holds the public names of one commit.
type nameSet map[name]bool

// removed returns the names that only old has, in order. It leaves out the members of those names.
func removed(old, current nameSet) []name {
	var names []name
	for _, n := range slices.SortedFunc(maps.Keys(old), compareNames) {
		isOwner := func(owner name) bool {
			return owner.kind == n.kind && owner.scope == n.scope && strings.HasPrefix(n.path, owner.path+".")
		}
		if !current[n] && !slices.ContainsFunc(names, isOwner) {
			names = append(names, n)
		}
	}
	return names
}

func compareNames(a, b name) int {
	return cmp.Or(cmp.Compare(a.kind, b.kind), cmp.Compare(a.scope, b.scope), cmp.Compare(a.path, b.path))
}

// publicNames returns the names of the source tree in a directory.
func publicNames(tree string, libraries map[string]string) (nameSet, error) {
	names := nameSet{}
	source := newGoSource(tree, libraries)
	for _, extractor := range []struct {
		what string
		add  func(nameSet) error
	}{
		{"Go names", source.addAPI},
		{"JSON fields", source.addJSONFields},
		{"Python names", func(s nameSet) error { return addPythonNames(s, tree) }},
		{"flags", func(s nameSet) error { return addFlags(s, tree) }},
		{"metrics", func(s nameSet) error { return addMetrics(s, tree) }},
		{"variables", func(s nameSet) error { return addVariables(s, tree) }},
	} {
		before := len(names)
		if err := extractor.add(names); err != nil {
			return nil, fmt.Errorf("list the %s: %w", extractor.what, err)
		}
		if len(names) == before {
			return nil, fmt.Errorf("found no %s in %s", extractor.what, tree)
		}
	}
	return names, nil
}

//go:embed python_names.py
var pythonScript string

func addPythonNames(names nameSet, tree string) error {
	listing, err := output("python3", "-c", pythonScript, filepath.Join(tree, "python/src"))
	for path := range strings.FieldsSeq(listing) {
		names[name{kind: "Python name", path: path}] = true
	}
	return err
}

const (
	upgradePage    = "docs/operating/upgrading.md"
	upgradeHeading = "Upgrade steps"
)

// upgradeSteps returns the list items and the table rows under each [upgradeHeading] of a page,
// each as one line.
func upgradeSteps(page string) []string {
	var steps []string
	level := 0 // of the heading, or zero outside its section
	inCode := false
	for line := range strings.Lines(page) {
		if strings.HasPrefix(strings.TrimSpace(line), "```") {
			inCode = !inCode
		}
		title := strings.TrimLeft(line, "#")
		depth := len(line) - len(title)
		isHeading := depth > 0 && !inCode
		text := strings.Join(strings.Fields(line), " ")
		switch {
		case isHeading && strings.TrimSpace(title) == upgradeHeading:
			level = depth
		case isHeading && depth <= level:
			level = 0
		case level == 0:
		case strings.HasPrefix(line, "- ") || strings.HasPrefix(line, "|"):
			steps = append(steps, text)
		case strings.HasPrefix(line, " ") && len(steps) > 0:
			steps[len(steps)-1] += " " + text
		}
	}
	return steps
}
