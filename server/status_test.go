package server

import (
	"context"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/server/web"
)

// testWeb is an HTTP server on the virtual network.
type testWeb struct {
	*web.Server
	t    *testing.T
	addr string
}

func startWeb(t *testing.T, pprof bool) testWeb {
	addr := freeAddrs(t, 1)[0]
	l, err := virtualNet.Listen("tcp", addr)
	require.NoError(t, err)
	s := web.Serve(l, web.Config{Pprof: pprof, Logger: testLogger(t)})
	t.Cleanup(func() { _ = s.Close() })
	return testWeb{s, t, addr}
}

// get requests the path, checks that the response has the given status code and returns the body.
func (w testWeb) get(path string, code int) []byte {
	w.t.Helper()
	browser := http.Client{Transport: &http.Transport{
		DisableKeepAlives: true,
		DialContext:       func(ctx context.Context, _, addr string) (net.Conn, error) { return testDial(ctx, addr) },
	}}
	resp, err := browser.Get("http://" + w.addr + path)
	require.NoError(w.t, err)
	defer func() { _ = resp.Body.Close() }()
	body, err := io.ReadAll(resp.Body)
	require.NoError(w.t, err)
	require.Equal(w.t, code, resp.StatusCode, "%s: %s", path, body)
	return body
}

func TestHTTPProbes(t *testing.T) {
	virtual(t, func(t *testing.T) {
		w, profiled := startWeb(t, false), startWeb(t, true)
		w.get("/", http.StatusOK)
		w.get("/healthz", http.StatusOK)
		w.get("/readyz", http.StatusServiceUnavailable)

		c := startAlone(t, 1)
		w.SetNode(c.nodes[0])
		profiled.SetNode(c.nodes[0])
		w.get("/readyz", http.StatusOK)
		w.get("/debug/pprof/", http.StatusNotFound)
		profiled.get("/debug/pprof/", http.StatusOK)

		c.stopNode(0)
		w.get("/healthz", http.StatusOK)
		w.get("/readyz", http.StatusServiceUnavailable)
		w.get("/metrics", http.StatusOK) // must not touch closed storage
		w.get("/api/status", http.StatusOK)
	})
}

func TestReadyOnceCaughtUp(t *testing.T) {
	virtual(t, func(t *testing.T) {
		const shards = 4
		c := startCluster(t, 3, shards)
		ctx := context.Background()
		ready := func() bool { return c.nodes[2].CheckReady(ctx) == nil }
		old := c.nodes[2].cluster.Members.NodeID()
		c.stopNode(2)
		require.NoError(t, os.RemoveAll(c.cfgs[2].DataDir))
		c.mustStart(2)
		within(t, time.Minute, "the new member to be ready", ready)
		for shard := uint32(1); shard <= shards; shard++ {
			voters := c.nodes[c.leaderOf(shard)].store.Replicas.Get(shard).Report().GetVoters()
			require.Contains(t, voters, c.nodes[2].cluster.Members.NodeID())
			require.NotContains(t, voters, old)
		}

		c.stopNode(0)
		c.stopNode(1)
		require.True(t, ready(), "the failure of other nodes must not matter any more")
	})
}

func TestHTTPIdleConnections(t *testing.T) {
	virtual(t, func(t *testing.T) {
		w, start := startWeb(t, false), time.Now()
		conns := make([]net.Conn, 300)
		for i := range conns {
			var err error
			conns[i], err = testDial(t.Context(), w.addr)
			require.NoError(t, err)
		}
		w.get("/healthz", http.StatusOK)
		_, _ = io.ReadAll(conns[0])
		require.Zero(t, time.Since(start), "a flood displaces its own connections and does not delay probes")
		for _, c := range conns {
			_, _ = io.ReadAll(c) // returns when the server's timeout closes the connection
		}
	})
}

func TestStatusAPI(t *testing.T) {
	withLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *largeFixture) {
		for _, n := range c.nodes {
			n.RecordActivity()
		}
		w := startWeb(t, false)
		w.SetNode(c.nodes[0])
		var page struct {
			Health     health.Report
			Clients    []struct{ Name, Fallback string }
			Namespaces []struct {
				Clients, Fallbacks int
				Rates              struct{ RPC, Written float64 }
			}
		}
		refresh := func() {
			<-time.After(5 * time.Second)
			require.NoError(t, json.Unmarshal(w.get("/api/status", http.StatusOK), &page))
		}
		c.cfg.ClientName, c.cfg.Transport = "wants-rdma", "verbs"
		sdk := c.dial()
		_, err := sdk.Put(ctx, c.key, randomValue(5000))
		require.NoError(t, err)
		_, err = sdk.Get(ctx, c.key)
		require.NoError(t, err)
		refresh()
		require.Equal(t, health.Healthy, page.Health.Verdict, page.Health.Reasons)
		ns := page.Namespaces[0]
		require.Equal(t, 2, ns.Clients)
		require.Equal(t, 1, ns.Fallbacks)
		require.InEpsilon(t, 500, ns.Rates.Written, 0.1, "rates cover ten seconds")
		require.InEpsilon(t, 500, ns.Rates.RPC, 0.1)
		require.Equal(t, "wants-rdma", page.Clients[0].Name)
		require.True(t, strings.HasPrefix(page.Clients[0].Fallback, "verbs"))

		for i, want := range []health.Verdict{health.Degraded, health.Unavailable} {
			c.stopNode(i + 1)
			refresh()
			require.Equal(t, want, page.Health.Verdict)
		}
	})
}
