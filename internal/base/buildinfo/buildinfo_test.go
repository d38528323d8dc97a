package buildinfo

import (
	"runtime/debug"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRecordedCommit(t *testing.T) {
	const hash = "0123456789ab"
	const pseudo = "v0.1.1-0.20270105160400-" + hash
	revision := debug.BuildSetting{Key: "vcs.revision", Value: hash + "cdef0123456789abcdef01234567"}
	clean := []debug.BuildSetting{revision, {Key: "vcs.modified", Value: "false"}}
	modified := []debug.BuildSetting{revision, {Key: "vcs.modified", Value: "true"}}
	for name, c := range map[string]struct {
		module   string
		settings []debug.BuildSetting
		want     string
	}{
		"downloaded commit": {module: pseudo, want: hash},
		"downloaded tag":    {module: "v0.1.0", want: ""},
		"changed clone":     {module: pseudo + "+dirty", settings: modified, want: hash + ".dirty"},
		"nested module":     {module: "(devel)", settings: clean, want: hash},
		"no commit yet":     {module: "(devel)", settings: modified[1:], want: ""},
		"archive":           {module: "(devel)", want: ""},
	} {
		info := &debug.BuildInfo{Main: debug.Module{Version: c.module}, Settings: c.settings}
		require.Equal(t, c.want, recordedCommit(info), name)
	}
}

func TestBuildWithoutACommitHasTheNumber(t *testing.T) {
	require.Regexp(t, `^\d+\.\d+\.\d+(-rc\.\d+)?$`, Version())
	require.Equal(t, Version(), Build())
	require.Equal(t, "unknown", Commit())
}

func TestBuildTellsCommitsApart(t *testing.T) {
	t.Cleanup(func() { commit = "" })
	number := Version()
	for _, commit = range []string{"0123456789ab", "0123456789ab.dirty", "ba9876543210"} {
		require.Equal(t, number, Version())
		require.Equal(t, commit, Commit())
		require.Equal(t, number+"+g"+commit, Build())
	}
}
