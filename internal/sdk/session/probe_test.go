package session

import (
	"fmt"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func startTwoTransports(t *testing.T, edit func(*Config)) *fixture {
	dir := t.TempDir()
	f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{
		Nodes:  3,
		Shards: 2,
		Targets: func(n *clienttest.Node) []rdma.Provider {
			return []rdma.Provider{&shm.Provider{SocketPath: filepath.Join(dir, fmt.Sprint(n.ID))}, tcp.Provider{}}
		},
	})}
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
	served := func() (n uint64) {
		for _, node := range f.Nodes {
			for _, target := range node.Real.Targets {
				n += target.Stats().Reads
			}
		}
		return n
	}
	before := served()
	list := f.c.ProbeTransports(t.Context(), 100)
	require.Len(t, list, 3)
	for i, e := range list {
		require.Empty(t, e.Error)
		require.Equal(t, uint64(i+1), e.ID)
		require.Equal(t, f.Nodes[i].Addr, e.Address)
		require.True(t, e.SameHost)
		require.Equal(t, "shm", e.Transport)
		require.Len(t, e.Paths, 3)
		for j, want := range []struct {
			transport    string
			confidential bool
			reads        int
		}{
			{transport: "shm", confidential: true, reads: 100},
			{transport: "tcp", confidential: false, reads: 100},
			{transport: "grpc", confidential: false, reads: 10},
		} {
			result := e.Paths[j]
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
	for _, p := range f.c.Stats().Peers {
		require.Equal(t, "shm", p.Transport)
		require.EqualValues(t, 1, p.Connections)
	}
}

// ProbeTransports explains why each unusable transport cannot be used.
func TestProbeTransportsUnusable(t *testing.T) {
	result := func(e NodeProbe, transport string) ProbeResult {
		for _, tr := range e.Paths {
			if tr.Transport == transport {
				return tr
			}
		}
		t.Fatalf("no result for %s", transport)
		return ProbeResult{}
	}
	t.Run("another host", func(t *testing.T) {
		f := startTwoTransports(t, func(cfg *Config) { cfg.HostID = "elsewhere" })
		e := f.c.ProbeTransports(t.Context(), 1)[0]
		require.False(t, e.SameHost)
		require.Equal(t, "tcp", e.Transport)
		require.Equal(t, "another_host", result(e, "shm").Reason)
		require.True(t, result(e, "tcp").Usable)
	})
	runVirtual(t, "not served, refused, dead", func(t *testing.T) {
		f := start(t, clienttest.Options{}, func(cfg *Config) {
			cfg.Providers = append(cfg.Providers, tcp.Provider{})
		})
		f.Locked(func() { f.Nodes[1].Refuse = 1 << 20 })
		f.Nodes[2].Kill()
		testutil.Eventually(t, "the dead node's session ends", func() bool {
			return len(f.c.Members.Sessions()) == 2 && f.c.Members.Session(3) == nil
		})
		list := f.c.ProbeTransports(t.Context(), 1)
		require.Equal(t, "not_served", result(list[0], "tcp").Reason)
		require.True(t, result(list[0], "fake").Usable)
		refused := result(list[1], "fake")
		require.False(t, refused.Usable)
		require.NotEmpty(t, refused.Detail)
		require.True(t, result(list[1], "grpc").Usable)
		require.NotEmpty(t, list[2].Error)
		require.Empty(t, list[2].Paths)
	})
	t.Run("TLS required", func(t *testing.T) {
		f := startTwoTransports(t, nil)
		// The fake cluster has no TLS, so set RequireTLS only after the sessions are open.
		c := newCluster(f.c.cfg, nil)
		c.Transports.list = f.c.Transports.list
		c.cfg.RequireTLS = true
		tried := c.connector.probeTransport(t.Context(), f.c.Members.Sessions()[0], 1, c.Transports.list[1], 1)
		require.Equal(t, "tcp", tried.Transport)
		require.Equal(t, "plaintext", tried.Reason)
	})
	runVirtual(t, "two-sided namespace", func(t *testing.T) {
		f := start(t, clienttest.Options{TwoSided: true}, nil)
		e := f.c.ProbeTransports(t.Context(), 1)[0]
		require.Equal(t, "two_sided", result(e, "fake").Reason)
		require.True(t, result(e, "grpc").Usable)
	})
}
