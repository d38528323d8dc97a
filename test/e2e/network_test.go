//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"net"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// onlyFirstNode configures a client so that it can open gRPC connections only to node 1.
func (c *cluster) onlyFirstNode(cfg *core.Config) {
	cfg.Endpoints = c.Endpoints()[:1]
	cfg.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
		if addr != c.Node(1).Address {
			return nil, syscall.EHOSTUNREACH
		}
		return new(net.Dialer).DialContext(ctx, "tcp", addr)
	}
}

func TestRelayCacheNamespace(t *testing.T) {
	testutil.Slow(t)
	c := newDatasetCluster(t)
	cl := c.dial(t, func(cfg *core.Config) {
		c.onlyFirstNode(cfg)
		cfg.Namespace = "train"
	})
	for range 2 { // The first pass reads from the origin, the second from memory.
		for i := range datasetSamples {
			v, err := cl.Get(t.Context(), fmt.Append(nil, i))
			require.NoError(t, err)
			require.Len(t, v.Data, 100<<10)
		}
	}
	_, err := c.admin(t).Evict(t.Context(), "train", admin.EvictOptions{})
	require.NoError(t, err)
	warmed, err := cl.Warm(t.Context(), nil, kvd.WarmOptions{})
	require.NoError(t, err)
	require.EqualValues(t, datasetSamples, warmed.Objects)
}

func TestRelay(t *testing.T) {
	testutil.Slow(t)
	s := newCluster(t, devcluster.Config{})
	token, _ := s.token(t, "user", "default:read,write")
	dial := func(transport string) *core.Client {
		return s.dial(t, func(cfg *core.Config) {
			s.onlyFirstNode(cfg)
			cfg.Token = readFile(t, token)
			cfg.Transport = transport
		})
	}
	// This client can read the memory of node 1 only, so it cannot check the leader's term with a
	// quorum.
	cl := dial("auto")
	checkValues(t, cl, fill(t, cl, "relayed", 60, 100))
	readLarge(t, dial("grpc"), "grpc", writeLarge(t, cl))
}

// TestAddressFamilies restarts a cluster with each form of host address in all of its address
// flags.
func TestAddressFamilies(t *testing.T) {
	testutil.Slow(t)
	l, err := net.Listen("tcp", "[::1]:0")
	if err != nil {
		t.Skip("IPv6 is not available:", err)
	}
	require.NoError(t, l.Close())
	c := newCluster(t, devcluster.Config{Hosts: []string{"::1", "::1", "::1"}})
	values := fill(t, c.dial(t, nil), "moved", 20, 100)
	for _, hosts := range []struct{ listen, advertise string }{
		{"[::1]", "[::1]"}, {"localhost", "localhost"}, {"", "[::1]"}, {"0.0.0.0", "127.0.0.1"},
	} {
		t.Logf("%+v", hosts)
		public := strings.NewReplacer("[::1]", hosts.advertise).Replace
		endpoints := public(strings.Join(c.Endpoints(), ","))
		require.NoError(t, c.Stop(t.Context()))
		for _, n := range c.Nodes() {
			extra := []string{"--advertise", hosts.advertise, "--tcp-advertise", hosts.advertise, "--join", endpoints}
			for i, arg := range n.Args() {
				if strings.HasSuffix(arg, "-listen") {
					extra = append(extra, arg, strings.Replace(n.Args()[i+1], "[::1]", hosts.listen, 1))
				}
			}
			require.NoError(t, n.Start(extra...))
		}
		await(t, "the cluster is healthy", func() error {
			if r := c.kvctl(t, "--endpoints", endpoints, "cluster", "health"); r.code != 0 {
				return fmt.Errorf("%s", r.text())
			}
			return nil
		})
		cl := c.dial(t, func(cfg *core.Config) { cfg.Endpoints, cfg.Transport = strings.Split(endpoints, ","), "tcp" })
		cl.ConnectAll(t.Context())
		await(t, "every node is read over tcp", func() error {
			for _, p := range cl.Stats().Peers {
				if p.Transport != "tcp" {
					return fmt.Errorf("%+v", p)
				}
			}
			return nil
		})
		checkValues(t, cl, values)
		require.NoError(t, cl.Close())
		resp, err := creds.HTTPClient().Get(public(c.Node(1).StatusPage()))
		require.NoError(t, err)
		require.NoError(t, resp.Body.Close())
	}
}

// A node that restarts with a changed setting must either apply or reject the new value.
func TestChangedSettings(t *testing.T) {
	testutil.Slow(t)
	c := newCluster(t, devcluster.Config{Nodes: 1})
	values := fill(t, c.dial(t, nil), "kept", 10, 2<<20)
	require.NoError(t, c.Stop(t.Context()))
	for flag, value := range map[string]string{"--shards": "128", "--replication": "5"} {
		command{bin: kvdBin, args: withFlags(c.Node(1).Args(), flag, value)}.run(t).startFailed(t, 2, flag)
	}

	c.restart(t, 1, "--arena-size", "16MiB", "--max-inline-size", "64KiB", "--transports", "tcp", "--zone", "east")
	cl := c.dial(t, nil)
	checkValues(t, cl, values)
	checkValues(t, cl, fill(t, cl, "new", 2, 200<<10))
	await(t, "the new zone is recorded", func() error {
		if r := c.kvctl(t, "cluster", "members", "-o", "wide"); !strings.Contains(r.stdout, "east") {
			return fmt.Errorf("%s", r.text())
		}
		return nil
	})
	nodes, err := c.admin(t).Status(t.Context())
	require.NoError(t, err)
	require.Equal(t, []string{"tcp"}, nodes[0].Status.GetTransports())
	require.EqualValues(t, 16<<20, nodes[0].Status.GetArena().GetLimitBytes())
	require.Equal(t, "65536", nodes[0].Status.GetSharedSettings()["max-inline-size"])
}
