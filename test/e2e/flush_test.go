//go:build e2e

package e2e

import (
	"errors"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// exitDirty is the exit code of a node that stops although an origin may lack some writes.
const exitDirty = 5

// stoppingCluster has the writable namespace "runs".
type stoppingCluster struct {
	*cluster
	t      *testing.T
	origin *s3test.Server
	bucket *s3test.Memory
}

func newStoppingCluster(t *testing.T, nodes int, flushTimeout string) *stoppingCluster {
	return startWritable(t, devcluster.Config{Nodes: nodes, Args: []string{"--flush-timeout=" + flushTimeout}})
}

func startWritable(t *testing.T, cfg devcluster.Config) *stoppingCluster {
	c := &stoppingCluster{t: t, bucket: &s3test.Memory{}}
	c.origin = s3test.Start(map[string]s3test.Bucket{"bucket": c.bucket})
	t.Cleanup(c.origin.Close)
	cfg.Args = append(cfg.Args, "--store="+c.origin.BucketURL("bucket"))
	c.cluster = newCluster(t, cfg)
	c.run("namespace", "create", "runs", "--origin=s3://bucket", "--writable")
	return c
}

func (c *stoppingCluster) run(args ...string) {
	c.t.Helper()
	r := c.kvctl(c.t, args...)
	require.Zero(c.t, r.code, r.text())
}

// signal sends SIGTERM to all nodes, and waits until each has logged a message.
func (c *stoppingCluster) signal(message string) {
	for _, n := range c.Nodes() {
		require.NoError(c.t, n.Signal(syscall.SIGTERM))
	}
	for _, n := range c.Nodes() {
		testutil.Eventually(c.t, message, func() bool { return strings.Contains(c.logOf(c.t, n.ID), message) })
	}
}

func (c *stoppingCluster) exitCodes() (codes []int) {
	for _, n := range c.Nodes() {
		code := 0
		if err := n.Wait(c.t.Context()); err != nil {
			exit, ok := errors.AsType[*exec.ExitError](err)
			require.True(c.t, ok, err)
			code = exit.ExitCode()
		}
		codes = append(codes, code)
	}
	return codes
}

func (c *stoppingCluster) uploaded(key string) bool {
	_, ok := c.bucket.Get(key)
	return ok
}

// One of the four nodes has no replica of the queue, and so depends on the leader's answers.
func TestNodesWaitForUploads(t *testing.T) {
	c := newStoppingCluster(t, 4, "2m")
	for _, n := range c.Nodes() {
		c.run("--endpoints", n.Address, "namespace", "drop", "runs", "--yes")
		c.run("namespace", "create", "runs", "--origin=s3://bucket", "--writable")
	}

	c.origin.SetFaults(s3test.Faults{Failure: s3test.Unavailable})
	c.run("-n", "runs", "put", "model.pt", "weights")
	c.signal("waiting for the origin")
	c.origin.SetFaults(s3test.Faults{})
	require.Equal(t, []int{0, 0, 0, 0}, c.exitCodes())
	require.True(t, c.uploaded("model.pt"))
}

func TestNodesReportWhatTheyLeave(t *testing.T) {
	testutil.Slow(t)
	c := newStoppingCluster(t, 3, "1s")
	c.origin.SetFaults(s3test.Faults{Failure: s3test.Unavailable})
	c.run("-n", "runs", "put", "model.pt", "weights")
	c.signal("not uploaded: 1 change (7 B) of namespace runs")
	require.Equal(t, []int{exitDirty, exitDirty, exitDirty}, c.exitCodes())

	c.origin.SetFaults(s3test.Faults{})
	for _, n := range c.Nodes() {
		require.NoError(t, n.Start())
	}
	testutil.Eventually(t, "the upload", func() bool { return c.uploaded("model.pt") })
	c.run("-n", "runs", "flush")
	for _, n := range c.Nodes() {
		require.NoError(t, n.Stop(t.Context()), "the last node has no quorum, but knows that its queue is empty")
	}
}
