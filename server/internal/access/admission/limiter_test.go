package admission

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestLimiterAgainstModel checks random operations against a model: a request is rejected exactly
// if it would exceed a limit or its token's share, and nothing leaks.
func TestLimiterAgainstModel(t *testing.T) {
	rng := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	limits := Cost{Requests: 32, Bytes: 6400, Streams: 16}
	l := NewLimiter(limits)
	callers := []Account{{TokenID: "a"}, {TokenID: "b"}, {TokenID: "op", Operator: true}, {}}
	type held struct {
		caller  int
		cost    Cost
		release func()
	}
	var all []held
	rejected := 0
	for range 20_000 {
		if len(all) > 0 && rng.IntN(2) == 0 {
			i := rng.IntN(len(all))
			all[i].release()
			all[i] = all[len(all)-1]
			all = all[:len(all)-1]
			continue
		}
		caller, cost := rng.IntN(len(callers)), Cost{Requests: 1, Bytes: rng.Int64N(900)}
		if rng.IntN(3) == 0 {
			cost = Cost{Streams: 1}
		}
		total, mine := cost, cost
		for _, x := range all {
			total = total.plus(x.cost)
			if x.caller == caller {
				mine = mine.plus(x.cost)
			}
		}
		of, share := limits, int64(1<<40)
		if caller == 2 {
			of = Cost{limits.Requests + 2, limits.Bytes + 400, limits.Streams + 1}
		}
		if caller < 3 {
			share = 2
		}
		fits := func(sum, limit Cost) bool {
			return (cost.Requests == 0 || sum.Requests <= limit.Requests) &&
				(cost.Bytes == 0 || sum.Bytes <= limit.Bytes || sum.Bytes == cost.Bytes) &&
				(cost.Streams == 0 || sum.Streams <= limit.Streams)
		}
		admit := fits(total, of) &&
			(share != 2 || fits(mine, of.div(2)))
		release, err := l.Acquire(callers[caller], cost)
		require.Equal(t, admit, err == nil, "caller %d with %+v: %v", caller, cost, err)
		if err != nil {
			rejected++
			require.Equal(t, kvdv1.ErrorDetail_REASON_EXHAUSTED, rpcerr.ReasonOf(err))
			require.Positive(t, rpcerr.DetailOf(err).GetRetryAfterMs())
			continue
		}
		all = append(all, held{caller, cost, release})
	}
	require.Positive(t, rejected)
	for _, x := range all {
		x.release()
	}
	require.Zero(t, l.InUse())
	require.Empty(t, l.byToken)
	_, err := l.Acquire(Account{Exempt: true}, Cost{Requests: 1 << 40})
	require.NoError(t, err, "nodes are not counted")
	require.Zero(t, l.InUse())
	require.Empty(t, l.byToken)
}
