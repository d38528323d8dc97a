// Package compare measures this build of kvd beside an earlier one.
//
// Each build runs its own `kvctl bench` against its own nodes, so a ratio covers the client and the servers, and
// the builds need not share a protocol.
package compare

import (
	"context"
	"encoding/json"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/internal/ops/bench"
)

// baseline is the earlier build's name in the report.
const baseline = "baseline"

type benchmark struct {
	baselineDir string
	rounds      int
	duration    time.Duration
}

// Command returns the command "bench compare".
func Command() *cobra.Command {
	b := &benchmark{}
	cmd := &cobra.Command{Use: "compare", Short: "Is this build slower than an earlier one?"}
	flags := cmd.Flags()
	flags.StringVar(&b.baselineDir, "baseline", "bin/baseline", "directory with the earlier kvd and kvctl")
	harness.CountVar(flags, &b.rounds, "rounds", 7, "number of measurements per build")
	flags.DurationVar(&b.duration, "duration", 400*time.Millisecond, "duration of each measurement")
	return harness.Command(cmd, harness.Scenario{Name: "store", Summary: "puts, gets and batches", Run: b.run})
}

func (b *benchmark) run(ctx context.Context, r *harness.Run) error {
	if err := r.RequireDisk(); err != nil {
		return err
	}
	baselineDir, err := filepath.Abs(b.baselineDir)
	if err != nil {
		return err
	}
	builds := []string{harness.KVD, baseline}
	rounds, err := harness.Alternate(b.rounds, builds, func(build string) (round []bench.Measurement, err error) {
		// Each round has new nodes, because the placement of leaders and of memory varies between clusters.
		err = r.Sub(func(r *harness.Run) (err error) {
			if build == baseline {
				r.UsePrograms(baselineDir)
			}
			round, err = b.measure(ctx, r)
			return err
		})
		return round, err
	})
	if err != nil {
		return err
	}
	r.PrintWorstFirst()
	for _, build := range builds {
		addResults(r, build, rounds[build])
	}
	return nil
}

// addResults reports one result for each task in the rounds of a build.
func addResults(r *harness.Run, build string, rounds [][]bench.Measurement) {
	results := map[string]*harness.Result{}
	for _, m := range slices.Concat(rounds...) {
		name := task(m)
		if results[name] == nil {
			results[name] = r.Add(name, build, "values/s")
		}
		results[name].Rounds = append(results[name].Rounds, m.ValuesPerSecond)
	}
}

func (b *benchmark) measure(ctx context.Context, r *harness.Run) ([]bench.Measurement, error) {
	nodes, err := r.StartKVD(ctx)
	if err != nil {
		return nil, err
	}
	harness.Settle(ctx, nodes.PIDs)
	// kvctl also measures the path to each node, which is not compared, so one node is enough.
	cmd := exec.CommandContext(ctx, r.Program("kvctl"), "--endpoints", strings.Join(nodes.Addresses, ","),
		"-o", "json", "bench", "--duration", b.duration.String(), "--nodes", "1")
	var progress strings.Builder
	cmd.Stderr = &progress
	output, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("run %s: %w\n%s", cmd.Path, err, &progress)
	}
	var report struct{ Bench bench.Results }
	if err := json.Unmarshal(output, &report); err != nil {
		return nil, fmt.Errorf("decode the report of %s: %w", cmd.Path, err)
	}
	return report.Bench.Measurements, nil
}

func task(m bench.Measurement) string {
	if m.Operation == bench.Put {
		return m.Describe()
	}
	return m.Describe() + " over " + m.Requested
}
