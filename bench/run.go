package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/jedib0t/go-pretty/v6/text"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/app/devcluster"
)

// nodeFlags holds the flags shared by all benchmarks.
type nodeFlags struct {
	args     []string
	logLevel string
	dir      string
	keep     bool
	binary   string
	output   string
	seed     uint64
}

func (f *nodeFlags) define(cmd *cobra.Command) {
	fs := cmd.Flags()
	fs.SortFlags = false
	fs.Uint64Var(&f.seed, "seed", 1, "random seed for keys, values and operation order")
	fs.StringArrayVar(&f.args, "node-arg", nil, "extra argument for kvd start, as --name=value (repeatable)")
	fs.StringVar(&f.logLevel, "log-level", "warn", "log level of the nodes")
	fs.StringVar(&f.binary, "kvd-bin", "", "path to the kvd binary (default: build from source)")
	fs.StringVar(&f.dir, "dir", "/var/tmp", "parent directory for temporary node data")
	fs.BoolVar(&f.keep, "keep", false, "keep the nodes' data and logs after the run")
	fs.StringVarP(&f.output, "output", "o", "table", "output format: table or json")
}

// start starts a cluster under dir. The trailing arguments are flags for each node; --node-arg
// overrides them.
func (f *nodeFlags) start(ctx context.Context, dir string, nodes, shards int, own ...string) (*devcluster.Cluster, error) {
	dir = filepath.Join(dir, "kvd")
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	binary, err := kvdBinary(ctx, f.binary, dir)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, readyTimeout+time.Minute)
	defer cancel()
	args := append([]string{"--log-level", f.logLevel, "--shm-dir", filepath.Join(dir, "shm")}, own...)
	return devcluster.Start(ctx, devcluster.Config{Binary: binary, Dir: dir, Nodes: nodes, Shards: shards, Args: append(args, f.args...)})
}

// benchRun is the state of a running subcommand.
type benchRun struct {
	dir    string
	logf   func(format string, args ...any)
	report *runReport
}

func (r *benchRun) target(bounds ...bound) {
	for _, b := range bounds {
		if finite(b.Seen) {
			r.report.Bounds = append(r.report.Bounds, b)
		} else {
			r.recordFailure(b.Name, fmt.Errorf("measured value %g is not finite", b.Seen))
		}
	}
}

// recordFailure adds err, if it is not nil, to the report as a failed result. The run continues, so
// the other results are not lost.
func (r *benchRun) recordFailure(name string, err error) {
	if err != nil {
		r.logf("%s failed: %v", name, err)
		r.report.Failures = append(r.report.Failures, fmt.Sprintf("%s: %v", name, err))
		r.target(atMost(name+": failures", 1, 0, "errors"))
	}
}

var errTmpfs = errors.New("--dir is on tmpfs, where syncs do nothing; use a directory on a disk")

// run calls body with a temporary directory and prints the report. It returns an error if body
// failed or a target was missed.
func (f *nodeFlags) run(cmd *cobra.Command, settings map[string]string, body func(ctx context.Context, r *benchRun) error) (err error) {
	if f.output != "table" && f.output != "json" {
		return fmt.Errorf("--output %q: want table or json", f.output)
	}
	dir, err := os.MkdirTemp(f.dir, "kvd-bench-")
	if err != nil {
		return err
	}
	began := time.Now()
	r := &benchRun{dir: dir, report: &runReport{
		Time: began.UTC().Truncate(time.Second), Run: cmd.Name(), Commit: sourceCommit(), Machine: describeMachine(dir), LoadBefore: loadAverage(),
		Settings: settings, Rows: [][]any{}, Failures: []string{}, Notes: []string{},
	}}
	if len(f.args) > 0 {
		settings["arguments"] = strings.Join(f.args, " ")
	}
	r.logf = func(format string, args ...any) {
		fmt.Fprintf(cmd.ErrOrStderr(), "%7.1f s  %s\n", time.Since(began).Seconds(), fmt.Sprintf(format, args...))
	}
	defer func() {
		if f.keep {
			r.logf("data and logs kept in %s", dir)
		} else {
			err = errors.Join(err, os.RemoveAll(dir))
		}
	}()
	r.recordFailure(cmd.Name(), body(cmd.Context(), r))
	r.report.LoadAfter = loadAverage()
	r.report.Seconds = time.Since(began).Seconds()
	if err := r.report.write(cmd.OutOrStdout(), f.output); err != nil {
		return err
	}
	if missed := r.report.missed(); len(missed) > 0 {
		return fmt.Errorf("%s: missed targets: %s", cmd.Name(), strings.Join(missed, "; "))
	}
	return nil
}

// bound is a measured value and its performance target, if it has one. It is charted as a throughput
// ratio if Unit is "of BASELINE" and it is not a Cost. A name that starts with "floor: " marks a
// reference measurement made without kvd. The JSON encoding is published, so it omits the target.
type bound struct {
	Name string  `json:"name"`
	Want string  `json:"-"`
	Seen float64 `json:"seen"`
	Unit string  `json:"unit"`
	Met  bool    `json:"-"`
	// Cost says that lower values are better.
	Cost bool `json:"cost,omitempty"`
	// Range holds the lowest and highest value of the rounds, if known.
	Range []float64 `json:"range,omitempty"`
}

// measured returns an informational result, which has no pass threshold.
func measured(name string, seen float64, unit string) bound {
	return bound{Name: name, Seen: seen, Unit: unit, Met: true}
}

func atMost(name string, seen, limit float64, unit string) bound {
	return bound{Name: name, Want: fmt.Sprintf("<= %g", limit), Seen: seen, Unit: unit, Met: seen <= limit, Cost: true}
}

func atLeast(name string, seen, limit float64, unit string) bound {
	return bound{Name: name, Want: fmt.Sprintf(">= %g", limit), Seen: seen, Unit: unit, Met: seen >= limit}
}

// runReport is the result of a subcommand. python/tools/report.py renders its JSON encoding.
type runReport struct {
	Time       time.Time         `json:"time"`
	Run        string            `json:"run"`
	Commit     string            `json:"commit"`
	Machine    machine           `json:"machine"`
	LoadBefore string            `json:"load_average_before"` // over 1, 5 and 15 minutes
	LoadAfter  string            `json:"load_average_after"`
	Seconds    float64           `json:"seconds"`
	Settings   map[string]string `json:"settings"`
	Bounds     []bound           `json:"bounds"`
	Columns    []string          `json:"columns"` // headings for Rows
	Rows       [][]any           `json:"rows"`
	Failures   []string          `json:"failures"` // the first few failures
	Notes      []string          `json:"notes"`
}

func (r *runReport) row(cells ...any) {
	for i, c := range cells {
		if f, ok := c.(float64); ok && !finite(f) {
			cells[i] = ""
		}
	}
	r.Rows = append(r.Rows, cells)
}

// finite reports whether JSON can represent f. A failed measurement may have divided by zero.
func finite(f float64) bool { return !math.IsNaN(f) && !math.IsInf(f, 0) }

func (r *runReport) missed() (out []string) {
	for _, b := range r.Bounds {
		if !b.Met {
			out = append(out, fmt.Sprintf("%s is %.4g %s, want %s", b.Name, b.Seen, b.Unit, b.Want))
		}
	}
	return out
}

func (r *runReport) write(w io.Writer, output string) error {
	if output == "json" {
		enc := json.NewEncoder(w)
		enc.SetIndent("", "  ")
		return enc.Encode(r)
	}
	var b strings.Builder
	fmt.Fprintf(&b, "%s: %s\n", r.Run, joinSettings(r.Settings))
	details := table.Row{}
	for _, c := range r.Columns {
		details = append(details, c)
	}
	t := newRunTable(details)
	for _, row := range r.Rows {
		cells := table.Row{}
		for _, c := range row {
			if f, ok := c.(float64); ok && f >= 1000 {
				c = fmt.Sprintf("%.0f", f)
			} else if ok {
				c = fmt.Sprintf("%.4g", f)
			}
			cells = append(cells, c)
		}
		t.AppendRow(cells)
	}
	b.WriteString(t.Render() + "\n")
	t = newRunTable(table.Row{"target", "measured", "unit", "want", "met"})
	for _, x := range r.Bounds {
		seen := fmt.Sprintf("%.4g", x.Seen)
		met := ""
		if x.Range != nil {
			seen = (&ratio{x.Seen, x.Range[0], x.Range[1]}).String()
		}
		if x.Want != "" {
			met = map[bool]string{true: "yes", false: "NO"}[x.Met]
		}
		t.AppendRow(table.Row{x.Name, seen, x.Unit, x.Want, met})
	}
	b.WriteString(t.Render() + "\n")
	for _, n := range append(slices.Clone(r.Notes), r.Failures...) {
		fmt.Fprintln(&b, n)
	}
	fmt.Fprintf(&b, "machine: %s\nload average before: %s; after: %s; the run took %.0f s\ncommit: %s\n", r.Machine, r.LoadBefore, r.LoadAfter, r.Seconds, r.Commit)
	_, err := io.WriteString(w, b.String())
	return err
}

func newRunTable(header table.Row) table.Writer {
	t := table.NewWriter()
	t.SetStyle(table.StyleLight)
	t.Style().Format.Header = text.FormatDefault
	t.AppendHeader(header)
	var columns []table.ColumnConfig
	for n := 2; n <= len(header); n++ {
		columns = append(columns, table.ColumnConfig{Number: n, Align: text.AlignRight, AlignHeader: text.AlignRight})
	}
	t.SetColumnConfigs(columns)
	return t
}

// loadAverage returns the system load average, which reveals interference from other processes.
func loadAverage() string {
	text, err := os.ReadFile("/proc/loadavg")
	fields := strings.Fields(string(text))
	if err != nil || len(fields) < 3 {
		return "unknown"
	}
	return strings.Join(fields[:3], " ")
}

// byteSize is a flag value such as 64MiB.
type byteSize uint64

func (b *byteSize) gib() float64   { return float64(*b) / (1 << 30) }
func (b *byteSize) String() string { return strings.ReplaceAll(humanize.IBytes(uint64(*b)), " ", "") }
func (b *byteSize) Type() string   { return "size" }
func (b *byteSize) Set(s string) error {
	n, err := humanize.ParseBytes(s)
	if err != nil {
		return errors.New("want a size such as 64MiB, 2GiB or 4096")
	}
	*b = byteSize(n)
	return nil
}

func joinSettings(settings map[string]string) string {
	var parts []string
	for k, v := range settings {
		parts = append(parts, k+": "+v)
	}
	slices.Sort(parts)
	return strings.Join(parts, "; ")
}
