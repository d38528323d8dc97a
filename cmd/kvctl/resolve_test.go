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
		{before: ours, after: theirs, kept: "origin"},
		{before: absent, after: theirs, kept: "origin"},
		{before: ours, after: ours, kept: "cluster"},
		{before: ours, after: absent, kept: "none"},
		{before: ours, after: keyState{}, kept: "unknown"},
		{before: keyState{}, after: ours, kept: "unknown"},
	} {
		require.Equal(t, test.kept, describeDiscard(test.before, test.after).kept, "%+v", test)
	}
}
