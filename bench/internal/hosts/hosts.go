// Package hosts measures a job on several simulated hosts whose links, rather than the CPUs, are the limit.
//
// A host is a set of Linux namespaces. It runs ranks, which are the job's processes, and the cache of the
// system under test. A trial is one run of a scenario with one system and one rate of the bucket's link, on
// new hosts. It consists of phases, each of which is timed once.
package hosts

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/bench/internal/dataset"
	"github.com/kvd-io/kvd/bench/internal/harness"
)

const (
	minHosts = 4   // so that three remain when one dies
	maxHosts = 200 // they share a /24 with the bucket

	// samplesPerStep is the number of samples that the ranks of a host request at once.
	samplesPerStep = 256
)

// bucketDivisor is the rate of all hosts' links together, divided by that of the bucket's.
var bucketDivisor = map[string]int{"slow": 4, "fast": 1}

type config struct {
	systems, buckets     []string
	hosts, ranks, shards int
	rate                 int // of a host's link, in Mbit/s
	samples              int
	model                dataset.File
	checkpointSize       int64 // per host
}

// batchSize returns the number of samples that a rank requests at once.
func (c config) batchSize() int { return max(samplesPerStep/c.ranks, 1) }

type benchmark struct {
	config
	measured map[phaseKey]usage
}

type phaseKey struct{ phase, bucket, system string }

// Command returns the command "bench hosts".
func Command() *cobra.Command {
	b := &benchmark{measured: map[phaseKey]usage{}}
	b.model.Key = "model.safetensors"
	cmd := &cobra.Command{
		Use:   "hosts",
		Short: "How much faster are epochs, model loads and checkpoints on several hosts?",
		Long: `Runs a job on simulated hosts with limited links, with kvd, direct S3 and rclone mount.
Needs root, ip, tc and FUSE.`,
		Example: "  bench hosts --scenarios warm-model --systems kvd --buckets slow --hosts 16 --rate 16",
		PreRunE: func(*cobra.Command, []string) error {
			if b.hosts < minHosts || b.hosts > maxHosts {
				return fmt.Errorf("--hosts %d: want %d to %d", b.hosts, minHosts, maxHosts)
			}
			return nil
		},
	}
	flags := cmd.Flags()
	harness.ChoicesVar(flags, &b.systems, "systems", []string{systemKVD, systemS3, systemRclone}, "systems to measure")
	harness.ChoicesVar(flags, &b.buckets, "buckets", []string{"slow", "fast"},
		"links of the bucket: slow has a quarter of the rate of all hosts together, and fast all of it")
	harness.CountVar(flags, &b.hosts, "hosts", minHosts, "number of hosts")
	harness.CountVar(flags, &b.ranks, "ranks", 4, "number of client processes per host")
	harness.CountVar(flags, &b.rate, "rate", 64, "rate of each host's link in Mbit/s, in each direction")
	harness.CountVar(flags, &b.samples, "samples", minHosts*samplesPerStep, "number of samples, of 55-165 KiB each")
	harness.SizeVar(flags, &b.model.Size, "model", 32*harness.MiB, "size of the model")
	harness.SizeVar(flags, &b.checkpointSize, "checkpoint", 24*harness.MiB, "size of each host's part of the checkpoint")
	harness.CountVar(flags, &b.shards, "shards", harness.Shards, "number of shards")

	var all []harness.Scenario
	for _, s := range scenarios {
		run := func(ctx context.Context, r *harness.Run) error { return b.run(ctx, r, s) }
		all = append(all, harness.Scenario{Name: s.name, Summary: s.summary, Run: run})
	}
	return harness.Command(cmd, all...)
}

func (b *benchmark) run(ctx context.Context, r *harness.Run, s scenario) error {
	defer b.report(r, s)
	for _, bucket := range b.buckets {
		for _, system := range b.systems {
			err := r.Sub(func(r *harness.Run) error { return b.runTrial(ctx, r, s, bucket, system) })
			if err != nil {
				return fmt.Errorf("%s bucket, %s: %w", bucket, system, err)
			}
		}
	}
	return nil
}

// runTrial measures those phases of a scenario whose work the system has not done before.
func (b *benchmark) runTrial(ctx context.Context, r *harness.Run, s scenario, bucket, system string) (err error) {
	ctx, cancel := context.WithTimeout(ctx, trialTimeout)
	defer cancel()
	var t *trial
	for _, p := range s.phases {
		if p.local && system != systemKVD {
			continue
		}
		key := phaseKey{p.name, bucket, system}
		if same, ok := b.measured[phaseKey{p.sameAs[system], bucket, system}]; ok {
			b.measured[key] = same
			continue
		}
		if t == nil {
			if t, err = startTrial(ctx, r, b.config, s, bucket, system); err != nil {
				return err
			}
		}
		u, err := t.measure(ctx, p)
		if err != nil {
			return fmt.Errorf("%s: %w", p.name, err)
		}
		r.Logf("%s, %s bucket, %s: %.2f s", p.name, bucket, system, u.seconds)
		b.measured[key] = u
	}
	return nil
}

func (b *benchmark) report(r *harness.Run, s scenario) {
	for _, p := range s.phases {
		for _, bucket := range b.buckets {
			for _, system := range b.systems {
				if u, ok := b.measured[phaseKey{p.name, bucket, system}]; ok {
					result := r.Add(fmt.Sprintf("%s, %s bucket", p.name, bucket), systemNames[system], "s", u.seconds)
					result.Details = u.details
					result.Doubtful = !u.limitedByLinks && !p.local
				}
			}
		}
	}
}
