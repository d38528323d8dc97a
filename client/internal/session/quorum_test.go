package session

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestQuorum(t *testing.T) {
	for _, c := range []struct {
		in, out, have []uint64
		want          bool
	}{
		{in: []uint64{1}, have: []uint64{1}, want: true},
		{in: []uint64{1, 2, 3}, have: []uint64{1}, want: false},
		{in: []uint64{1, 2, 3}, have: []uint64{1, 3}, want: true},
		{in: []uint64{1, 2, 3, 4}, have: []uint64{1, 3}, want: false},
		{in: []uint64{1, 2, 3, 4}, have: []uint64{1, 3, 4}, want: true},
		{in: []uint64{1, 2, 3, 4, 5}, have: []uint64{1, 5, 4}, want: true},
		{in: []uint64{1, 2, 3}, out: []uint64{3, 4, 5}, have: []uint64{1, 2}, want: false},
		{in: []uint64{1, 2, 3}, out: []uint64{3, 4, 5}, have: []uint64{4, 5}, want: false},
		{in: []uint64{1, 2, 3}, out: []uint64{3, 4, 5}, have: []uint64{1, 3, 4}, want: true},
		{in: []uint64{1, 2, 3}, have: []uint64{8, 9}, want: false},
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
		require.Equal(t, c.want, q.Reached(set), "%v %v %v", c.in, c.out, c.have)
	}
	_, _, ok := makeQuorum(nil, nil)
	require.False(t, ok)
	_, _, ok = makeQuorum([]uint64{1, 2, 3, 4, 5, 6, 7, 8, 9}, nil)
	require.False(t, ok)
}
