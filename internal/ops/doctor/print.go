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

	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/rdma/verbs"
)

// Print writes the findings, followed by the underlying facts. To choose the columns of the tables, pass a
// [terminal.Writer].
func (r *Report) Print(w io.Writer) {
	p := newPrinter(w)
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

// A printer ignores write errors, which the caller's writer can record.
type printer struct{ w *terminal.Writer }

func newPrinter(w io.Writer) printer { return printer{terminal.NewWriter(w)} }

func (p printer) line(format string, args ...any) { terminal.Fprintf(p.w, format+"\n", args...) }

// flush prints a table after an empty line.
func (p printer) flush(t *terminal.Table) {
	p.line("")
	_ = t.Flush()
}

func (p printer) findings(r *Report) {
	p.line("%s", r.Summary())
	for _, f := range r.Findings {
		p.line("\n%s (%s):\n  %s", f.Level, f.Area, f.Message)
		if f.Remedy != "" {
			p.line("  remedy: %s", f.Remedy)
		}
	}
}

func (p printer) host(h Host) {
	t := p.w.Table(terminal.Word("THIS HOST"), terminal.Text(""))
	row := func(name, format string, args ...any) { t.Append(name, fmt.Sprintf(format, args...)) }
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
	p.flush(t)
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
	p.line("%s; memlock limit: %s", v.Build, v.Memlock.Verdict)
	t := p.w.Table(terminal.Text("LIBRARY"), terminal.Word("FOUND"), terminal.Text("VERSION").Wide(),
		terminal.Text("FILE"))
	for _, l := range v.Libraries {
		t.Append(l.Name, yesNo(l.Found), l.Version, l.Path+l.Problem)
	}
	p.flush(t)
	if len(v.Devices) == 0 {
		return
	}
	devices := p.w.Table(
		terminal.Text("DEVICE"), terminal.Word("USED"), terminal.Word("KIND"), terminal.Text("DRIVER"),
		terminal.Word("FIRMWARE").Wide(), terminal.Word("NUMA"), terminal.Number("QUEUE PAIRS").Wide(),
		terminal.Number("REGIONS").Wide(), terminal.Number("READS IN/OUT").Wide(), terminal.Text("VERDICT"))
	ports := p.w.Table(
		terminal.Text("DEVICE"), terminal.Number("PORT"), terminal.Word("USED"), terminal.Text("STATE"),
		terminal.Word("LINK"), terminal.Word("RATE"), terminal.Word("MTU").Wide(), terminal.Number("LID").Wide(),
		terminal.Text("VERDICT"))
	gids := p.w.Table(
		terminal.Text("DEVICE"), terminal.Number("PORT"), terminal.Number("INDEX"), terminal.Text("GID"),
		terminal.Word("TYPE").Wide(), terminal.Word("INTERFACE").Wide(), terminal.Number("RANK").Wide(),
		terminal.Word("USED"), terminal.Text("VERDICT"))
	for _, d := range v.Devices {
		numa := "unknown"
		if d.NUMANode >= 0 {
			numa = strconv.Itoa(d.NUMANode)
		}
		devices.Append(d.Name, yesNo(d.Used), d.Transport, d.Driver, d.Firmware, numa,
			d.Limits.QueuePairs, d.Limits.Regions,
			fmt.Sprintf("%d/%d", d.Limits.ReadsServed, d.Limits.ReadsOutbound), d.Verdict)
		for _, port := range d.Ports {
			ports.Append(d.Name, port.Number, yesNo(port.Used), port.State+", "+port.PhysicalState, port.LinkLayer,
				rate(port), fmt.Sprintf("%d of %d", port.MTU, port.MaxMTU), port.LID, port.Verdict)
			for _, g := range port.GIDs {
				gids.Append(d.Name, port.Number, g.Index, g.Address, g.Type, g.Netdev, g.Rank, yesNo(g.Used), g.Verdict)
			}
		}
	}
	p.flush(devices)
	p.flush(ports)
	if gids.Len() > 0 {
		p.flush(gids)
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
	t := p.w.Table(
		terminal.Number("NODE"), terminal.Text("ADDRESS").Wide(), terminal.Word("SAME HOST").Wide(),
		terminal.Word("TRANSPORT"), terminal.Word("USABLE"), terminal.Number("READ P50"), terminal.Number("P99").Wide(),
		terminal.Number("CONNECT").Wide(), terminal.Word("CONFIDENTIAL").Wide(), terminal.Text("DETAIL"))
	for _, n := range c.Nodes {
		if n.Error != "" {
			t.Append(n.ID, n.Address, "", "", "no", "", "", "", "", n.Error)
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
			var details terminal.Multiline
			if why != "" {
				details = append(details, why)
			}
			for _, r := range path.Rails {
				details = append(details, fmt.Sprintf("rail %s:%d to %s:%d", r.Device, r.Port, r.RemoteDevice, r.RemotePort))
			}
			t.Append(n.ID, n.Address, yesNo(n.SameHost), by, yesNo(path.Usable),
				formatLatency(path.P50), formatLatency(path.P99), formatLatency(path.Connect),
				yesNo(path.Confidential), details)
		}
	}
	p.flush(t)
	p.line("Latency is measured with %d READs of 64 bytes after a warm-up (RPCs for grpc).", c.ReadsMeasured)
}

func (p printer) network(n *Network) {
	p.line("NETWORK")
	t := p.w.Table(
		terminal.Number("NODE"), terminal.Text("PATH"), terminal.Number("P50"), terminal.Number("P99"),
		terminal.Number("BANDWIDTH"), terminal.Text("OF LINK"), terminal.Number("RETRANSMITS").Wide(),
		terminal.Number("CONGESTION").Wide())
	for _, result := range n.Results {
		t.Append(result.row()...)
	}
	_ = t.Flush()
	for _, result := range n.Results {
		if result.Error != "" {
			p.line("node %d, %s: %s", result.NodeID, result.path(), result.Error)
		}
	}
}

const unknown = "-"

func (r *Measurement) row() []any {
	if r.Error != "" {
		return []any{r.NodeID, r.path(), "failed", unknown, unknown, unknown, unknown, unknown}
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
	return []any{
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
