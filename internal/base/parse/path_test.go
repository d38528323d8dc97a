package parse

import (
	"os"
	"os/user"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestPathExpandsOnlyALeadingTilde(t *testing.T) {
	t.Setenv("HOME", "/home/me")
	t.Chdir(t.TempDir())
	r := newRand(t)
	for range rounds {
		rest := "~backup"
		for range r.IntN(4) {
			rest = pick(r, "a", "my data", "..", "é", "a~", "A$B.class", "$1") + pick(r, "/", "/~/", "//") + rest
		}
		for start, want := range map[string]string{"": "", "/": "/", "./~/": "./~/", "~/": "/home/me/"} {
			got, err := Path(start + rest)
			require.NoError(t, err, start+rest)
			require.Equal(t, want+rest, got)
		}
	}
}

func TestPathExpandsTheHomeOfAUser(t *testing.T) {
	root, err := user.Lookup("root")
	require.NoError(t, err)
	got, err := Path("~root/a")
	require.NoError(t, err)
	require.Equal(t, root.HomeDir+"/a", got)
}

func TestPathRefuses(t *testing.T) {
	t.Setenv("HOME", "")
	for text, cause := range map[string]string{
		"~":                       "$HOME",
		"~no-such-user/a":         "no-such-user",
		"$HOME/a":                 "variable",
		"/scratch/$USER":          "variable",
		"/scratch/kvd-${USER}/a":  "variable",
		"/data\r":                 "control character",
		strings.Repeat("a", 4096): "limit",
	} {
		_, err := Path(text)
		require.ErrorContains(t, err, cause, "%q", text)
	}
}

func TestPathNeverLeavesExistingDataBehind(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, dir := range []string{"$USER/a", "Icon\r"} {
		require.NoError(t, os.MkdirAll(dir, 0o700))
		got, err := Path(dir)
		require.NoError(t, err)
		require.Equal(t, dir, got)
	}
	require.NoError(t, os.MkdirAll("~/a", 0o700))
	_, err := Path("~/a")
	require.ErrorContains(t, err, "start it with ./")
}
