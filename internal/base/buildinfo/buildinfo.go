// Package buildinfo tells a program which version of kvd it is.
//
// The file VERSION is the only source of the version's number. The Makefile and the Python package
// read it too. The number is part of the source and not taken from a tag, so that a build of any
// commit has it, however that build was made.
package buildinfo

import (
	"cmp"
	_ "embed"
	"regexp"
	"runtime/debug"
	"strings"
)

//go:embed VERSION
var number string

// commit is set by the linker in builds that turn off -buildvcs.
var commit string

// commitDigits is the length of a commit's hash in a pseudo-version.
const commitDigits = 12

// pseudoVersion matches the end of a version such as v0.0.0-20270105160400-0123456789ab.
var pseudoVersion = regexp.MustCompile(`\d{14}-([0-9a-f]{12})$`)

// Version returns the version's number, such as "0.4.0". Many commits share a number, so use [Build]
// to tell builds apart.
func Version() string { return strings.TrimSpace(number) }

// Commit returns the commit that was built, or "unknown". It ends in ".dirty" if the source had
// uncommitted changes.
func Commit() string { return cmp.Or(knownCommit(), "unknown") }

// Build returns the number together with the commit, if that is known, as in "0.4.0+g0123456789ab".
// Nodes report it, so that a rolling upgrade between two commits of one version is visible.
func Build() string {
	if c := knownCommit(); c != "" {
		return Version() + "+g" + c
	}
	return Version()
}

func knownCommit() string {
	if commit != "" {
		return commit
	}
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return ""
	}
	return recordedCommit(info)
}

// recordedCommit returns the commit that Go has recorded in a program, or "" if there is none.
func recordedCommit(info *debug.BuildInfo) string {
	var hash, dirty string
	// A module that was downloaded has no settings about its repository.
	if match := pseudoVersion.FindStringSubmatch(info.Main.Version); match != nil {
		hash = match[1]
	}
	for _, setting := range info.Settings {
		switch {
		case setting.Key == "vcs.revision":
			hash = setting.Value[:min(len(setting.Value), commitDigits)]
		case setting.Key == "vcs.modified" && setting.Value == "true":
			dirty = ".dirty"
		}
	}
	if hash == "" {
		return ""
	}
	return hash + dirty
}
