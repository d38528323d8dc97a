package core

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestTargetDir(t *testing.T) {
	for targets, want := range map[string]string{
		"run/best/a run/best/sub/b":                   "run/best/",
		"run/best run/best/a run/best/sub/b":          "run/best/",
		"run/best/a run/best/a/ run/best run/best/":   "run/best/",
		"run/best run/best/a run/best-of-all/a":       "run/",
		"run/best":                                    "run/",
		"run/best/ run/best/a":                        "run/",
		"run/best run/best/a run/last run/last/a/b/c": "run/",
	} {
		var pairs []Pair
		for _, target := range strings.Fields(targets) {
			pairs = append(pairs, Pair{Source: "old/" + target, Target: target})
		}
		require.Equal(t, want, (&transfer{tree: Tree{Pairs: pairs}}).targetDir(), targets)
	}
}
