package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSay(t *testing.T) {
	var out strings.Builder
	words := strings.Repeat("123456789 ", 8)
	say(&out, "\n   a row   keeps its spaces\n%s%s", words, "wrapped")
	require.Equal(t, "\n   a row   keeps its spaces\n"+strings.TrimSpace(words)+"\nwrapped\n", out.String())
}
