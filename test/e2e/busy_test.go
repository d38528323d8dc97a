//go:build e2e

package e2e

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"runtime"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// saturateCPUs runs eight busy loops per core until the returned function is called.
func saturateCPUs(t *testing.T) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var loops sync.WaitGroup
	stop = func() {
		cancel()
		loops.Wait()
	}
	t.Cleanup(stop)
	for range 8 * runtime.NumCPU() {
		// The loop also ends if the test's process is killed.
		loop := exec.CommandContext(ctx, "sh", "-c", "while kill -0 $PPID; do :; done")
		require.NoError(t, loop.Start())
		loops.Go(func() { _ = loop.Wait() })
	}
	return stop
}

// A loader's workers saturate the CPUs of the hosts that the nodes run on, while the jobs connect to
// all nodes at once. A chunk that changed its owner would be fetched from the bucket again.
func TestBusyHostsAreNotDead(t *testing.T) {
	testutil.Slow(t)
	const (
		jobs       = 16
		samples    = 256
		sampleSize = 110 << 10
		duration   = 20 * time.Second
	)
	dataset := &s3test.Memory{}
	var keys []string
	for i := range samples {
		keys = append(keys, fmt.Sprint("sample-", i))
		dataset.Put(keys[i], contentsOf(keys[i], sampleSize))
	}
	origin := s3test.Start(map[string]s3test.Bucket{"data": dataset})
	t.Cleanup(origin.Close)
	defaults := devcluster.Config{Nodes: 3, Args: []string{"--tick=100ms", "--store=" + origin.BucketURL("data")}}
	c := newSavingCluster(t, defaults, 13)
	c.run("namespace", "create", "data", "--origin=s3://data")
	c.run("-n", "data", "warm")
	fetched := origin.Counts().Gets

	stop := saturateCPUs(t)
	dial := func(namespace string) *core.Client {
		return c.dial(t, func(cfg *core.Config) {
			cfg.Namespace = namespace
			cfg.Transport = "tcp"
			cfg.CallTimeout = 0 // the default
		})
	}
	end := time.Now().Add(duration)
	var running sync.WaitGroup
	for job := range jobs {
		data, runs := dial("data"), dial("runs")
		running.Go(func() {
			for time.Now().Before(end) && !t.Failed() {
				items := make([]kvd.Item, 32)
				for i := range items {
					items[i].Key = []byte(keys[rand.N(samples)])
				}
				for i, got := range data.GetMany(t.Context(), items, nil) {
					key := string(items[i].Key)
					if assert.NoError(t, got.Err, key) {
						want, _ := dataset.Get(key)
						assert.True(t, bytes.Equal(want.Bytes(), got.Value.Data), key)
					}
				}
			}
		})
		running.Go(func() {
			key := fmt.Sprint("rank-", job)
			checkpoint := contentsOf(key, 8<<20)
			for time.Now().Before(end) && !t.Failed() {
				_, err := runs.Put(t.Context(), []byte(key), checkpoint)
				assert.NoError(t, err, key)
			}
		})
	}
	running.Wait()
	c.run("-n", "runs", "flush")
	stop()

	require.Equal(t, fetched, origin.Counts().Gets, "requests to the bucket")
	c.awaitHealth(t, health.Healthy, 4)
	for _, n := range c.Nodes() {
		require.NotContains(t, c.logOf(t, n.ID), "gossip peer declared dead")
	}
}
