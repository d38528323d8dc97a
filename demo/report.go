package main

import (
	"fmt"
	"io"
	"os"
	"slices"
	"sort"
	"strings"
	"sync"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/schollz/progressbar/v3"
	"golang.org/x/term"

	"github.com/kvd-io/kvd/client"
)

// report holds the results of the demo.
type report struct {
	tree       string
	files      int
	bytes      int64
	loadTime   time.Duration
	mismatches int

	treeGets  getStats
	warmGets  getStats
	session   getStats
	immutable getStats
	epochs    []epochStats

	victim       uint64
	victimShards []uint32
	failover     []time.Duration

	cpuGets, cpuIdle float64 // CPU seconds, summed over all nodes
	cpuPeriod        time.Duration
	peers            []client.PeerStats
}

// getStats summarizes the gets of one phase.
type getStats struct {
	count, reads, confirmations, fallbacks uint64
	via                                    string
	p50, p99                               time.Duration
	elapsed                                time.Duration
}

func summarizeGets(s client.Stats, t *latencies, elapsed time.Duration) getStats {
	g := getStats{
		count: s.TotalGets(), reads: s.TotalReads() + s.Queries, confirmations: s.Confirmations,
		p50: t.quantile(50), p99: t.quantile(99), elapsed: elapsed,
	}
	via := map[string]uint64{}
	for _, c := range s.Gets {
		via[c.Transport] += c.Count
	}
	for _, n := range s.Fallbacks {
		g.fallbacks += n
	}
	var parts []string
	for name, n := range via {
		parts = append(parts, fmt.Sprintf("%s %s", name, humanize.Comma(int64(n))))
	}
	sort.Strings(parts)
	g.via = strings.Join(parts, ", ")
	return g
}

func ratio(n, of uint64) string {
	if of == 0 {
		return "-"
	}
	return fmt.Sprintf("%.2f", float64(n)/float64(of))
}

func (r *report) print(out io.Writer) {
	fmt.Fprintln(out, "\nReplicated namespace")
	t := table.NewWriter()
	t.SetOutputMirror(out)
	t.SetStyle(table.StyleLight)
	t.AppendHeader(table.Row{"", "tree", "warm 1 KiB", "session", "immutable"})
	row := func(name string, f func(g getStats) any) {
		t.AppendRow(table.Row{name, f(r.treeGets), f(r.warmGets), f(r.session), f(r.immutable)})
	}
	t.AppendRow(table.Row{"files", humanize.Comma(int64(r.files))})
	t.AppendRow(table.Row{"bytes", humanize.IBytes(uint64(r.bytes))})
	t.AppendRow(table.Row{"load time", r.loadTime.Round(time.Millisecond)})
	t.AppendRow(table.Row{"checksum mismatches", r.mismatches})
	row("gets by transport", func(g getStats) any { return g.via })
	row("gets", func(g getStats) any { return humanize.Comma(int64(g.count)) })
	row("READs per get", func(g getStats) any { return ratio(g.reads, g.count) })
	row("leadership checks per get", func(g getStats) any { return ratio(g.confirmations, g.count) })
	row("fallbacks to gRPC", func(g getStats) any { return humanize.Comma(int64(g.fallbacks)) })
	row("p50", func(g getStats) any { return g.p50 })
	row("p99", func(g getStats) any { return g.p99 })
	t.Render()
	fmt.Fprintf(out, "\"tree\" column: concurrent linearizable gets of the files in %s\nother columns: sequential gets of keys whose memory locations the client has cached (\"warm 1 KiB\" is linearizable)\n", r.tree)
	fmt.Fprintf(out, "CPU time used by all nodes: %.3f s during %s warm gets (which took %v), compared with %.3f s when idle for the same time\n",
		r.cpuGets, humanize.Comma(int64(r.warmGets.count)), r.cpuPeriod.Round(time.Millisecond), r.cpuIdle)
	for _, p := range r.peers {
		fmt.Fprintf(out, "node %d uses %s: %s\n", p.NodeID, p.Transport, p.Reason)
	}
	if len(r.failover) > 0 {
		fmt.Fprintln(out, "the \"tree\" column includes retries during failover")
		sorted := slices.Sorted(slices.Values(r.failover))
		fmt.Fprintf(out, "failover: killed node %d, leader of shards %v; linearizable gets resumed after %v (median), %v (max)\n",
			r.victim, r.victimShards, sorted[len(sorted)/2].Round(time.Millisecond), sorted[len(sorted)-1].Round(time.Millisecond))
	}
}

// progress draws a progress bar on a terminal and prints periodic lines otherwise.
type progress struct {
	bar   *progressbar.ProgressBar
	out   io.Writer
	title string
	total int

	mu     sync.Mutex
	done   int
	tenths int
	start  time.Time
}

func newProgress(out io.Writer, title string, total int) *progress {
	p := &progress{out: out, title: title, total: total, start: time.Now()}
	if f, ok := out.(*os.File); ok && term.IsTerminal(int(f.Fd())) {
		p.bar = progressbar.NewOptions(total, progressbar.OptionSetWriter(out), progressbar.OptionSetDescription(title),
			progressbar.OptionShowCount(), progressbar.OptionShowIts(), progressbar.OptionThrottle(100*time.Millisecond), progressbar.OptionClearOnFinish())
	}
	return p
}

func (p *progress) add(n int) {
	if p.bar != nil {
		_ = p.bar.Add(n) // rendering errors are not fatal
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.done += n
	if t := 10 * p.done / max(p.total, 1); t > p.tenths && t%2 == 0 {
		p.tenths = t
		fmt.Fprintf(p.out, "%s: %d of %d after %v\n", p.title, p.done, p.total, time.Since(p.start).Round(time.Millisecond))
	}
}

func (p *progress) finish() {
	if p.bar != nil {
		_ = p.bar.Finish()
	}
}
