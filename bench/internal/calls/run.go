package calls

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/bench/internal/harness"
)

// The tools' first calls, in which they connect, are not reported.
var (
	warmupSet  = fileSet{name: "warmup", size: smallSize, waves: []int{1}}
	warmupRows = []row{{call: callWrite, set: warmupSet}, {call: callRead, set: warmupSet}}
)

// run measures the rows of a scenario. It continues after a row has failed.
func (b *benchmark) run(ctx context.Context, r *harness.Run, s scenario) error {
	r.PrintWorstFirst()
	rows := b.rowsOf(s)
	if len(rows) == 0 {
		return nil
	}
	bed, err := newTestbed(ctx, r, s.backend)
	if err != nil {
		return err
	}
	// The bucket gets all its files before the tools start, because some tools cache their listings.
	systems := []string{harness.KVD, s.baseline}
	warmups, err := bed.plan(warmupRows, len(systems))
	if err != nil {
		return err
	}
	trials, err := bed.plan(rows, len(systems)*b.rounds)
	if err != nil {
		return err
	}
	kvd, baseline, err := s.start(ctx, bed)
	if err != nil {
		return err
	}
	if s.backend == clusterAndBucket {
		c, err := bed.dial(ctx)
		if err != nil {
			return err
		}
		bed.flush = func(ctx context.Context) error { return c.Flush(ctx, nil, nil) }
	}
	tools := map[string]tool{harness.KVD: kvd, s.baseline: baseline}
	for _, warmup := range warmups {
		if _, err := measure(ctx, warmup, systems, tools); err != nil {
			return fmt.Errorf("warm up: %w", err)
		}
	}
	var failures []error
	for i, row := range rows {
		measurements, err := measure(ctx, trials[i], systems, tools)
		if err != nil {
			failures = append(failures, fmt.Errorf("%v: %w", row, err))
			if ctx.Err() != nil {
				break
			}
			continue
		}
		for _, system := range systems {
			bed.report(fmt.Sprintf("%s: %v", s.name, row), system, row, measurements[system])
		}
	}
	return errors.Join(failures...)
}

// plan returns the given number of trials for each row, and creates their files.
func (b *testbed) plan(rows []row, count int) ([][]trial, error) {
	trials := make([][]trial, len(rows))
	for i, row := range rows {
		if err := row.set.createSources(b.Dir); err != nil {
			return nil, err
		}
		for range count {
			b.trials++
			t := trial{row: row, bed: b, id: b.trials}
			if t.isSeeded() {
				row.set.seed(b.contents, rootPrefix+t.job().Dir)
			}
			trials[i] = append(trials[i], t)
		}
	}
	return trials, nil
}

// measure divides a row's trials among the systems.
func measure(
	ctx context.Context, trials []trial, systems []string, tools map[string]tool,
) (map[string][]measurement, error) {
	measurements := map[string][]measurement{}
	_, err := harness.Alternate(len(trials)/len(systems), systems, func(system string) (float64, error) {
		m, err := trials[0].run(ctx, tools[system])
		trials = trials[1:]
		measurements[system] = append(measurements[system], m)
		return 0, err
	})
	return measurements, err
}

func (b *testbed) report(task, system string, row row, measurements []measurement) {
	var finished, returned, requests []float64
	for _, m := range measurements {
		finished = append(finished, 1000*m.finished.Seconds())
		returned = append(returned, 1000*m.returned.Seconds())
		requests = append(requests, float64(m.requests))
	}
	result := b.Add(task, system, "ms", finished...)
	if b.bucket == nil {
		return
	}
	result.Details = map[string]float64{"requests": harness.Median(requests)}
	if harness.Median(returned) < 0.9*harness.Median(finished) {
		result.Details["ms until it returns"] = harness.Median(returned)
	}
	if files := len(row.set.names()); files > 1 && files == len(row.set.waves) {
		roundTrip := float64(harness.LikeS3.Latency.Milliseconds())
		result.Details["round trips per file"] = harness.Median(finished) / roundTrip / float64(files)
	}
}
