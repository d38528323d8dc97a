//go:build e2e

package e2e

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/test/framework/fakeverbs"
)

var (
	memoryReadMetric = regexp.MustCompile(`^kvd_read_bytes_total\{.*tier="memory",transport="(\w+)"\} (\S+)`)
	putMetric        = regexp.MustCompile(`^kvd_put_bytes_total\{namespace="(\w+)"\} (\S+)`)
)

// The metrics and kvctl get -v show the bytes under the real transport that has carried them. The
// tests of package web cover the other kinds of data, on simulated transports.
func TestBytesByTransport(t *testing.T) {
	t.Parallel()
	const size = 3 << 20
	host := fakeverbs.New(t).AddHost(fakeverbs.Rails(1)...)
	c := newCluster(t, devcluster.Config{Nodes: 1, Env: host.Env(), Args: []string{"--transports=shm,verbs,tcp"}})
	file := filepath.Join(tempDir(t), "value")
	require.NoError(t, os.WriteFile(file, make([]byte, size), 0o600))
	put := c.kvctl(t, "put", "large", "--file", file)
	require.Zero(t, put.code, put.text())
	require.Equal(t, map[string]float64{"default": size}, metrics(t, c.Node(1).Metrics, putMetric))

	want := map[string]float64{}
	for transport, oneSided := range map[string]bool{"grpc": false, "tcp": false, "shm": true, "verbs": true} {
		args := kvctlArgs([]string{"get", "-v", "large", "--transport", transport})
		get := command{bin: kvctlBin, args: args, env: slices.Concat(c.env(), host.Env())}.run(t)
		require.Zero(t, get.code, get.stderr)
		require.Contains(t, get.stderr, "data: 3.0 MiB via "+transport)
		require.Equal(t, oneSided, strings.Contains(get.stderr, "one-sided"), get.stderr)
		want[transport] = size
	}
	await(t, "the node has counted each read once", func() error {
		if got := metrics(t, c.Node(1).Metrics, memoryReadMetric); !maps.Equal(want, got) {
			return fmt.Errorf("bytes by transport: %v", got)
		}
		return nil
	})
}
