package doctor

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"
	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/jedib0t/go-pretty/v6/text"

	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/rdma/verbs"
)

// textWidth is the width at which table cells wrap.
const textWidth = 60

// Print writes each host's report, and then their summaries and the errors.
func (r *SiteReport) Print(w io.Writer) {
	p := printer{w}
	for _, host := range r.Hosts {
		p.line("== %s", host.Host.Name)
		host.Print(w)
		p.line("")
	}
	for _, host := range r.Hosts {
		p.line("%s: %s", host.Host.Name, host.Summary())
	}
	for _, message := range r.Errors {
		p.line("problem: %s", message)
	}
}

// Print writes the findings as a table, followed by the underlying facts.
func (r *Report) Print(w io.Writer) {
	p := printer{w}
	p.findings(r)
	p.host(r.Host)
	p.rdma(r)
	if r.Cluster != nil {
		p.cluster(r.Cluster)
	}
	p.measurements(r)
}

// Summary returns a one-line count of problems and notices.
func (r *Report) Summary() string {
	problems := 0
	for _, f := range r.Findings {
		if f.Level == Problem {
			problems++
		}
	}
	notices := len(r.Findings) - problems
	switch {
	case problems == 0 && notices == 0:
		return "no problems"
	case problems == 0:
		return "no problems, " + english.Plural(notices, "notice", "")
	}
	return english.Plural(problems, "problem", "") + ", " + english.Plural(notices, "notice", "")
}

type printer struct{ w io.Writer }

func (p printer) line(format string, args ...any) { fmt.Fprintf(p.w, format+"\n", args...) }

func (p printer) table(header ...any) table.Writer {
	t := table.NewWriter()
	t.SetOutputMirror(p.w)
	t.SetStyle(table.StyleLight)
	t.AppendHeader(header)
	return t
}

// wrapColumns wraps the text in the given columns, numbered from 1.
func wrapColumns(t table.Writer, columns ...int) {
	var c []table.ColumnConfig
	for _, n := range columns {
		c = append(c, table.ColumnConfig{Number: n, WidthMax: textWidth, WidthMaxEnforcer: text.WrapSoft})
	}
	t.SetColumnConfigs(c)
}

func (p printer) findings(r *Report) {
	p.line("%s", r.Summary())
	if len(r.Findings) == 0 {
		return
	}
	t := p.table("level", "area", "finding", "remedy")
	wrapColumns(t, 3, 4)
	t.Style().Options.SeparateRows = true
	for _, f := range r.Findings {
		t.AppendRow(table.Row{f.Level, f.Area, f.Message, f.Remedy})
	}
	t.Render()
}

func (p printer) host(h Host) {
	p.line("\nTHIS HOST")
	t := p.table("", "")
	t.ResetHeaders()
	row := func(name, format string, args ...any) { t.AppendRow(table.Row{name, fmt.Sprintf(format, args...)}) }
	row("kernel", "%s", orNone(h.Kernel))
	row("user", "%d", h.UID)
	row("container", "%s", orNone(h.Container))
	row("shared memory host ID", "%s", orNone(h.ID))
	var numa []string
	for _, n := range h.NUMA {
		s := fmt.Sprintf("node %d: CPUs %s", n.ID, n.CPUs)
		if !n.Allowed {
			s += " (outside CPU affinity)"
		}
		numa = append(numa, s)
	}
	row("NUMA", "%s", orNone(strings.Join(numa, "; ")))
	var huge []string
	for _, p := range h.HugePages {
		huge = append(huge, fmt.Sprintf("%s: %d of %d free", humanize.IBytes(p.Bytes), p.Free, p.Total))
	}
	row("huge pages", "%s", orNone(strings.Join(huge, "; ")))
	row("transparent huge pages", "%s (shared memory: %s)", orNone(h.THP), orNone(h.THPShared))
	var modules []string
	for _, m := range h.Modules {
		if m.Loaded {
			modules = append(modules, m.Name)
		} else {
			modules = append(modules, m.Name+" (not loaded)")
		}
	}
	row("kernel modules", "%s", orNone(strings.Join(modules, " ")))
	var files []string
	for _, f := range h.DeviceFiles {
		s := f.Path + " " + f.Mode
		if f.Problem != "" {
			s += " (" + f.Problem + ")"
		}
		files = append(files, s)
	}
	row("device files", "%s", orNone(strings.Join(files, "; ")))
	for _, a := range h.Adapters {
		row("adapter "+a.Address, "vendor %s, driver %s, RDMA device %s", a.Vendor, orNone(a.Driver), orNone(a.Device))
	}
	if len(h.CgroupRDMA) > 0 {
		row("cgroup limits", "%s", strings.Join(h.CgroupRDMA, "; "))
	}
	t.Render()
}

func orNone(s string) string { return cmp.Or(s, "none") }

func yesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

func (p printer) rdma(r *Report) {
	v := r.RDMA
	p.line("\nRDMA DEVICES")
	p.line("%s", v.Verdict)
	t := p.table("library", "found", "version", "file")
	wrapColumns(t, 4)
	for _, l := range v.Libraries {
		t.AppendRow(table.Row{l.Name, yesNo(l.Found), l.Version, l.Path + l.Problem})
	}
	t.Render()
	p.line("%s; memlock limit: %s", v.Build, v.Memlock.Verdict)
	if len(v.Devices) == 0 {
		return
	}
	devices := p.table("device", "used", "kind", "driver", "firmware", "NUMA", "queue pairs",
		"regions", "READs in/out", "verdict")
	ports := p.table("device", "port", "used", "state", "link", "rate", "MTU", "LID", "verdict")
	gids := p.table("device", "port", "index", "GID", "type", "interface", "rank", "used", "verdict")
	wrapColumns(devices, 10)
	wrapColumns(ports, 9)
	wrapColumns(gids, 9)
	for _, d := range v.Devices {
		numa := "unknown"
		if d.NUMANode >= 0 {
			numa = strconv.Itoa(d.NUMANode)
		}
		devices.AppendRow(table.Row{d.Name, yesNo(d.Used), d.Transport, d.Driver, d.Firmware, numa,
			d.Limits.QueuePairs, d.Limits.Regions,
			fmt.Sprintf("%d/%d", d.Limits.ReadsServed, d.Limits.ReadsOutbound), d.Verdict})
		for _, port := range d.Ports {
			ports.AppendRow(table.Row{
				d.Name, port.Number, yesNo(port.Used), port.State + ", " + port.PhysicalState, port.LinkLayer,
				rate(port), fmt.Sprintf("%d of %d", port.MTU, port.MaxMTU), port.LID, port.Verdict,
			})
			for _, g := range port.GIDs {
				gids.AppendRow(table.Row{
					d.Name, port.Number, g.Index, g.Address, g.Type, g.Netdev, g.Rank, yesNo(g.Used), g.Verdict,
				})
			}
		}
	}
	devices.Render()
	ports.Render()
	if gids.Length() > 0 {
		gids.Render()
	}
}

func rate(p verbs.Port) string {
	if p.BitsPerSecond == 0 {
		return "unknown"
	}
	return fmt.Sprintf("%.4g Gbit/s", float64(p.BitsPerSecond)/1e9)
}

func (p printer) cluster(c *Cluster) {
	endpoints := cmp.Or(strings.Join(c.Endpoints, ", "), "no address")
	p.line("\nCLUSTER at %s, %s", endpoints, objecturl.Describe(c.Namespace))
	p.line("TLS: %s; token: %s", yesNo(c.TLS), yesNo(c.Token))
	if c.Error != "" {
		p.line("%s", c.Error)
		return
	}
	t := p.table("node", "address", "same host", "transport", "usable", "READ p50",
		"p99", "connect", "confidential", "detail")
	wrapColumns(t, 10)
	for i, n := range c.Nodes {
		if i > 0 {
			t.AppendSeparator()
		}
		if n.Error != "" {
			t.AppendRow(table.Row{n.ID, n.Address, "", "", "no", "", "", "", "", n.Error})
			continue
		}
		for _, path := range n.Paths {
			by, why := path.Transport, path.Detail
			if path.Transport == n.Transport {
				by += " (chosen)"
				if why == "" {
					why = n.Reason
				}
			}
			for _, r := range path.Rails {
				why = strings.TrimSpace(fmt.Sprintf("%s\nrail %s:%d to %s:%d", why, r.Device, r.Port, r.RemoteDevice, r.RemotePort))
			}
			t.AppendRow(table.Row{
				n.ID, n.Address, yesNo(n.SameHost), by, yesNo(path.Usable),
				formatLatency(path.P50), formatLatency(path.P99), formatLatency(path.Connect),
				yesNo(path.Confidential), why,
			})
		}
	}
	t.Render()
	p.line("Latency is measured with %d READs of 64 bytes per transport after a warm-up (RPCs for grpc).", c.ReadsMeasured)
}

func (p printer) network(n *Network) {
	p.line("NETWORK")
	t := p.table("node", "path", "p50", "p99", "bandwidth", "of link", "retransmits", "congestion")
	for _, result := range n.Results {
		t.AppendRow(result.row())
	}
	t.Render()
	for _, result := range n.Results {
		if result.Error != "" {
			p.line("node %d, %s: %s", result.NodeID, result.path(), result.Error)
		}
	}
}

const unknown = "-"

func (r *Measurement) row() table.Row {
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
		r.NodeID, r.path(), formatLatency(r.P50), formatLatency(r.P99),
		bandwidth, ofLink, retransmits, congestion,
	}
}

// path describes what was measured: a single rail, or the transport of a default client.
func (r *Measurement) path() string {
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

func formatLatency(d time.Duration) string {
	switch {
	case d == 0:
		return ""
	case d < 10*time.Microsecond:
		return d.Round(10 * time.Nanosecond).String()
	case d < time.Millisecond:
		return d.Round(100 * time.Nanosecond).String()
	default:
		return d.Round(10 * time.Microsecond).String()
	}
}

// Log logs a summary and one line per finding. It logs nothing on a host that neither has nor
// requires an RDMA device, because the verbs transport already reports the missing device.
func (r *Report) Log(log *slog.Logger) {
	if r.Healthy && len(r.RDMA.Devices) == 0 && len(r.Host.Devices) == 0 {
		return
	}
	attrs := []any{"verdict", r.RDMA.Verdict}
	if len(r.RDMA.Devices) > 0 {
		attrs = append(attrs, "memlock", r.RDMA.Memlock.Verdict)
		for _, l := range r.RDMA.Libraries {
			attrs = append(attrs, strings.SplitN(l.Name, ".", 2)[0], libraryText(l))
		}
	}
	log.Info("RDMA devices", attrs...)
	for _, f := range r.Findings {
		level := slog.LevelInfo
		if f.Level == Problem {
			level = slog.LevelWarn
		}
		log.Log(context.Background(), level, "RDMA "+string(f.Level)+": "+f.Message, "area", f.Area, "remedy", f.Remedy)
	}
}

func libraryText(l verbs.Library) string {
	if !l.Found {
		return "not found"
	}
	return cmp.Or(l.Version, "found")
}
