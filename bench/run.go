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

	"github.com/kvd-io/kvd/internal/devcluster"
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
func (f *nodeFlags) start(
	ctx context.Context, dir string, nodes, shards int, own ...string,
) (*devcluster.Cluster, error) {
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
	return devcluster.Start(ctx,
		devcluster.Config{Binary: binary, Dir: dir, Nodes: nodes, Shards: shards, Args: append(args, f.args...)})
}

// benchRun is the state of a running subcommand.
type benchRun struct {
	dir    string
	logf   func(format string, args ...any)
	report *runReport
}

// add appends results to the report.
func (r *benchRun) add(results ...result) {
	for _, x := range results {
		if finite(x.Value) {
			r.report.Results = append(r.report.Results, x)
		} else {
			r.recordFailure(x.Name, fmt.Errorf("measured value %g is not finite", x.Value))
		}
	}
}

// recordFailure adds err, if it is not nil, to the report. The run continues, so that the other
// results are not lost.
func (r *benchRun) recordFailure(name string, err error) {
	if err != nil {
		r.logf("%s failed: %v", name, err)
		r.report.Failures = append(r.report.Failures, fmt.Sprintf("%s: %v", name, err))
	}
}

var errTmpfs = errors.New("--dir is on tmpfs, where syncs do nothing; use a directory on a disk")

// run calls body with a temporary directory and prints the report. It returns an error if a
// measurement failed. A slow result is not a failure.
func (f *nodeFlags) run(
	cmd *cobra.Command, settings map[string]string, body func(ctx context.Context, r *benchRun) error,
) (err error) {
	if f.output != "table" && f.output != "json" {
		return fmt.Errorf("--output %q: want table or json", f.output)
	}
	dir, err := os.MkdirTemp(f.dir, "kvd-bench-")
	if err != nil {
		return err
	}
	began := time.Now()
	r := &benchRun{dir: dir, report: &runReport{
		Time:       began.UTC().Truncate(time.Second),
		Run:        cmd.Name(),
		Commit:     sourceCommit(),
		Machine:    describeMachine(dir),
		LoadBefore: loadAverage(),
		Settings:   settings,
		Rows:       [][]any{},
		Failures:   []string{},
		Notes:      []string{},
	}}
	if len(f.args) > 0 {
		settings["arguments"] = strings.Join(f.args, " ")
	}
	r.logf = func(format string, args ...any) {
		fmt.Fprintf(cmd.ErrOrStderr(), "%7.1f s  %s\n", time.Since(began).Seconds(), fmt.Sprintf(format, args...))
	}
	if f.keep {
		defer r.logf("data and logs kept in %s", dir)
	} else {
		remove, startErr := removeAtExit(dir)
		if startErr != nil {
			return errors.Join(startErr, os.Remove(dir))
		}
		defer func() { err = errors.Join(err, remove()) }()
	}
	r.recordFailure(cmd.Name(), body(cmd.Context(), r))
	r.report.LoadAfter = loadAverage()
	r.report.Seconds = time.Since(began).Seconds()
	if err := r.report.write(cmd.OutOrStdout(), f.output); err != nil {
		return err
	}
	if failures := r.report.Failures; len(failures) > 0 {
		return fmt.Errorf("%d of the measurements failed; the first is %s", len(failures), failures[0])
	}
	return nil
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
	Results    []result          `json:"results"`
	Columns    []string          `json:"columns"` // headings for Rows
	Rows       [][]any           `json:"rows"`
	Failures   []string          `json:"failures"`
	Notes      []string          `json:"notes"`
	Links      []linkReport      `json:"links,omitempty"` // only in hosts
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
	if len(r.Links) > 0 {
		b.WriteString(linkTable(r.Links) + "\n")
	}
	t = newRunTable(table.Row{"result", "value", "unit", "range of rounds"})
	for _, x := range r.Results {
		spread := ""
		if x.Range != nil {
			spread = fmt.Sprintf("%.3g to %.3g", x.Range[0], x.Range[1])
		}
		t.AppendRow(table.Row{x.Name, fmt.Sprintf("%.4g", x.Value), x.Unit, spread})
	}
	b.WriteString(t.Render() + "\n")
	for _, n := range append(slices.Clone(r.Notes), r.Failures...) {
		fmt.Fprintln(&b, n)
	}
	fmt.Fprintf(&b, "machine: %s\nload average before: %s; after: %s; the run took %.0f s\ncommit: %s\n",
		r.Machine, r.LoadBefore, r.LoadAfter, r.Seconds, r.Commit)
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
