package main

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestDescribeDiscard(t *testing.T) {
	absent := keyState{known: true}
	ours := keyState{known: true, version: 1}
	theirs := keyState{known: true, version: 2}
	for name, test := range map[string]struct {
		before, after keyState
		kept          string
	}{
		"write reverted":        {before: ours, after: theirs, kept: "origin"},
		"delete reverted":       {before: absent, after: theirs, kept: "origin"},
		"value unchanged":       {before: ours, after: ours, kept: "cluster"},
		"key gone":              {before: ours, after: absent, kept: "none"},
		"later state unknown":   {before: ours, after: keyState{}, kept: "unknown"},
		"earlier state unknown": {before: keyState{}, after: ours, kept: "unknown"},
	} {
		t.Run(name, func(t *testing.T) {
			require.Equal(t, test.kept, describeDiscard(test.before, test.after).kept)
		})
	}
}
