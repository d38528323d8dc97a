package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

func TestNoteReplaced(t *testing.T) {
	backlog := kvd.Backlog{Replaced: 2, LastReplaced: "runs/c/x"}
	var out strings.Builder
	noteReplaced(&out, backlog, "s3://bucket/", "runs/j10/")
	require.Empty(t, out.String())
	noteReplaced(&out, backlog, "s3://bucket/", "runs/c/")
	require.Regexp(t, "all of s3://bucket/, .* 2 objects .* runs/c/x", out.String())
}
