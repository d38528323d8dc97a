package main

import (
	"bytes"
	"context"
	_ "embed"
	"encoding/json"
	"fmt"
	"maps"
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

// planLocalEpoch has kvd.torch.DataLoader deal an epoch, so that Python's CPU time is not measured.
func (t *trial) planLocalEpoch(ctx context.Context) error {
	cluster, ok := t.system.(*kvdHosts)
	if !ok {
		t.plan = t.shuffle()
		return nil
	}
	indices := make([][][]int, len(t.hosts)) // by host and rank
	g, ctx := errgroup.WithContext(ctx)
	for i := range t.hosts {
		g.Go(func() (err error) {
			indices[i], err = t.runSampler(ctx, i, cluster.endpoints)
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return fmt.Errorf("%w; --python needs the packages kvd and torch", err)
	}

	undealt := t.samplesByIndex()
	for _, rankIndices := range slices.Concat(indices...) {
		var share []int
		for _, index := range rankIndices {
			if i, ok := undealt[index]; ok { // the sampler repeats a few to fill the last step
				share = append(share, i)
				delete(undealt, index)
			}
		}
		t.plan = append(t.plan, share)
	}
	if len(undealt) > 0 {
		return fmt.Errorf("the sampler omitted %d samples", len(undealt))
	}
	return nil
}

// samplesByIndex returns the sample at each index of the Python dataset.
func (t *trial) samplesByIndex() map[int]int {
	samples := make([]int, t.data.Files)
	for i := range samples {
		samples[i] = i
	}
	if !t.readsTars() {
		slices.SortFunc(samples, func(a, b int) int { return strings.Compare(t.data.key(a), t.data.key(b)) })
	}
	return maps.Collect(slices.All(samples))
}

// runSampler returns the indices of each rank of a host. It waits for the calls for all other hosts.
func (t *trial) runSampler(ctx context.Context, host int, endpoints []string) (indices [][]int, err error) {
	o := t.bench
	rendezvous := filepath.Join(filepath.Dir(t.hosts[host].dir), "rendezvous")
	kind := "objects"
	if t.readsTars() {
		kind = "tar"
	}
	cmd := exec.CommandContext(ctx, o.python, "-c", samplerScript, epochNamespace, kind, rendezvous,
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
	err = json.Unmarshal(stdout.Bytes(), &indices)
	return indices, err
}

func (t *trial) readPlannedEpoch(context.Context) error { return t.readShares(t.plan) }

// localEpoch is the expected surplus of the hosts that own more than their share of a step, in the normal
// approximation of a binomial distribution.
func (s workSizes) localEpoch() minimum {
	deviation := math.Sqrt(remote(samplesPerStep, s.hosts))
	moved := s.dataset * deviation / math.Sqrt(2*math.Pi) / samplesPerStep
	return minimum{betweenHosts: moved, busiestHost: moved / s.hosts}
}
