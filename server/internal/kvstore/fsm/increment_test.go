package fsm

import (
	"math"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

func incrementBy(delta int64) *kvdv1.PutOp {
	op := put(1, "n", "")
	op.Increment = &kvdv1.Increment{Delta: delta}
	return op
}

func TestIncrement(t *testing.T) {
	const (
		notInteger = kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_INTEGER
		overflow   = kvdv1.WriteOutcome_WRITE_OUTCOME_OVERFLOW
	)
	r := newFixture(t, smallLimits, 16<<20)
	for _, c := range []struct {
		name    string
		old     string
		delta   int64
		outcome kvdv1.WriteOutcome
		sum     int64
	}{
		{name: "ordinary", old: "41", delta: 1, outcome: applied, sum: 42},
		{name: "leading zeros", old: "007", delta: 0, outcome: applied, sum: 7},
		{name: "smallest sum", old: "0", delta: math.MinInt64, outcome: applied, sum: math.MinInt64},
		{name: "sum too small", old: "-1", delta: math.MinInt64, outcome: overflow, sum: 0},
		{name: "sum too large", old: "1", delta: math.MaxInt64, outcome: overflow, sum: 0},
		{name: "value too large", old: "9223372036854775808", delta: -1, outcome: notInteger, sum: 0},
		{name: "empty value", old: "", delta: 1, outcome: notInteger, sum: 0},
		{name: "decimal point", old: "1.0", delta: 1, outcome: notInteger, sum: 0},
	} {
		index := r.shard.AppliedIndex()
		results := r.apply(
			command(t, index+1, putCommand(1, put(1, "n", c.old))),
			command(t, index+2, putCommand(1, incrementBy(c.delta))))
		got := results[1].(WriteResult)
		require.Equal(t, c.outcome, got.Outcome, c)
		require.Equal(t, c.sum, got.Sum, c)
		o, _ := r.lookup(1, []byte("n"))
		if c.outcome == applied {
			require.Equal(t, strconv.FormatInt(c.sum, 10), string(o.Value))
		} else {
			require.Equal(t, index+1, o.Version, c)
		}
	}
}

func TestIncrementStoresItsOwnMetadata(t *testing.T) {
	r := newFixture(t, smallLimits, 16<<20)
	for _, rank := range []string{"0", "1"} {
		op := incrementBy(1)
		op.Attributes = layout.Attributes{Metadata: map[string]string{"rank": rank}}.Encode()
		r.applyOne(putCommand(1, op))
		o, _ := r.lookup(1, []byte("n"))
		require.Equal(t, op.Attributes, o.Attributes)
	}
}

func TestIncrementKeepsExpiryAndContentType(t *testing.T) {
	r := newFixture(t, smallLimits, 16<<20)
	attributes := layout.Attributes{ContentType: "text/plain", Metadata: map[string]string{"hash": "of 1"}}
	first := incrementBy(1)
	first.ExpiresUnixMs = 100
	first.Attributes = attributes.Encode()
	r.applyOne(putCommand(1, first))
	require.EqualValues(t, 2, r.applyOne(putCommand(99, incrementBy(1))).(WriteResult).Sum)
	o, _ := r.lookup(1, []byte("n"))
	require.Equal(t, layout.Attributes{ContentType: "text/plain"}.Encode(), o.Attributes)
	require.EqualValues(t, 1, r.applyOne(putCommand(100, incrementBy(1))).(WriteResult).Sum)
}

func TestRetriedIncrementAppliesOnce(t *testing.T) {
	r := newFixture(t, smallLimits, 16<<20)
	op := incrementBy(-5)
	op.Writer = &kvdv1.WriterStamp{WriterId: 7, OpenedAt: 1, Sequence: 1}
	r.applyOne(putCommand(1, op))
	r.applyOne(putCommand(1, incrementBy(1)))

	other := newFixture(t, smallLimits, 16<<20)
	r.send(other)
	require.EqualValues(t, -5, other.applyOne(putCommand(1, op)).(WriteResult).Sum)

	other.applyOne(expireCommand(2, &kvdv1.ExpireOp{Writers: []uint64{7}, WritersIdleSinceUnixMs: 1}))
	other.send(r)
	require.Equal(t, writerExpired, r.applyOne(putCommand(3, op)).(WriteResult).Outcome)
	o, _ := r.lookup(1, []byte("n"))
	require.Equal(t, "-4", string(o.Value))
}
