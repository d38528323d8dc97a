//go:build !race

package sim

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

// defaultSeeds is the default value of -seeds.
const defaultSeeds = 200

// TestReplay checks that a seed produces the same trace within and across processes. It cannot run
// under the race detector, which makes sync.Pool drop items at random.
func TestReplay(t *testing.T) {
	const from = 1001
	n := 4
	if testing.Short() {
		n = 1
	}
	there := map[string]string{}
	for _, m := range seedLine.FindAllStringSubmatch(child(t, from, n), -1) {
		there[m[1]] = m[2]
	}
	require.Len(t, there, n)
	for seed := uint64(from); seed < from+uint64(n); seed++ {
		for range 2 {
			r := runSeed(t, seed)
			require.Equal(t, there[fmt.Sprint(seed)], fmt.Sprintf("%016x", r.Hash), "seed %d", seed)
		}
	}
}
