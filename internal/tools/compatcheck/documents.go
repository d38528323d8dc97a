package main

import (
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// The references of the commands and the metrics are generated, and tests keep them up to date.
var commandReferences = []string{"docs/reference/kvctl.md", "docs/reference/kvd.md", "docs/reference/kvd-s3.md"}

const metricReference = "docs/reference/metrics.md"

var (
	commandHeading = regexp.MustCompile(`^##? (kv\S+.*)`)
	flagLine       = regexp.MustCompile(`^  (?:(-\w), |    )(--[\w-]+)`)
	metricRow      = regexp.MustCompile("(?m)^\\| `(kvd_\\w+)` \\|[^|]*\\|([^|]*)\\|")
	label          = regexp.MustCompile(`\w+`)
	variable       = regexp.MustCompile(`\bKVD_[A-Z0-9_]*[A-Z0-9]\b`)
)

// addFlags adds the commands and their flags.
func addFlags(names nameSet, tree string) error {
	for _, reference := range commandReferences {
		text, err := os.ReadFile(filepath.Join(tree, reference))
		if err != nil {
			return err
		}
		var command string
		for line := range strings.Lines(string(text)) {
			if match := commandHeading.FindStringSubmatch(line); match != nil {
				command = match[1]
				names[name{kind: "command", path: command}] = true
			}
			if match := flagLine.FindStringSubmatch(line); match != nil {
				for flag := range strings.FieldsSeq(match[1] + " " + match[2]) {
					names[name{kind: "flag", scope: command, path: flag}] = true
				}
			}
		}
	}
	return nil
}

// addMetrics adds the metrics, and their labels as members.
func addMetrics(names nameSet, tree string) error {
	text, err := os.ReadFile(filepath.Join(tree, metricReference))
	for _, row := range metricRow.FindAllStringSubmatch(string(text), -1) {
		names[name{kind: "metric", path: row[1]}] = true
		for _, l := range label.FindAllString(row[2], -1) {
			names[name{kind: "metric", path: row[1] + "." + l}] = true
		}
	}
	return err
}

// addVariables adds the environment variables that are both documented and implemented.
func addVariables(names nameSet, tree string) error {
	documented := map[string]bool{}
	implemented := map[string]bool{}
	root := os.DirFS(tree)
	err := fs.WalkDir(root, ".", func(file string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		skipped := []string{".git", ".venv", "artifacts", "bin", "bench", "jepsen", "test", "tests", "tools"}
		if entry.IsDir() && slices.Contains(skipped, entry.Name()) {
			return fs.SkipDir
		}
		isManual := isManualPage(file)
		// The source has no names for the variables that stand for flags, but the references do.
		isSource := slices.Contains(commandReferences, file) || isSourceFile(file)
		if !entry.Type().IsRegular() || (!isManual && !isSource) {
			return nil
		}
		text, err := fs.ReadFile(root, file)
		for _, v := range variable.FindAllString(string(text), -1) {
			documented[v] = documented[v] || isManual
			implemented[v] = implemented[v] || isSource
		}
		return err
	})
	for v := range documented {
		if documented[v] && implemented[v] {
			names[name{kind: "variable", path: v}] = true
		}
	}
	return err
}

func isManualPage(file string) bool {
	dirs := []string{"docs/using", "docs/operating", "docs/reference"}
	return path.Base(file) == "README.md" || slices.Contains(dirs, path.Dir(file))
}

func isSourceFile(file string) bool {
	switch path.Ext(file) {
	case ".go":
		return !strings.HasSuffix(file, "_test.go")
	case ".py":
		return true
	case ".md":
		return false
	}
	return strings.HasPrefix(file, "deploy/")
}
