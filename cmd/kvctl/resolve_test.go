package main

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestDescribeDiscard(t *testing.T) {
	absent := keyState{known: true}
	ours := keyState{known: true, version: 1}
	theirs := keyState{known: true, version: 2}
	for _, test := range []struct {
		before, after keyState
		kept          string
	}{
		{ours, theirs, "origin"},
		{absent, theirs, "origin"},
		{ours, ours, "cluster"},
		{ours, absent, "none"},
		{ours, keyState{}, "unknown"},
		{keyState{}, ours, "unknown"},
	} {
		require.Equal(t, test.kept, describeDiscard(test.before, test.after).kept, "%+v", test)
	}
}
