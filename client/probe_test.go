package client

import (
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/test/testutil"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/tcp"
)

func startTwoTransports(t *testing.T, edit func(*Config)) *fixture {
	dir := t.TempDir()
	f := &fixture{fakeCluster: newFakeCluster(t, fakeOptions{nodes: 3, shards: 2, targets: func(n *fakeNode) []rdma.Provider {
		return []rdma.Provider{&shm.Provider{SocketPath: filepath.Join(dir, fmt.Sprint(n.id))}, tcp.Provider{}}
	}})}
	f.c = f.dial(t, nil, func(cfg *Config) {
		cfg.Providers = []rdma.Provider{&shm.Provider{}, tcp.Provider{}}
		if edit != nil {
			edit(cfg)
		}
	})
	f.ready(t)
	return f
}

// Probing measures every transport without affecting the connections that gets use.
func TestProbeTransports(t *testing.T) {
	f := startTwoTransports(t, nil)
	f.put("key", "value")
	served := func() (n uint64) {
		for _, node := range f.nodes {
			for _, target := range node.real.targets {
				n += target.Stats().Reads
			}
		}
		return n
	}
	before := served()
	list := f.c.ProbeTransports(ctxFor(t, time.Minute), 100)
	require.Len(t, list, 3)
	for i, e := range list {
		require.NoError(t, e.Err)
		require.Equal(t, uint64(i+1), e.NodeID)
		require.Equal(t, f.nodes[i].addr, e.Address)
		require.True(t, e.SameHost)
		require.Equal(t, "shm", e.Transport)
		require.Len(t, e.Results, 3)
		for j, want := range []struct {
			transport    string
			confidential bool
			reads        int
		}{{"shm", true, 100}, {"tcp", false, 100}, {"grpc", false, 10}} {
			result := e.Results[j]
			require.Equal(t, want.transport, result.Transport)
			require.True(t, result.Usable, result.Detail)
			require.Equal(t, "none", result.Reason)
			require.Equal(t, want.confidential, result.Confidential)
			require.Equal(t, want.reads, result.Reads)
			require.Positive(t, result.P50)
			require.GreaterOrEqual(t, result.P99, result.P50)
		}
	}
	require.Equal(t, uint64(3*110), served()-before, "READs served over tcp")
	require.Zero(t, f.c.Stats().TotalReads(), "probes must not be counted in Stats")
	f.want(t, "key", "value")
	for _, p := range f.c.Stats().Peers {
		require.Equal(t, "shm", p.Transport)
		require.EqualValues(t, 1, p.Connections)
	}
}

// ProbeTransports explains why each unusable transport cannot be used.
func TestProbeTransportsUnusable(t *testing.T) {
	result := func(e NodeProbe, transport string) ProbeResult {
		for _, tr := range e.Results {
			if tr.Transport == transport {
				return tr
			}
		}
		t.Fatalf("no result for %s", transport)
		return ProbeResult{}
	}
	t.Run("another host", func(t *testing.T) {
		f := startTwoTransports(t, func(cfg *Config) { cfg.HostID = "elsewhere" })
		e := f.c.ProbeTransports(ctxFor(t, time.Minute), 1)[0]
		require.False(t, e.SameHost)
		require.Equal(t, "tcp", e.Transport)
		require.Equal(t, "another_host", result(e, "shm").Reason)
		require.True(t, result(e, "tcp").Usable)
	})
	runVirtual(t, "not served, refused, dead", func(t *testing.T) {
		f := start(t, fakeOptions{}, netOptions{}, func(cfg *Config) {
			cfg.Providers = append(cfg.Providers, tcp.Provider{})
		})
		f.locked(func() { f.nodes[1].refuse = 1 << 20 })
		f.nodes[2].kill()
		testutil.Eventually(t, "the dead node's session ends", func() bool { return len(f.c.liveSessions()) == 2 && f.c.sessionOf(3) == nil })
		list := f.c.ProbeTransports(ctxFor(t, time.Minute), 1)
		require.Equal(t, "not_served", result(list[0], "tcp").Reason)
		require.True(t, result(list[0], "fake").Usable)
		refused := result(list[1], "fake")
		require.False(t, refused.Usable)
		require.NotEmpty(t, refused.Detail)
		require.True(t, result(list[1], "grpc").Usable)
		require.Error(t, list[2].Err)
		require.Empty(t, list[2].Results)
	})
	t.Run("TLS required", func(t *testing.T) {
		f := startTwoTransports(t, nil)
		// The fake cluster has no TLS, so set RequireTLS only after the sessions are open.
		c := &Client{cfg: f.c.cfg, steady: f.c.steady, transports: f.c.transports}
		c.cfg.RequireTLS = true
		tried := c.probeTransport(ctxFor(t, time.Minute), f.c.liveSessions()[0], 1, c.transports[1], 1)
		require.Equal(t, "tcp", tried.Transport)
		require.Equal(t, "plaintext", tried.Reason)
	})
	runVirtual(t, "two-sided namespace", func(t *testing.T) {
		f := start(t, fakeOptions{twoSided: true}, netOptions{}, nil)
		e := f.c.ProbeTransports(ctxFor(t, time.Minute), 1)[0]
		require.Equal(t, "two_sided", result(e, "fake").Reason)
		require.True(t, result(e, "grpc").Usable)
	})
}
