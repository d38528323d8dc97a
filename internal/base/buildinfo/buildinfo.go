// Package buildinfo tells a program its version if the linker has not, as after go install.
package buildinfo

import (
	"cmp"
	"regexp"
	"runtime/debug"
)

// The values that a program has for its version and its commit unless the linker sets them.
const (
	NoVersion = "dev"
	NoCommit  = "unknown"
)

// commitDigits is the length of a commit's hash in a pseudo-version.
const commitDigits = 12

// pseudoVersion matches the end of a version such as v0.0.0-20270105160400-3f2c92fbbd5d.
var pseudoVersion = regexp.MustCompile(`\d{14}-([0-9a-f]{12})$`)

// Complete replaces [NoVersion] and [NoCommit] with what Go has recorded in the program, if anything.
func Complete(version, commit string) (string, string) {
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return version, commit
	}
	builtVersion, builtCommit := describe(info)
	if version == NoVersion {
		version = builtVersion
	}
	if commit == NoCommit {
		commit = builtCommit
	}
	return version, commit
}

func describe(info *debug.BuildInfo) (version, commit string) {
	if info.Main.Version != "(devel)" {
		version = info.Main.Version
	}
	// A module that was downloaded has no settings about its repository.
	if match := pseudoVersion.FindStringSubmatch(version); match != nil {
		commit = match[1]
	}
	var dirty string
	for _, setting := range info.Settings {
		switch {
		case setting.Key == "vcs.revision":
			commit = setting.Value[:min(len(setting.Value), commitDigits)]
		case setting.Key == "vcs.modified" && setting.Value == "true":
			dirty = "+dirty"
		}
	}
	// Go gives no version to a module that is not at the root of its repository, such as kvd-s3's module.
	if version == "" && commit != "" {
		version = commit + dirty
	}
	return cmp.Or(version, NoVersion), cmp.Or(commit, NoCommit)
}
