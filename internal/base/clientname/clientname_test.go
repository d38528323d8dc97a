package clientname

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestWithJob(t *testing.T) {
	const name = "train.py@gpu1:7"
	require.Equal(t, name, WithJob(name, ""))
	require.Equal(t, "ann@lab@gpu1:7", WithJob(name, "ann@lab"))
	require.Equal(t, "ann@lab", Job(WithJob(name, "ann@lab")))
	cutInsideRune := WithJob(name, strings.Repeat("€", maxJobBytes))
	require.Equal(t, strings.Repeat("€", maxJobBytes/3)+"@gpu1:7", cutInsideRune)
}

func TestInterleave(t *testing.T) {
	names := []string{"a@h:1", "a@h:2", "a@h:3", "b@h:4", "b@h:5", "mount"}
	want := []string{"a@h:1", "b@h:4", "mount", "a@h:2", "b@h:5", "a@h:3"}
	require.Equal(t, want, Interleave(names, func(name string) string { return name }))
}
