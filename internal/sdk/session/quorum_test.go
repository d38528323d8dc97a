package session

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestQuorum(t *testing.T) {
	for _, c := range []struct {
		name          string
		in, out, have []uint64
		want          bool
	}{
		{name: "only voter", in: []uint64{1}, have: []uint64{1}, want: true},
		{name: "one of three", in: []uint64{1, 2, 3}, have: []uint64{1}, want: false},
		{name: "two of three", in: []uint64{1, 2, 3}, have: []uint64{1, 3}, want: true},
		{name: "half of four", in: []uint64{1, 2, 3, 4}, have: []uint64{1, 3}, want: false},
		{name: "three of four", in: []uint64{1, 2, 3, 4}, have: []uint64{1, 3, 4}, want: true},
		{name: "three of five", in: []uint64{1, 2, 3, 4, 5}, have: []uint64{1, 5, 4}, want: true},
		{name: "joint, incoming only", in: []uint64{1, 2, 3}, out: []uint64{3, 4, 5}, have: []uint64{1, 2}, want: false},
		{name: "joint, outgoing only", in: []uint64{1, 2, 3}, out: []uint64{3, 4, 5}, have: []uint64{4, 5}, want: false},
		{name: "joint, both", in: []uint64{1, 2, 3}, out: []uint64{3, 4, 5}, have: []uint64{1, 3, 4}, want: true},
		{name: "not voters", in: []uint64{1, 2, 3}, have: []uint64{8, 9}, want: false},
	} {
		ids, q, ok := makeQuorum(c.in, c.out)
		require.True(t, ok)
		var set uint8
		for i, id := range ids {
			for _, h := range c.have {
				if h == id {
					set |= 1 << i
				}
			}
		}
		require.Equal(t, c.want, q.Reached(set), c.name)
	}
	_, _, ok := makeQuorum(nil, nil)
	require.False(t, ok, "no voters")
	_, _, ok = makeQuorum([]uint64{1, 2, 3, 4, 5, 6, 7, 8, 9}, nil)
	require.False(t, ok, "more voters than a set has bits")
}
