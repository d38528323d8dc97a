//go:build rdmaguest

package e2e

import (
	"bytes"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/app/devcluster"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

var receivedBytesMetric = regexp.MustCompile(
	`^kvd_piece_received_bytes_total\{namespace="runs",transport="(\w+)"\} (\S+)`)

// TestRDMACheckpoint saves a checkpoint whose first copy arrives in shared memory, and whose second is read
// over verbs.
func TestRDMACheckpoint(t *testing.T) {
	testutil.Slow(t)
	for _, device := range []string{"RXE", "SIW"} {
		t.Run(device, func(t *testing.T) {
			origin := tempDir(t)
			c := newCluster(t, devcluster.Config{
				Nodes: 2,
				Hosts: strings.Split(guestEnv(t, "KVD_GUEST_"+device+"_ADDRS"), ",")[:2],
				Args: []string{
					"--transports", "shm,verbs", "--require-rdma", "--rdma-devices", guestEnv(t, "KVD_GUEST_"+device),
					"--tick", "400ms", "--replication", "1", "--arena-size", "256MiB", "--max-region-size", "8MiB",
					"--store", "files=file://" + origin,
				},
			})
			ctx, cancel := withTimeout(4 * waitTimeout)
			defer cancel()
			_, err := c.admin(t).CreateNamespace(ctx, admin.NamespaceSpec{Name: "runs", Origin: "files", Writable: true})
			require.NoError(t, err)
			cl := c.dial(t, func(cfg *client.Config) { overAuto(cfg); cfg.Namespace = "runs" })

			checkpoint := make([]byte, 48<<20)
			_, _ = rand.NewChaCha8([32]byte{}).Read(checkpoint)
			_, err = cl.Put(ctx, []byte("model.pt"), checkpoint)
			require.NoError(t, err)
			received := map[string]float64{}
			for id := uint64(1); id <= 2; id++ {
				for transport, n := range metrics(t, c.Node(id).Metrics, receivedBytesMetric) {
					received[transport] += n / float64(len(checkpoint))
				}
			}
			t.Logf("checkpoints received, by transport: %v", received)
			require.InDelta(t, 1, received["shm"], 0.01)
			require.Greater(t, received["verbs"], 0.9)
			require.Less(t, received["grpc"], 0.1)

			remote := c.dial(t, func(cfg *client.Config) { overVerbs(cfg); cfg.Namespace = "runs" })
			got, err := remote.Get(ctx, []byte("model.pt"))
			require.NoError(t, err)
			require.True(t, bytes.Equal(checkpoint, got.Data))
			require.NoError(t, cl.Flush(ctx, nil, nil))
			uploaded, err := os.ReadFile(filepath.Join(origin, "model.pt"))
			require.NoError(t, err)
			require.True(t, bytes.Equal(checkpoint, uploaded))
		})
	}
}
