// Package testenv isolates a test binary from the environment of whoever runs it. Importing it is
// enough, and package testutil does so.
//
// Before any test runs, it unsets the variables that variables.txt lists and replaces HOME, so that
// no test finds the caller's cluster, credentials, proxy or configuration files. A test binary that
// a test starts keeps the environment that the test has given it.
package testenv

import (
	"cmp"
	"crypto/rand"
	_ "embed"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// isolatedEnv is set in an isolated process and its descendants. It lacks the prefix KVD_, because
// kvd start warns about such variables if it does not know them.
const isolatedEnv = "TESTENV_ISOLATED"

//go:embed variables.txt
var variables string

var original = os.Environ()

// Original returns the environment before isolation. It is for tools such as git and go, which may
// need the caller's proxy or credentials to fetch something.
func Original() []string { return slices.Clone(original) }

// Minimal returns the environment for a program that must inherit nothing from the test. It has
// the given NAME=VALUE pairs and the place for coverage data, and keeps the program from EC2's
// metadata service.
func Minimal(pairs ...string) []string {
	return append([]string{"GOCOVERDIR=" + os.Getenv("GOCOVERDIR"), "AWS_EC2_METADATA_DISABLED=true"}, pairs...)
}

func init() {
	// Programs such as the demo link test helpers too.
	if !testing.Testing() || os.Getenv(isolatedEnv) != "" {
		return
	}
	keepGoDirs()
	for _, pair := range original {
		if name, _, _ := strings.Cut(pair, "="); isListed(name) {
			_ = os.Unsetenv(name) // It cannot fail on Unix.
		}
	}
	// Nothing runs when a test binary exits, so nothing could remove this directory. It is therefore
	// created only by the few programs that write in it.
	set("HOME", filepath.Join(os.TempDir(), "kvd-test-home-"+rand.Text()))
	set("AWS_EC2_METADATA_DISABLED", "true") // The host may have a role.
	set(isolatedEnv, "1")
}

// isListed reports whether variables.txt says to unset a variable.
func isListed(name string) bool {
	listed := false
	for line := range strings.Lines(variables) {
		words, _, _ := strings.Cut(line, "#")
		for word := range strings.FieldsSeq(words) {
			pattern, keep := strings.CutPrefix(word, "!")
			if matched, _ := path.Match(pattern, name); matched {
				listed = !keep
			}
		}
	}
	return listed
}

// keepGoDirs lets the go command find its settings and caches after HOME has changed.
func keepGoDirs() {
	home, err := os.UserHomeDir()
	if err != nil {
		return
	}
	config, _ := os.UserConfigDir() // Both are known if the home is.
	cache, _ := os.UserCacheDir()
	goEnv := cmp.Or(os.Getenv("GOENV"), filepath.Join(config, "go", "env"))
	set("GOENV", goEnv)

	saved, _ := os.ReadFile(goEnv) // It exists only after go env -w.
	defaults := map[string]string{"GOPATH": filepath.Join(home, "go"), "GOCACHE": filepath.Join(cache, "go-build")}
	for name, dir := range defaults {
		isSaved := strings.Contains("\n"+string(saved), "\n"+name+"=")
		if os.Getenv(name) == "" && !isSaved {
			set(name, dir)
		}
	}
}

func set(name, value string) {
	if err := os.Setenv(name, value); err != nil {
		panic(err)
	}
}
