package read

import (
	"bytes"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestCompactOrdersValues(t *testing.T) {
	rng := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	for range 300 {
		results := make([]Result, 1+rng.IntN(10))
		values := make([][]byte, len(results))
		dst := make([]byte, len(results)*2*session.MinDirectRead)
		p := NewPacker(dst)
		for _, i := range rng.Perm(len(results)) {
			values[i] = bytes.Repeat([]byte{byte(i + 1)}, rng.IntN(5)*session.MinDirectRead/2)
			p.Copy(&results[i], values[i])
			if failed := rng.IntN(4 * len(results)); failed < len(results) {
				p.Cancel(&results[failed])
				values[failed] = nil
			}
		}
		p.Compact(results)
		require.True(t, bytes.HasPrefix(dst, bytes.Join(values, nil)))
		for i, r := range results {
			require.True(t, bytes.Equal(values[i], r.Data))
			if len(r.Data) > 0 {
				require.Same(t, &dst[r.Offset], &r.Data[0])
			}
		}
	}
}
