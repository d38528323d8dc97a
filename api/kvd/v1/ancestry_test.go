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
		"same":                 {next: &SessionOpened{HashSeed: 1, Generation: 2, ClusterCreatedUnixMs: 100}, want: false},
		"created later":        {next: &SessionOpened{HashSeed: 1, Generation: 2, ClusterCreatedUnixMs: 101}, want: true},
		"later, clock behind":  {next: &SessionOpened{HashSeed: 1, Generation: 3, ClusterCreatedUnixMs: 99}, want: true},
		"earlier, clock ahead": {next: &SessionOpened{HashSeed: 1, Generation: 1, ClusterCreatedUnixMs: 101}, want: false},
		"unrelated":            {next: &SessionOpened{HashSeed: 9, Generation: 3, ClusterCreatedUnixMs: 101}, want: false},
		"unknown":              {next: nil, want: false},
	} {
		require.Equal(t, test.want, test.next.Ancestry().Succeeds(previous.Ancestry()), name)
	}
}
