//go:build rdmaguest

package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/ops/doctor"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/storage/layout"
)

// These tests need a guest without devices; run them with make test-rails.

const (
	railCount = 4
	// nodeDevices holds the device files of the nodes' ports. Each side sees only its own devices,
	// as if it were a host of its own.
	nodeDevices = "/dev/infiniband-node"
)

// A cable is an isolated rail: a veth pair with a Soft-RoCE device at each end.
type cable struct{ client, node cableEnd }

type cableEnd struct{ netdev, device, address, mac string }

// newCables creates the rails. address returns the address and netmask of host 1 (the client) or 2
// (the node) on a rail, and nodePort the position of the node's device on it.
func newCables(t *testing.T, address func(host, rail int) string, nodePort func(rail int) int) []cable {
	run := func(format string, args ...any) {
		t.Helper()
		argv := strings.Fields(fmt.Sprintf(format, args...))
		runTool(t, argv[0], argv[1:]...)
	}
	// Both ends are local, so the kernel must be made to send through the cables.
	for name, value := range map[string]string{"accept_local": "1", "rp_filter": "0", "arp_ignore": "1"} {
		require.NoError(t, os.WriteFile("/proc/sys/net/ipv4/conf/all/"+name, []byte(value), 0))
	}
	// With IPv6, a client could evade cable.silence by falling back to link-local GIDs.
	require.NoError(t, os.WriteFile("/proc/sys/net/ipv6/conf/default/disable_ipv6", []byte("1"), 0))
	run("ip rule add pref 100 lookup local")
	run("ip rule del pref 0")
	run("ip rule add pref 20 iif lo to 10.0.0.0/8 lookup 200")
	require.NoError(t, os.MkdirAll(nodeDevices, 0o755))
	t.Cleanup(func() {
		run("ip rule del pref 20")
		run("ip rule add pref 0 lookup local")
		run("ip rule del pref 100")
		require.NoError(t, os.RemoveAll(nodeDevices))
	})

	var cables []cable
	for rail := range railCount {
		end := func(name string, host, port int) cableEnd {
			return cableEnd{
				netdev: fmt.Sprint(name, rail), device: fmt.Sprint("rxe_", name, port),
				address: address(host, rail), mac: fmt.Sprintf("02:00:00:00:%02x:%02x", host, rail),
			}
		}
		c := cable{client: end("client", 1, rail), node: end("node", 2, nodePort(rail))}
		run("ip link add %s type veth peer name %s", c.client.netdev, c.node.netdev)
		t.Cleanup(func() { run("ip link del %s", c.client.netdev) })
		for _, e := range []cableEnd{c.client, c.node} {
			run("ip link set %s address %s mtu 4200 up", e.netdev, e.mac)
			run("ip addr add %s dev %s", e.address, e.netdev)
			run("ip route append 10.0.0.0/8 dev %s src %s table 200", e.netdev, e.ip())
			run("rdma link add %s type rxe netdev %s", e.device, e.netdev)
			t.Cleanup(func() { run("rdma link delete %s", e.device) })
		}
		c.restore(t)
		file := deviceFile(t, c.node.device)
		require.NoError(t, os.Rename(filepath.Join("/dev/infiniband", file), filepath.Join(nodeDevices, file)))
		cables = append(cables, c)
	}
	return cables
}

func deviceFile(t *testing.T, device string) string {
	names, err := filepath.Glob("/sys/class/infiniband_verbs/uverbs*/ibdev")
	require.NoError(t, err)
	for _, name := range names {
		if b, _ := os.ReadFile(name); strings.TrimSpace(string(b)) == device {
			return filepath.Base(filepath.Dir(name))
		}
	}
	require.FailNow(t, "no device file for "+device)
	return ""
}

func (e cableEnd) ip() string {
	ip, _, _ := strings.Cut(e.address, "/")
	return ip
}

// silence makes the rail drop the client's packets while both ports stay active.
func (c cable) silence(t *testing.T) {
	runTool(t, "ip", "neigh", "replace", c.node.ip(), "lladdr", "02:ff:ff:ff:ff:ff", "dev", c.client.netdev)
}

func (c cable) restore(t *testing.T) {
	runTool(t, "ip", "neigh", "replace", c.node.ip(), "lladdr", c.node.mac, "dev", c.client.netdev)
	runTool(t, "ip", "neigh", "replace", c.client.ip(), "lladdr", c.client.mac, "dev", c.node.netdev)
}

// received returns the bytes that the client's end of each cable receives during f.
func received(t *testing.T, cables []cable, f func()) []int {
	total := func(c cable) int {
		b, err := os.ReadFile("/sys/class/net/" + c.client.netdev + "/statistics/rx_bytes")
		require.NoError(t, err)
		n, err := strconv.Atoi(strings.TrimSpace(string(b)))
		require.NoError(t, err)
		return n
	}
	bytes := make([]int, len(cables))
	for i, c := range cables {
		bytes[i] = -total(c)
	}
	f()
	for i, c := range cables {
		bytes[i] += total(c)
	}
	return bytes
}

// railsConfig describes one node that sees only the devices at its end of the cables.
func railsConfig(t *testing.T) devcluster.Config {
	wrapper := filepath.Join(tempDir(t), "kvd")
	script := fmt.Sprintf(
		"#!/usr/bin/sh\nexec unshare -m sh -c 'mount --bind %s /dev/infiniband && exec %s \"$@\"' kvd \"$@\"\n",
		nodeDevices, kvdBin)
	require.NoError(t, os.WriteFile(wrapper, []byte(script), 0o755))
	return devcluster.Config{Binary: wrapper, Nodes: 1, Args: []string{
		"--transports", "verbs,tcp", "--tick", "200ms", "--require-rdma", "--replication", "1",
	}}
}

// requireRails checks that kvctl doctor connects over exactly the given cables.
func requireRails(t *testing.T, c *cluster, cables []cable) doctor.Report {
	args := []string{"--timeout", "100s", "--connect-timeout", "30s", "-o", "json", "doctor", "--reads", "10"}
	r := doctorReport(t, command{bin: kvctlBin, args: args, env: c.env(), limit: 2 * time.Minute}.run(t))
	node := r.Cluster.Nodes[0]
	require.Equal(t, "verbs", node.Transport, node.Reason)
	path := pathBy(t, node, "verbs")
	var want, got []string
	for _, c := range cables {
		want = append(want, c.client.device+" "+c.node.device)
	}
	for _, rail := range path.Rails {
		got = append(got, rail.Device+" "+rail.RemoteDevice)
	}
	require.Equal(t, want, got, "%+v", path)
	require.Equal(t, len(cables) < railCount, path.RailError != "", path.RailError)
	return r
}

// TestRailsBySubnet pairs rails that have a subnet each, on hosts whose devices are in opposite
// order.
func TestRailsBySubnet(t *testing.T) {
	cables := newCables(t,
		func(host, rail int) string { return fmt.Sprintf("10.%d.0.%d/24", rail, host) },
		func(rail int) int { return railCount - 1 - rail })
	requireRails(t, newCluster(t, railsConfig(t)), cables)
}

// TestRailsByPosition uses addresses that say nothing about the rails.
func TestRailsByPosition(t *testing.T) {
	cables := newCables(t,
		func(host, rail int) string { return fmt.Sprintf("10.0.%d.%d/8", host, rail+1) },
		func(rail int) int { return rail })
	c := newCachedDir(t, railsConfig(t))
	requireRails(t, c.cluster, cables)
	cl := c.readOneSided(t, func(cfg *core.Config) {
		overVerbs(cfg)
		cfg.StallTimeout = waitTimeout
	})
	// awaitStriped waits until one chunk arrives in about equal parts on all rails.
	awaitStriped := func(t *testing.T) {
		await(t, "a chunk is striped over all rails", func() error {
			bytes := received(t, cables, func() {
				_, err := cl.Get(t.Context(), c.keys[0])
				require.NoError(t, err)
			})
			for _, n := range bytes {
				if n < layout.ChunkSize/railCount*9/10 {
					return fmt.Errorf("bytes per rail: %v", bytes)
				}
			}
			t.Logf("bytes per rail: %v", bytes)
			return nil
		})
	}

	t.Run("striping", awaitStriped)
	t.Run("rail lost and regained", func(t *testing.T) {
		connections := cl.Stats().Peers[0].Connections
		cables[3].silence(t)
		c.epoch(t, cl) // meets the silent rail with READs in flight
		await(t, "reads are one-sided on three rails", func() error {
			if n := c.epoch(t, cl); n.Resident < cachedChunks-1 {
				return fmt.Errorf("%+v", n)
			}
			return nil
		})
		report := requireRails(t, c.cluster, cables[:3])
		require.False(t, report.Healthy)
		cables[3].restore(t)
		awaitStriped(t)
		require.Equal(t, connections, cl.Stats().Peers[0].Connections, "the connection must survive")
	})
	t.Run("Python on a chosen device", func(t *testing.T) {
		const chosen, dataset = 2, 70_000
		bytes := received(t, cables, func() {
			c.readFromPython(t, "KVD_RDMA_DEVICES="+cables[chosen].client.device)
		})
		for rail, n := range bytes {
			require.Equal(t, rail == chosen, n > dataset, "bytes per rail: %v", bytes)
		}
	})
}
