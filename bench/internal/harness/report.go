package harness

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"slices"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
)

// KVD is the system with which the published report compares the others that have run the same task.
const KVD = "kvd"

// A Result is what one system achieved in one task.
type Result struct {
	Task   string `json:"task"`
	System string `json:"system"`
	// Unit is "s" or "ms" for a time, and ends in "/s" for a rate. Only those are compared as speeds.
	Unit   string    `json:"unit"`
	Rounds []float64 `json:"rounds"`
	// Floor, if known, is the result of doing only the unavoidable work.
	Floor float64 `json:"floor,omitempty"`
	// Details holds figures that help to explain the result, by name and unit.
	Details map[string]float64 `json:"details,omitempty"`
	// Doubtful means that something other than the intended bottleneck may have limited the result.
	Doubtful bool `json:"doubtful,omitempty"`
}

// A Report holds the results of a benchmark. python/tools/report.py renders its JSON encoding.
type Report struct {
	Time       time.Time         `json:"time"`
	Seconds    float64           `json:"seconds"`
	Commit     string            `json:"commit"`
	Machine    machine           `json:"machine"`
	LoadBefore string            `json:"load_average_before"` // over 1, 5 and 15 minutes
	Settings   map[string]string `json:"settings"`
	Results    []*Result         `json:"results"`

	ranked bool // see Run.PrintWorstFirst
}

func newReport(dataDir string) *Report {
	return &Report{
		Time:       time.Now(),
		Commit:     sourceCommit(),
		Machine:    describeMachine(dataDir),
		LoadBefore: loadAverage(),
		Settings:   map[string]string{},
	}
}

// write prints a table, and saves the report in jsonFile unless that is empty.
func (r *Report) write(w io.Writer, jsonFile string) error {
	r.Seconds = time.Since(r.Time).Seconds()
	t := table.NewWriter()
	t.SetStyle(table.StyleLight)
	if r.ranked {
		r.appendRanking(t)
	} else {
		r.appendResults(t)
	}
	fmt.Fprintf(w, "%s\nTook %.0f s at commit %s on %s\n", t.Render(), r.Seconds, r.Commit, r.Machine)
	if jsonFile == "" {
		return nil
	}
	encoded, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return fmt.Errorf("encode the results: %w", err)
	}
	return os.WriteFile(jsonFile, append(encoded, '\n'), 0o644)
}

func (r *Report) appendResults(t table.Writer) {
	t.AppendHeader(table.Row{"task", "system", "median", "unit", "range of rounds", "floor"})
	for _, result := range r.Results {
		spread := formatRange(result.Rounds)
		floor := ""
		if result.Floor > 0 {
			floor = formatValue(result.Floor)
		}
		t.AppendRow(table.Row{result.Task, result.System, formatValue(Median(result.Rounds)), result.Unit, spread, floor})
	}
}

// formatRange returns the range of some rounds, or nothing if there is only one.
func formatRange(rounds []float64) string {
	if len(rounds) < 2 {
		return ""
	}
	return formatValue(slices.Min(rounds)) + " to " + formatValue(slices.Max(rounds))
}

func formatValue(v float64) string {
	if v >= 100 {
		return fmt.Sprintf("%.0f", v)
	}
	return fmt.Sprintf("%.3g", v)
}

// Median returns the median of xs, or 0 if xs is empty. It does not modify xs.
func Median(xs []float64) float64 {
	if len(xs) == 0 {
		return 0
	}
	s := slices.Sorted(slices.Values(xs))
	mid := len(s) / 2
	if len(s)%2 == 1 {
		return s[mid]
	}
	return (s[mid-1] + s[mid]) / 2
}

// Percentile returns the pth percentile of xs, which need not be sorted, or 0 if xs is empty.
func Percentile(xs []float64, p float64) float64 {
	if len(xs) == 0 {
		return 0
	}
	s := slices.Clone(xs)
	slices.Sort(s)
	// Use the nearest-rank method.
	i := int(float64(len(s))*p/100+0.999999) - 1
	return s[min(max(i, 0), len(s)-1)]
}
