package hosts

import (
	"bytes"
	"context"
	_ "embed"
	"encoding/json"
	"fmt"
	"maps"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/bench/internal/dataset"
	"github.com/kvd-io/kvd/bench/internal/harness"
)

//go:embed sampler.py
var samplerScript string

// localEpochs is the number of epochs that planLocalEpochs plans.
const localEpochs = 13

// A plan holds the samples that each rank reads in one epoch.
type plan [][]int

// planLocalEpochs has kvd.torch.DataLoader compute the order beforehand, so that Python's CPU time is not
// measured.
func (t *trial) planLocalEpochs(ctx context.Context) error {
	cluster, ok := t.system.(*kvdHosts)
	if !ok {
		return nil
	}
	byHost := make([][]plan, len(t.hosts))
	g, ctx := errgroup.WithContext(ctx)
	for i := range t.hosts {
		g.Go(func() (err error) {
			byHost[i], err = t.runSampler(ctx, i, cluster.endpoints)
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return fmt.Errorf("run the sampler, which needs make python-env-bench: %w", err)
	}
	for e := range localEpochs {
		var indices plan
		for _, plans := range byHost {
			indices = append(indices, plans[e]...)
		}
		p, err := indices.toSamples(t.cfg.samples)
		if err != nil {
			return err
		}
		t.plans = append(t.plans, p)
	}
	return nil
}

// toSamples converts the indices of a Python dataset, which is sorted by key, to the numbers of its n samples.
func (p plan) toSamples(n int) (plan, error) {
	sorted := make([]int, n)
	for i := range sorted {
		sorted[i] = i
	}
	slices.SortFunc(sorted, func(a, b int) int { return strings.Compare(dataset.Key(a), dataset.Key(b)) })
	unread := maps.Collect(slices.All(sorted))
	samples := make(plan, len(p))
	for rank, indices := range p {
		for _, index := range indices {
			if sample, ok := unread[index]; ok { // the sampler repeats a few to fill the last step
				samples[rank] = append(samples[rank], sample)
				delete(unread, index)
			}
		}
	}
	if len(unread) > 0 {
		return nil, fmt.Errorf("the sampler omitted %d samples", len(unread))
	}
	return samples, nil
}

// runSampler returns the indices of one host's ranks in each epoch. It waits for the calls for all other hosts.
func (t *trial) runSampler(ctx context.Context, host int, endpoints []string) (plans []plan, err error) {
	args := []string{"-c", samplerScript, harness.BucketURL, filepath.Join(t.run.Dir, "rendezvous")}
	for _, n := range []int{host, t.cfg.hosts, t.cfg.ranks, t.cfg.batchSize(), localEpochs} {
		args = append(args, strconv.Itoa(n))
	}
	cmd := exec.CommandContext(ctx, t.run.Python, args...)
	cmd.Env = []string{"KVD_ENDPOINTS=" + strings.Join(endpoints, ","), "GLOO_SOCKET_IFNAME=eth0", "OMP_NUM_THREADS=1"}
	var stdout, stderr bytes.Buffer
	cmd.Stdout = &stdout
	cmd.Stderr = &stderr
	if err := t.hosts[host].start(cmd); err != nil {
		return nil, err
	}
	if err := cmd.Wait(); err != nil {
		return nil, fmt.Errorf("%s: %w: %s", t.hosts[host].name, err, stderr.Bytes())
	}
	err = json.Unmarshal(stdout.Bytes(), &plans)
	return plans, err
}
