package simnic

import (
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
)

// Every order that the fences allow occurs, and no other.
func TestOrder(t *testing.T) {
	f, err := New(Config{Seed: 1, Stepped: true})
	require.NoError(t, err)
	defer f.Close()
	reads := []rdma.Read{{}, {}, {Fence: true}, {}, {Fence: true}}
	seen := map[string]bool{}
	for range 100 {
		seen[fmt.Sprint(f.orderLocked(nil, reads))] = true
	}
	want := []string{"[0 1 2 3 4]", "[0 1 3 2 4]", "[1 0 2 3 4]", "[1 0 3 2 4]"}
	require.Equal(t, want, slices.Sorted(maps.Keys(seen)))
}
