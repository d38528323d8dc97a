package buildinfo

import (
	"runtime/debug"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestDescribe(t *testing.T) {
	const commit = "3f2c92fbbd5d"
	const pseudo = "v0.1.1-0.20270105160400-" + commit
	modified := []debug.BuildSetting{
		{Key: "vcs.revision", Value: commit + "64f6113396c6583309f5f992c8d5"},
		{Key: "vcs.modified", Value: "true"},
	}
	for name, c := range map[string]struct {
		module          string
		settings        []debug.BuildSetting
		version, commit string
	}{
		"downloaded commit": {module: pseudo, version: pseudo, commit: commit},
		"downloaded tag":    {module: "v0.1.0", version: "v0.1.0", commit: NoCommit},
		"clone":             {module: pseudo + "+dirty", settings: modified, version: pseudo + "+dirty", commit: commit},
		"nested module":     {module: "(devel)", settings: modified, version: commit + "+dirty", commit: commit},
		"archive":           {module: "(devel)", version: NoVersion, commit: NoCommit},
	} {
		version, commit := describe(&debug.BuildInfo{Main: debug.Module{Version: c.module}, Settings: c.settings})
		require.Equal(t, []string{c.version, c.commit}, []string{version, commit}, name)
	}
}

func TestCompleteKeepsWhatTheLinkerHasSet(t *testing.T) {
	version, commit := Complete("1.2.3", "abc")
	require.Equal(t, []string{"1.2.3", "abc"}, []string{version, commit})
}
