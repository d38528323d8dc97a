// Package hosts measures a job on several simulated hosts whose links, rather than the CPUs, are the limit.
//
// A host is a set of Linux namespaces. It runs ranks, which are the job's processes, and the cache of the
// system under test. A trial is one run of a scenario with one system and one topology, on new hosts.
// It consists of phases, each of which is timed once.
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

type config struct {
	systems, topologies  []string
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

type phaseKey struct{ phase, topology, system string }

// Command returns the command "bench hosts".
func Command() *cobra.Command {
	b := &benchmark{measured: map[phaseKey]usage{}}
	b.model.Key = "model.safetensors"
	cmd := &cobra.Command{
		Use:   "hosts",
		Short: "How much faster are epochs, model loads and checkpoints on several hosts?",
		Long: `Runs a job on simulated hosts with limited links, with kvd, direct S3 and rclone mount.
Needs root, ip, tc and FUSE.`,
		Example: "  bench hosts --scenarios warm-model --systems kvd --topologies slow --hosts 16 --rate 16",
		PreRunE: func(*cobra.Command, []string) error {
			if b.hosts < minHosts || b.hosts > maxHosts {
				return fmt.Errorf("--hosts %d: want %d to %d", b.hosts, minHosts, maxHosts)
			}
			return nil
		},
	}
	flags := cmd.Flags()
	harness.ChoicesVar(flags, &b.systems, "systems", []string{systemKVD, systemS3, systemRclone}, "systems to measure")
	harness.ChoicesVar(flags, &b.topologies, "topologies", []string{"slow", "fast", "two", "flows"},
		"a slow bucket has a quarter of the rate of all hosts together, and a fast one all of it; "+
			"with two networks, each host has a separate link to the bucket, at a quarter of --rate; "+
			"flows is like fast, but each TCP flow gets a sixteenth of --rate")
	harness.CountVar(flags, &b.hosts, "hosts", minHosts, "number of hosts")
	harness.CountVar(flags, &b.ranks, "ranks", 4, "number of client processes per host")
	harness.CountVar(flags, &b.rate, "rate", 64,
		"Mbit/s of a host's link to the others, each way; models get four times that")
	harness.CountVar(flags, &b.samples, "samples", minHosts*samplesPerStep, "number of samples, of 55-165 KiB each")
	harness.SizeVar(flags, &b.model.Size, "model", 256*harness.MiB, "size of the model")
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
	for _, topology := range b.topologies {
		for _, system := range b.systems {
			err := r.Sub(func(r *harness.Run) error { return b.runTrial(ctx, r, s, measuredOn(topology, system), system) })
			if err != nil {
				return fmt.Errorf("%s, %s: %w", topologyNamed(topology).label, system, err)
			}
		}
	}
	return nil
}

// runTrial measures those phases of a scenario whose work the system has not done before.
func (b *benchmark) runTrial(ctx context.Context, r *harness.Run, s scenario, topology, system string) (err error) {
	ctx, cancel := context.WithTimeout(ctx, trialTimeout)
	defer cancel()
	var t *trial
	for _, p := range s.phases {
		if (p.local || s.clientHost) && system != systemKVD {
			continue
		}
		key := phaseKey{p.name, topology, system}
		if _, ok := b.measured[key]; ok {
			continue
		}
		if same, ok := b.measured[phaseKey{p.sameAs[system], topology, system}]; ok {
			b.measured[key] = same
			continue
		}
		if t == nil {
			if t, err = startTrial(ctx, r, b.config, s, topologyNamed(topology), system); err != nil {
				return err
			}
		}
		u, err := t.measure(ctx, p)
		if err != nil {
			return fmt.Errorf("%s: %w", p.name, err)
		}
		r.Logf("%s, %s, %s: %.2f s", p.name, topologyNamed(topology).label, system, u.seconds)
		b.measured[key] = u
	}
	return nil
}

func (b *benchmark) report(r *harness.Run, s scenario) {
	for _, p := range s.phases {
		for _, name := range b.topologies {
			topology := topologyNamed(name)
			for _, system := range b.systems {
				u, ok := b.measured[phaseKey{p.name, measuredOn(name, system), system}]
				if !ok {
					continue
				}
				result := r.Add(p.name+", "+topology.label, systemNames[system], "s", u.seconds)
				result.Details = u.details
				result.Doubtful = !u.limitedByLinks && !p.local
				if system == systemKVD && p.transfers != nil {
					transfers := p.transfers(float64(b.hosts), float64(s.size(b.config)))
					result.Floor = topology.rates(b.config, s).floor(transfers).Seconds()
				}
			}
		}
	}
}
