package doctor

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/jedib0t/go-pretty/v6/text"

	"github.com/kvd-io/kvd/internal/ops/bench"
)

// PrintBench writes what AddBench has measured, followed by the findings.
func (r *Report) PrintBench(w io.Writer) {
	p := printer{w}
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
	t := p.table("call", "callers", "served by", "values/s", "MiB/s", "p50", "p99", "node CPU")
	var columns []table.ColumnConfig
	for _, name := range []string{"values/s", "MiB/s", "p50", "p99", "node CPU"} {
		columns = append(columns, table.ColumnConfig{Name: name, Align: text.AlignRight, AlignHeader: text.AlignRight})
	}
	t.SetColumnConfigs(columns)
	t.Style().Format.Header = text.FormatDefault // the case of a unit matters
	for i, m := range measurements {
		if i > 0 && m.Call() != measurements[i-1].Call() {
			t.AppendSeparator()
		}
		mebibytes := m.ValuesPerSecond * float64(m.ValueBytes) / humanize.MiByte
		t.AppendRow(table.Row{
			m.Call(), m.Callers, servedBy(m), formatNumber(m.ValuesPerSecond), formatNumber(mebibytes),
			formatLatency(m.P50), formatP99(m), formatCPUTime(m.NodeCPU),
		})
	}
	t.Render()
	p.line("p50 and p99 are per call. Node CPU is the time that all nodes spend per value.")
	p.line("It is an upper bound (<) where the calls cost them less than their other work.")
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
