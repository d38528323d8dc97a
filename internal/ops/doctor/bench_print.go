package doctor

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/ops/bench"
)

// PrintBench writes what AddBench has measured, followed by the findings.
func (r *Report) PrintBench(w io.Writer) {
	p := newPrinter(w)
	p.measurements(r)
	p.findings(r)
}

func (p printer) measurements(r *Report) {
	if r.Bench != nil && len(r.Bench.Measurements) > 0 {
		p.workloads(r.Bench.Measurements)
		p.verifications(r.Bench.Verifications)
		p.line("")
	}
	if r.Network != nil {
		p.network(r.Network)
		p.line("")
	}
}

func (p printer) workloads(measurements []bench.Measurement) {
	t := p.w.Table(
		terminal.Word("CALL"), terminal.Number("CALLERS"), terminal.Text("SERVED BY"), terminal.Number("VALUES/s"),
		terminal.Number("MiB/s"), terminal.Number("P50"), terminal.Number("P99").Wide(), terminal.Number("NODE CPU"))
	for _, m := range measurements {
		mebibytes := m.ValuesPerSecond * float64(m.ValueBytes) / humanize.MiByte
		t.Append(m.Call(), m.Callers, servedBy(m), formatNumber(m.ValuesPerSecond), formatNumber(mebibytes),
			formatLatency(m.P50), formatP99(m), formatCPUTime(m.NodeCPU))
	}
	_ = t.Flush()
	p.line("")
	p.line("Latency is per call. NODE CPU is the time that all nodes spend per value.")
	p.line("It is an upper bound (<) where the calls cost less than the nodes' other work.")
}

func (p printer) verifications(verifications []bench.Verification) {
	for _, v := range verifications {
		p.line("All %s gets of changing values over %s were correct.", humanize.Comma(v.Gets), describeTraffic(v.Traffic))
	}
}

func servedBy(m bench.Measurement) string {
	if m.Operation == bench.Put {
		return "Raft"
	}
	return describeTraffic(m.Traffic)
}

// describeTraffic names the requested transport alone only if that has carried every byte. Otherwise it
// gives each transport's share, rounded in favor of the others.
func describeTraffic(t bench.Traffic) string {
	var total uint64
	for _, n := range t.Bytes {
		total += n
	}
	if t.Bytes[t.Requested] == total {
		return t.Requested
	}
	shares := []string{fmt.Sprintf("%d%% %s", 100*t.Bytes[t.Requested]/total, t.Requested)}
	for _, name := range slices.Sorted(maps.Keys(t.Bytes)) {
		if name != t.Requested {
			shares = append(shares, fmt.Sprintf("%d%% %s", (100*t.Bytes[name]+total-1)/total, name))
		}
	}
	return strings.Join(shares, ", ")
}

// formatP99 marks a percentile of so few calls that it is only their maximum.
func formatP99(m bench.Measurement) string {
	if m.Calls < bench.MinCallsForP99 {
		return "max " + formatLatency(m.P99)
	}
	return formatLatency(m.P99)
}

func formatNumber(x float64) string {
	if x < 10 {
		return fmt.Sprintf("%.2f", x)
	}
	return humanize.Comma(int64(x))
}

func formatCPUTime(t *bench.CPUTime) string {
	switch {
	case t == nil:
		return unknown
	case t.UpperBound:
		return "<" + formatLatency(max(t.PerValue, 10*time.Nanosecond))
	}
	return formatLatency(t.PerValue)
}
