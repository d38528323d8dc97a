package filesystem

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestSpoolTracksSpansAndSpace(t *testing.T) {
	rng := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	area := &spoolArea{dir: t.TempDir(), limit: 1 << 30}
	s := spoolFile{area: area}
	var written [300]bool
	for range 2000 {
		off := rng.IntN(len(written) - 10)
		if rng.IntN(30) == 0 {
			require.NoError(t, s.truncate(int64(off)))
			clear(written[off:])
		} else {
			p := make([]byte, 1+rng.IntN(9))
			require.NoError(t, s.write(p, int64(off)))
			for i := range p {
				written[off+i] = true
			}
		}
		want := []span{}
		var cost int64
		for i, ok := range written {
			if !ok {
				continue
			}
			if i == 0 || !written[i-1] {
				want = append(want, span{int64(i), int64(i)})
				cost += spanOverhead
			}
			want[len(want)-1].end++
			cost++
		}
		require.Equal(t, want, append([]span{}, s.spans...))
		require.Equal(t, cost, area.used.Load())
	}
	s.close()
	require.Zero(t, area.used.Load())
}
