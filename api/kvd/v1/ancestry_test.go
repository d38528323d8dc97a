package kvdv1

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSucceeds(t *testing.T) {
	previous := &ClusterSpec{HashSeed: 1, Generation: 2, CreatedUnixMs: 100}
	for name, test := range map[string]struct {
		next *SessionOpened
		want bool
	}{
		"same":                 {&SessionOpened{HashSeed: 1, Generation: 2, ClusterCreatedUnixMs: 100}, false},
		"created later":        {&SessionOpened{HashSeed: 1, Generation: 2, ClusterCreatedUnixMs: 101}, true},
		"later, clock behind":  {&SessionOpened{HashSeed: 1, Generation: 3, ClusterCreatedUnixMs: 99}, true},
		"earlier, clock ahead": {&SessionOpened{HashSeed: 1, Generation: 1, ClusterCreatedUnixMs: 101}, false},
		"unrelated":            {&SessionOpened{HashSeed: 9, Generation: 3, ClusterCreatedUnixMs: 101}, false},
		"unknown":              {nil, false},
	} {
		require.Equal(t, test.want, test.next.Ancestry().Succeeds(previous.Ancestry()), name)
	}
}
