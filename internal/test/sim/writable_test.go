package sim

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestWritable runs large and composed values in a writable cache namespace. It uses a quarter of the
// configured number of seeds.
func TestWritable(t *testing.T) {
	run := func(seed uint64) *Result { return runWith(t, seed, Options{Writable: true, Compose: seed%2 == 0}) }
	if *seedFlag != 0 {
		run(*seedFlag)
		return
	}
	total := map[string]int{}
	for i := range uint64(max(2, *seedsFlag/4)) {
		for kind, n := range run(*fromFlag + i).Counts {
			total[kind] += n
		}
	}
	t.Log(fmt.Sprint(total))
	for _, kind := range []string{"put ok", "get ok", "append ok", "arrived"} {
		require.NotZero(t, total[kind], kind)
	}
}
