package check

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/history"
)

func TestEvictions(t *testing.T) {
	refill := history.Op{Kind: history.Add, Value: 3, Version: 13}
	conflict := func(version uint64) history.Op {
		return history.Op{Kind: history.Add, Value: 4, Outcome: history.Conflict, Version: version}
	}
	for name, c := range map[string]struct {
		ops     []history.Op // follow two puts
		durable bool
		faultAt int64
		want    Verdict
	}{
		"miss and refill":        {ops: []history.Op{got(2, 11), none(), refill, got(3, 13)}, want: Pass},
		"refill without a miss":  {ops: []history.Op{refill}, want: Pass},
		"lost refill applied":    {ops: []history.Op{unknown(refill), conflict(13)}, want: Pass},
		"lost refill ignored":    {ops: []history.Op{unknown(refill), got(2, 11)}, want: Pass},
		"old version":            {ops: []history.Op{got(1, 10)}, want: Violation},
		"value returns":          {ops: []history.Op{none(), got(2, 11)}, want: Violation},
		"record outlives a miss": {ops: []history.Op{none(), conflict(11)}, want: Violation},
		"miss before any fault":  {ops: []history.Op{none()}, faultAt: 100, want: Violation},
		"miss of a durable key":  {ops: []history.Op{none()}, durable: true, want: Violation},
	} {
		key := history.EvictablePrefix + "k"
		if c.durable {
			key = "k"
		}
		s := newScript()
		s.h.Faults = []history.Fault{{Kind: "kill", Start: c.faultAt}}
		for i, op := range append([]history.Op{put(1, 10), put(2, 11)}, c.ops...) {
			s.op(i, int64(2*i+1), int64(2*i+2), on(key, op))
		}
		require.Equal(t, c.want, Analyze(&s.h, Options{}).Verdict, name)
	}
}
