package bench

import (
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/jedib0t/go-pretty/v6/table"
)

// Print writes the measurements as a table, followed by the findings.
func (r *Report) Print(w io.Writer) {
	t := table.NewWriter()
	t.SetOutputMirror(w)
	t.SetStyle(table.StyleLight)
	t.AppendHeader(table.Row{"node", "path", "p50", "p99", "bandwidth", "of link", "retransmits", "congestion"})
	for i := range r.Results {
		t.AppendRow(r.Results[i].row())
	}
	t.Render()
	for _, result := range r.Results {
		if result.Error != "" {
			fmt.Fprintf(w, "node %d, %s: %s\n", result.NodeID, result.path(), result.Error)
		}
	}
	for _, f := range r.Findings {
		fmt.Fprintf(w, "\n%s: %s: %s\n  %s\n", f.Level, f.Area, f.Message, f.Remedy)
	}
	if r.Written > 0 && r.CleanupError == "" {
		fmt.Fprintf(w, "\nWrote and deleted %s of test values under %s\n", humanize.IBytes(uint64(r.Written)), keyPrefix)
	}
}

const unknown = "-"

func (r *Result) row() table.Row {
	if r.Error != "" {
		return table.Row{r.NodeID, r.path(), "failed", unknown, unknown, unknown, unknown, unknown}
	}
	bandwidth := unknown
	ofLink := unknown
	retransmits := unknown
	congestion := unknown
	if r.BitsPerSecond > 0 {
		bandwidth = formatRate(r.BitsPerSecond)
	}
	if share, known := r.linkShare(); known {
		ofLink = fmt.Sprintf("%.0f%% of %s", 100*share, formatRate(r.LinkBitsPerSecond))
	}
	if r.BitsPerSecond > 0 && r.Transport != transportShm {
		retransmits = fmt.Sprint(r.Counters.sum(retransmissionCounters))
		congestion = fmt.Sprint(r.Counters.sum(congestionCounters))
	}
	return table.Row{
		r.NodeID, r.path(), formatLatency(r.P50), formatLatency(r.P99), bandwidth, ofLink, retransmits, congestion,
	}
}

// path describes what was measured: a single rail, or the transport of a default client.
func (r *Result) path() string {
	switch {
	case r.Port != "" && len(r.Rails) > 0:
		return r.Port + " to " + portName(r.Rails[0].RemoteDevice, r.Rails[0].RemotePort)
	case r.Port != "":
		return r.Port
	case len(r.Rails) > 1:
		return fmt.Sprintf("default (%s, %d rails)", r.Transport, len(r.Rails))
	case r.Transport != "":
		return "default (" + r.Transport + ")"
	}
	return "default"
}

func formatRate(bitsPerSecond uint64) string {
	return strings.TrimSpace(humanize.SIWithDigits(float64(bitsPerSecond), 1, "b/s"))
}

func formatLatency(d time.Duration) string { return fmt.Sprintf("%.1f µs", float64(d)/1e3) }
