//go:build !race

package sim

import (
	"fmt"
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

// defaultSeeds is the default value of -seeds.
const defaultSeeds = 200

// TestReplay checks that a seed produces the same trace within and across processes. It cannot run
// under the race detector, which makes sync.Pool drop items at random.
func TestReplay(t *testing.T) {
	testutil.Slow(t)
	const from = 1001
	n, repeats := 4, 2
	if testing.Short() {
		n, repeats = 1, 1
	}
	for _, s := range suites {
		t.Run(s.test, func(t *testing.T) {
			if s.options(from).Writable {
				testutil.Slow(t)
			}
			there := s.hashes(t, os.Args[0], from, n)
			for seed := uint64(from); seed < from+uint64(n); seed++ {
				for range repeats {
					r := runWith(t, seed, s.options(seed))
					require.Equal(t, there[fmt.Sprint(seed)], fmt.Sprintf("%016x", r.Hash), "seed %d", seed)
				}
			}
		})
	}
}
