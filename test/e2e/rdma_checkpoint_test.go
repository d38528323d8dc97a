//go:build rdmaguest

package e2e

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestRDMACheckpoint saves checkpoints whose second copy is read over verbs. The first arrives in shared
// memory, or over gRPC if the writer has no node on its host.
func TestRDMACheckpoint(t *testing.T) {
	testutil.Slow(t)
	for _, device := range []string{"RXE", "SIW"} {
		t.Run(device, func(t *testing.T) {
			c := newCheckpointCluster(t, device)
			c.connectNodes(t)

			local := c.save(t, "local.pt", overAuto)
			require.InDelta(t, 1, local.received["shm"], 0.01)
			require.InDelta(t, 1, local.received["verbs"], 0.01)
			require.Less(t, local.writerSent, 0.01)
			require.Less(t, local.partnerRead, 0.01)

			remote := c.save(t, "remote.pt", onOtherHost)
			require.InDelta(t, 1, remote.received["grpc"], 0.01)
			require.InDelta(t, 1, remote.received["verbs"], 0.01)
			require.Greater(t, remote.writerSent, 0.25)
			require.Less(t, remote.partnerRead, 0.01)
		})
	}
}

func onOtherHost(cfg *core.Config) {
	overVerbs(cfg)
	cfg.HostID = "a host without a node"
}

// A checkpointCluster has two nodes and the writable namespace "runs".
type checkpointCluster struct {
	*cluster
	origin string
}

func newCheckpointCluster(t *testing.T, device string) checkpointCluster {
	origin := tempDir(t)
	c := newCluster(t, devcluster.Config{
		Nodes: 2,
		Hosts: strings.Split(guestEnv(t, "KVD_GUEST_"+device+"_ADDRS"), ",")[:2],
		Args: []string{
			"--transports", "shm,verbs", "--require-rdma", "--rdma-devices", guestEnv(t, "KVD_GUEST_"+device),
			"--tick", "400ms", "--replication", "1", "--arena-size", "256MiB", "--max-region-size", "8MiB",
			"--store", "file://" + origin,
		},
	})
	ctx, cancel := withTimeout(waitTimeout)
	defer cancel()
	spec := admin.NamespaceSpec{Name: "runs", Origin: "file://" + origin, Writable: true}
	_, err := c.admin(t).CreateNamespace(ctx, spec)
	require.NoError(t, err)
	return checkpointCluster{c, origin}
}

// connectNodes saves small files until each node has read the other's memory. Batches take gRPC rather
// than wait long for a connection, and an emulated machine needs seconds to open one.
func (c checkpointCluster) connectNodes(t *testing.T) {
	ctx, cancel := withTimeout(8 * waitTimeout)
	defer cancel()
	writer := c.dial(t, func(cfg *core.Config) { onOtherHost(cfg); cfg.Namespace = "runs" })
	for _, n := range c.Nodes() {
		for metrics(t, n.Metrics, receivedBytesMetric)["verbs"] == 0 {
			w, err := writer.Create(ctx, []byte("small.pt"))
			require.NoError(t, err)
			_, err = w.Write(make([]byte, 3<<20))
			require.NoError(t, err)
			require.NoError(t, w.Close())
		}
	}
	require.NoError(t, writer.Flush(ctx, nil, nil))
}

// saveTraffic is how a checkpoint has traveled, in multiples of its size.
type saveTraffic struct {
	received map[string]float64 // by transport, according to the nodes
	// The kernel counts these bytes of write(2) and read(2), which gRPC needs and verbs does not. They lack the
	// last chunks, because counting ends before the commit makes the nodes read their files.
	writerSent, partnerRead float64
}

// save writes a checkpoint, and checks it over verbs and in the origin.
func (c checkpointCluster) save(t *testing.T, key string, configure func(*core.Config)) saveTraffic {
	const size = 32 << 20 // one piece, so that one node is the partner throughout
	checkpoint := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{key[0]}).Read(checkpoint)
	ctx, cancel := withTimeout(4 * waitTimeout)
	defer cancel()
	writer := c.dial(t, func(cfg *core.Config) { configure(cfg); cfg.Namespace = "runs" })

	receivedBefore := c.receivedBytes(t)
	readBefore := c.bytesRead(t)
	_, sentBefore := ioCounts(t, os.Getpid())
	w, err := writer.Create(ctx, []byte(key))
	require.NoError(t, err)
	_, err = w.Write(checkpoint)
	require.NoError(t, err)
	_, sent := ioCounts(t, os.Getpid())
	read := c.bytesRead(t)
	traffic := saveTraffic{
		received:    map[string]float64{},
		writerSent:  (sent - sentBefore) / size,
		partnerRead: min(read[0]-readBefore[0], read[1]-readBefore[1]) / size,
	}
	require.NoError(t, w.Close())
	for transport, n := range c.receivedBytes(t) {
		traffic.received[transport] = (n - receivedBefore[transport]) / size
	}
	t.Logf("%s: %+v", key, traffic)

	reader := c.dial(t, func(cfg *core.Config) { onOtherHost(cfg); cfg.Namespace = "runs" })
	got, err := reader.Get(ctx, []byte(key))
	require.NoError(t, err)
	require.True(t, bytes.Equal(checkpoint, got.Data), "the cluster has other contents")
	require.NoError(t, writer.Flush(ctx, nil, nil))
	uploaded, err := os.ReadFile(filepath.Join(c.origin, key))
	require.NoError(t, err)
	require.True(t, bytes.Equal(checkpoint, uploaded), "the origin has other contents")
	return traffic
}

var receivedBytesMetric = regexp.MustCompile(
	`^kvd_piece_received_bytes_total\{namespace="runs",transport="(\w+)"\} (\S+)`)

func (c checkpointCluster) receivedBytes(t *testing.T) map[string]float64 {
	total := map[string]float64{}
	for _, n := range c.Nodes() {
		for transport, count := range metrics(t, n.Metrics, receivedBytesMetric) {
			total[transport] += count
		}
	}
	return total
}

// bytesRead returns what read(2) has returned to each node.
func (c checkpointCluster) bytesRead(t *testing.T) (counts []float64) {
	for _, n := range c.Nodes() {
		read, _ := ioCounts(t, n.PID())
		counts = append(counts, read)
	}
	return counts
}

// ioCounts returns the bytes that a process has read and written with system calls; see proc_pid_io(5).
func ioCounts(t *testing.T, pid int) (read, written float64) {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/io", pid))
	require.NoError(t, err)
	_, err = fmt.Sscanf(string(text), "rchar: %f\nwchar: %f", &read, &written)
	require.NoError(t, err)
	return read, written
}
