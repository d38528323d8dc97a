package harness

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/jedib0t/go-pretty/v6/table"
)

// PrintWorstFirst makes the printed table compare kvd with each baseline, starting where kvd loses most.
func (r *Run) PrintWorstFirst() { r.report.ranked = true }

// A comparison is a pair of results of the same task.
type comparison struct {
	kvd, baseline *Result
	speed         float64   // of kvd, relative to the baseline; the median of speeds
	speeds        []float64 // in each round
}

func compare(kvd, baseline *Result) comparison {
	var speeds []float64
	for i := range min(len(kvd.Rounds), len(baseline.Rounds)) {
		if strings.HasSuffix(kvd.Unit, "/s") {
			speeds = append(speeds, kvd.Rounds[i]/baseline.Rounds[i])
		} else {
			speeds = append(speeds, baseline.Rounds[i]/kvd.Rounds[i])
		}
	}
	return comparison{kvd: kvd, baseline: baseline, speed: Median(speeds), speeds: speeds}
}

// rank returns all comparisons, worst first.
func rank(results []*Result) (comparisons []comparison) {
	for _, kvd := range results {
		for _, baseline := range results {
			if kvd.System == KVD && baseline.System != KVD && baseline.Task == kvd.Task {
				comparisons = append(comparisons, compare(kvd, baseline))
			}
		}
	}
	slices.SortStableFunc(comparisons, func(a, b comparison) int { return cmp.Compare(a.speed, b.speed) })
	return comparisons
}

func (r *Report) appendRanking(t table.Writer) {
	t.AppendHeader(table.Row{"speed", "range of rounds", "task", "kvd", "baseline", "details of kvd"})
	median := func(result *Result) string { return formatValue(Median(result.Rounds)) + " " + result.Unit }
	for _, c := range rank(r.Results) {
		var details []string
		for _, name := range slices.Sorted(maps.Keys(c.kvd.Details)) {
			details = append(details, formatValue(c.kvd.Details[name])+" "+name)
		}
		t.AppendRow(table.Row{
			formatValue(c.speed) + "x",
			formatRange(c.speeds),
			c.kvd.Task,
			median(c.kvd),
			c.baseline.System + " " + median(c.baseline),
			strings.Join(details, ", "),
		})
	}
}
