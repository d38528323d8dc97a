package main

import (
	"bytes"
	"context"
	_ "embed"
	"encoding/json"
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sync/errgroup"
)

//go:embed hosts_sampler.py
var samplerScript string

// planLocalEpoch has kvd.torch.Sampler deal an epoch, so that Python's CPU time is not measured.
func (t *trial) planLocalEpoch(ctx context.Context) error {
	cluster, ok := t.system.(*kvdHosts)
	if !ok {
		t.plan = t.shuffle()
		return nil
	}
	keys := make([][][]string, len(t.hosts)) // by host and rank
	g, ctx := errgroup.WithContext(ctx)
	for i := range t.hosts {
		g.Go(func() (err error) {
			keys[i], err = t.runSampler(ctx, i, cluster.endpoints)
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return fmt.Errorf("%w; --python needs the packages kvd and torch", err)
	}

	undealt := map[string]int{}
	for i := range t.bench.dataset.Files {
		undealt[t.bench.dataset.key(i)] = i
	}
	for _, rankKeys := range slices.Concat(keys...) {
		var share []int
		for _, key := range rankKeys {
			if i, ok := undealt[key]; ok { // the sampler repeats a few to fill the last step
				share = append(share, i)
				delete(undealt, key)
			}
		}
		t.plan = append(t.plan, share)
	}
	if len(undealt) > 0 {
		return fmt.Errorf("the sampler omitted %d samples", len(undealt))
	}
	return nil
}

// runSampler returns the keys of each rank of a host. It waits for the calls for all other hosts.
func (t *trial) runSampler(ctx context.Context, host int, endpoints []string) (keys [][]string, err error) {
	o := t.bench
	rendezvous := filepath.Join(filepath.Dir(t.hosts[host].dir), "rendezvous")
	cmd := exec.CommandContext(ctx, o.python, "-c", samplerScript, epochNamespace, o.dataset.Name+"/", rendezvous,
		fmt.Sprint(host), fmt.Sprint(o.hosts), fmt.Sprint(o.ranks), fmt.Sprint(o.batchSize()))
	cmd.Env = []string{
		"KVD_ENDPOINTS=" + strings.Join(endpoints, ","),
		"PYTHONPATH=" + os.Getenv("PYTHONPATH"),
		"GLOO_SOCKET_IFNAME=eth0",
		"OMP_NUM_THREADS=1",
	}
	var stdout, stderr bytes.Buffer
	cmd.Stdout = &stdout
	cmd.Stderr = &stderr
	if err := t.hosts[host].start(cmd); err != nil {
		return nil, err
	}
	if err := cmd.Wait(); err != nil {
		return nil, fmt.Errorf("run the sampler on %s: %w: %s", hostName(host), err, stderr.Bytes())
	}
	err = json.Unmarshal(stdout.Bytes(), &keys)
	return keys, err
}

func (t *trial) readPlannedEpoch(context.Context) error { return t.readShares(t.plan) }

// localEpoch is the expected surplus of the hosts that own more than their share of a step, in the normal
// approximation of a binomial distribution.
func (s workSizes) localEpoch() minimum {
	deviation := math.Sqrt(remote(samplesPerStep, s.hosts))
	moved := s.dataset * deviation / math.Sqrt(2*math.Pi) / samplesPerStep
	return minimum{betweenHosts: moved, busiestHost: moved / s.hosts}
}
