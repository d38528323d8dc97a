package object

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestWavesHoldOnlyConcurrentWrites(t *testing.T) {
	random := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	writes := make([]writtenItem, 5000)
	for i := range writes {
		writes[i].hasID = true
		if random.IntN(20) > 0 {
			// The origin's times need not follow the log exactly.
			committed := uint64(100 + i + random.IntN(4))
			began := committed - 1 - random.Uint64N(12)
			writes[i].span = origin.WriteSpan{Log: random.Uint64N(20) / 19, Began: began, Committed: committed}
		}
	}
	var wave []origin.WriteSpan
	items := rank(writes)
	for i, item := range items {
		joins := i > 0 && item.WriteOrder == items[i-1].WriteOrder
		span := writes[i].span
		isOrdered := func(other origin.WriteSpan) bool {
			return span.Log != other.Log || other.Committed <= span.Began || span.Committed <= other.Began
		}
		require.Equal(t, i > 0 && !slices.ContainsFunc(wave, isOrdered), joins, "%v after %v", span, wave)
		if !joins {
			wave = nil
		}
		wave = append(wave, span)
	}
}
