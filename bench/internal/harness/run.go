// Package harness holds what all benchmarks share: flags, servers, client processes and the report.
//
// A benchmark consists of scenarios, each of which starts its own servers and can run alone. A scenario
// measures tasks, such as a first epoch, with kvd and with other systems, which are the baselines. A round
// measures each system once.
package harness

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// Seed determines all keys, values and orders of access.
const Seed = 1

// A Scenario is a part of a benchmark that --scenarios can select.
type Scenario struct {
	Name    string
	Summary string
	Run     func(context.Context, *Run) error
}

// Options holds the flags that all benchmarks have.
type Options struct {
	NodeArgs []string // further flags of kvd start
	Python   string   // the interpreter

	scenarios []string
	bin       string
	parentDir string
	keep      bool
	jsonFile  string
}

// Command completes cmd so that it runs the scenarios. The flags that cmd already has become the settings
// in the report. The command fails if a scenario does, but never because a result is slow.
func Command(cmd *cobra.Command, scenarios ...Scenario) *cobra.Command {
	flags := cmd.Flags()
	flags.SortFlags = false
	var settings []*pflag.Flag
	flags.VisitAll(func(f *pflag.Flag) { settings = append(settings, f) })

	var names []string
	cmd.Long = cmp.Or(cmd.Long, cmd.Short) + "\n\nScenarios:"
	for _, s := range scenarios {
		names = append(names, s.Name)
		cmd.Long += fmt.Sprintf("\n  %-13s %s", s.Name, s.Summary)
	}
	var o Options
	ChoicesVar(flags, &o.scenarios, "scenarios", names, "scenarios to run")
	flags.StringArrayVar(&o.NodeArgs, "node-arg", nil, "extra argument for kvd start, as --name=value (repeatable)")
	flags.StringVar(&o.bin, "bin", "bin", "directory with the programs of make build")
	flags.StringVar(&o.Python, "python", "python/.venv/bin/python", "path of an interpreter with kvd, torch and boto3")
	flags.StringVar(&o.parentDir, "dir", "/var/tmp", "parent directory for temporary data")
	flags.BoolVar(&o.keep, "keep", false, "keep the servers' data and logs after the run")
	flags.StringVar(&o.jsonFile, "json", "", "also write the results to this `file`")

	cmd.Args = cobra.NoArgs
	cmd.SilenceUsage = true
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if err := o.resolvePaths(); err != nil {
			return err
		}
		r := &Run{Options: o, report: newReport(o.parentDir), log: cmd.ErrOrStderr()}
		for _, f := range settings {
			r.Describe(f.Name, f.Value.String())
		}
		if len(o.NodeArgs) > 0 {
			r.Describe("node-arg", strings.Join(o.NodeArgs, " "))
		}
		err := r.runScenarios(cmd.Context(), scenarios)
		return errors.Join(err, r.report.write(cmd.OutOrStdout(), o.jsonFile))
	}
	return cmd
}

// resolvePaths makes the paths absolute, because servers run in other directories.
func (o *Options) resolvePaths() (err error) {
	for _, path := range []*string{&o.bin, &o.Python, &o.parentDir} {
		if *path, err = filepath.Abs(*path); err != nil {
			return err
		}
	}
	return nil
}

// Program returns the path of one of kvd's programs.
func (o *Options) Program(name string) string { return filepath.Join(o.bin, name) }

// A Run collects a scenario's results and owns what it starts, as a testing.T does for a test. It is
// not safe for concurrent use.
type Run struct {
	Options
	Dir string // removed when the run ends

	root     string // the parent of every Dir
	report   *Report
	log      io.Writer
	cleanups []func()
}

// runScenarios continues after a failure, so that the other results are not lost.
func (r *Run) runScenarios(ctx context.Context, scenarios []Scenario) (err error) {
	clearEnvironment()
	if r.root, err = os.MkdirTemp(r.parentDir, "kvd-bench-"); err != nil {
		return err
	}
	if r.keep {
		defer r.Logf("data and logs kept in %s", r.root)
	} else {
		remove, startErr := removeAtExit(r.root)
		if startErr != nil {
			return errors.Join(startErr, os.Remove(r.root))
		}
		defer func() { err = errors.Join(err, remove()) }()
	}
	var failures []error
	for _, s := range scenarios {
		if !slices.Contains(r.scenarios, s.Name) {
			continue
		}
		r.Logf("running %s", s.Name)
		if err := r.Sub(func(r *Run) error { return s.Run(ctx, r) }); err != nil {
			r.Logf("%s failed: %v", s.Name, err)
			failures = append(failures, fmt.Errorf("%s: %w", s.Name, err))
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
	}
	return errors.Join(failures...)
}

// clearEnvironment keeps all clients away from the caller's own cluster and buckets.
func clearEnvironment() {
	for _, variable := range os.Environ() {
		name, _, _ := strings.Cut(variable, "=")
		if strings.HasPrefix(name, "KVD_") || strings.HasPrefix(name, "AWS_") {
			_ = os.Unsetenv(name)
		}
	}
}

// Sub calls f with a run that has the same report and a new directory, and that ends when f returns.
func (r *Run) Sub(f func(*Run) error) (err error) {
	sub := *r
	sub.cleanups = nil
	// The directories are not nested, because the path of a Unix socket must be short.
	if sub.Dir, err = os.MkdirTemp(r.root, ""); err != nil {
		return err
	}
	if !r.keep {
		defer os.RemoveAll(sub.Dir)
	}
	defer func() {
		for _, cleanup := range slices.Backward(sub.cleanups) {
			cleanup()
		}
	}()
	return f(&sub)
}

// UsePrograms makes the run take kvd's programs from another directory, which must be absolute.
func (r *Run) UsePrograms(dir string) { r.bin = dir }

// Cleanup registers a function to call when the run ends. The last one is called first.
func (r *Run) Cleanup(f func()) { r.cleanups = append(r.cleanups, f) }

// Logf reports progress.
func (r *Run) Logf(format string, args ...any) {
	fmt.Fprintf(r.log, "%7.1f s  %s\n", time.Since(r.report.Time).Seconds(), fmt.Sprintf(format, args...))
}

// RequireDisk returns an error if durable writes cannot be measured in r.Dir.
func (r *Run) RequireDisk() error {
	if r.report.Machine.Filesystem == "tmpfs" {
		return errors.New("--dir is on tmpfs, where syncs do nothing; use a directory on a disk")
	}
	return nil
}

// Describe adds a setting to the report, such as a baseline's version.
func (r *Run) Describe(name, value string) { r.report.Settings[name] = value }

// Add adds a result to the report, and returns it so that the caller can set its optional fields.
func (r *Run) Add(task, system, unit string, rounds ...float64) *Result {
	result := &Result{Task: task, System: system, Unit: unit, Rounds: rounds}
	r.report.Results = append(r.report.Results, result)
	return result
}

// Alternate measures each system once per round, and returns the values of its rounds. Every other round
// has the reverse order, so that drift in the machine's speed affects all systems equally.
func Alternate[S comparable, V any](rounds int, systems []S, measure func(S) (V, error)) (map[S][]V, error) {
	order := slices.Clone(systems)
	values := map[S][]V{}
	for range rounds {
		for _, system := range order {
			value, err := measure(system)
			if err != nil {
				return nil, fmt.Errorf("%v: %w", system, err)
			}
			values[system] = append(values[system], value)
		}
		slices.Reverse(order)
	}
	return values, nil
}

// Throughput calls f, which moves the given number of bytes, and returns its rate in MiB/s.
func Throughput(size int64, f func() error) (float64, error) {
	start := time.Now()
	err := f()
	return float64(size) / MiB / time.Since(start).Seconds(), err
}
