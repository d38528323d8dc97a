package nodehealth

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestRecord(t *testing.T) {
	wait := func(d time.Duration) func(*Record) { return func(*Record) { time.Sleep(d) } }
	late := (*Record).Late
	fail := (*Record).Fail
	answer := (*Record).Answered
	type step struct {
		do   func(*Record)
		want State
	}
	for name, steps := range map[string][]step{
		"late":                  {{late, Slow}, {answer, Healthy}, {late, Slow}, {wait(Penalty), Healthy}},
		"late is not a failure": {{late, Slow}, {answer, Healthy}, {fail, Failed}, {late, Failed}, {answer, Healthy}},
		"one pause":             {{fail, Failed}, {fail, Failed}, {answer, Healthy}},
		"expiry":                {{fail, Failed}, {wait(Penalty - 1), Failed}, {wait(1), Healthy}},
		"relapse": {
			{fail, Failed}, {answer, Healthy}, {fail, Failed}, {answer, Slow},
			{wait(Penalty - 1), Slow}, {fail, Failed}, {answer, Slow}, {wait(Penalty - 1), Slow}, {wait(1), Healthy},
		},
		"distant failures": {
			{fail, Failed}, {answer, Healthy}, {wait(relapseTime), Healthy}, {fail, Failed}, {answer, Healthy},
		},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				var table Table
				for i, s := range steps {
					s.do(table.Of(1))
					require.Equal(t, s.want, table.Of(1).State(), "step %d", i)
					require.Equal(t, Healthy, table.Of(2).State())
				}
			})
		})
	}
}
