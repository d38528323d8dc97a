package web_test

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
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/server/web"
)

// testWeb is an HTTP server on the virtual network.
type testWeb struct {
	*web.Server
	t     *testing.T
	addr  string
	token string // sent with each request, if set
}

func startWeb(t *testing.T, pprof bool) testWeb {
	addr := servertest.FreeAddrs(t, 1)[0]
	l, err := servertest.Network().Listen("tcp", addr)
	require.NoError(t, err)
	s := web.Serve(l, web.Config{Pprof: pprof, Logger: servertest.Logger(t)})
	t.Cleanup(func() { _ = s.Close() })
	return testWeb{Server: s, t: t, addr: addr}
}

// get requests the path, checks that the response has the given status code and returns the body.
func (w testWeb) get(path string, code int) []byte {
	w.t.Helper()
	browser := http.Client{Transport: &http.Transport{
		DisableKeepAlives: true,
		DialContext:       func(ctx context.Context, _, addr string) (net.Conn, error) { return servertest.Dial(ctx, addr) },
	}}
	req, err := http.NewRequest(http.MethodGet, "http://"+w.addr+path, nil)
	require.NoError(w.t, err)
	if w.token != "" {
		req.Header.Set("Authorization", "Bearer "+w.token)
	}
	resp, err := browser.Do(req)
	require.NoError(w.t, err)
	defer func() { _ = resp.Body.Close() }()
	body, err := io.ReadAll(resp.Body)
	require.NoError(w.t, err)
	require.Equal(w.t, code, resp.StatusCode, "%s: %s", path, body)
	return body
}

func TestHTTPProbes(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		w, profiled := startWeb(t, false), startWeb(t, true)
		w.get("/", http.StatusOK)
		w.get("/healthz", http.StatusOK)
		w.get("/readyz", http.StatusServiceUnavailable)

		c := servertest.StartAlone(t, 1)
		w.SetNode(c.Nodes[0])
		profiled.SetNode(c.Nodes[0])
		w.get("/readyz", http.StatusOK)
		w.get("/debug/pprof/", http.StatusNotFound)
		profiled.get("/debug/pprof/", http.StatusOK)

		c.StopNode(0)
		w.get("/healthz", http.StatusOK)
		w.get("/readyz", http.StatusServiceUnavailable)
		w.get("/metrics", http.StatusOK) // must not touch closed storage
		w.get("/api/status", http.StatusOK)
	})
}

func TestReadyOnceCaughtUp(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		const shards = 4
		c := servertest.Start(t, 3, shards)
		ctx := context.Background()
		ready := func() bool { return c.Nodes[2].CheckReady(ctx) == nil }
		old := c.Nodes[2].Cluster.Members.NodeID()
		c.StopNode(2)
		require.NoError(t, os.RemoveAll(c.Configs[2].DataDir))
		c.MustStart(2)
		servertest.Within(t, time.Minute, "the new member to be ready", ready)
		for shard := uint32(1); shard <= shards; shard++ {
			voters := c.Nodes[c.LeaderOf(shard)].Store.Replicas.Get(shard).Report().GetVoters()
			require.Contains(t, voters, c.Nodes[2].Cluster.Members.NodeID())
			require.NotContains(t, voters, old)
		}

		c.StopNode(0)
		c.StopNode(1)
		require.True(t, ready(), "the failure of other nodes must not matter any more")
	})
}

func TestHTTPIdleConnections(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		w, start := startWeb(t, false), time.Now()
		conns := make([]net.Conn, 300)
		for i := range conns {
			var err error
			conns[i], err = servertest.Dial(t.Context(), w.addr)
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
	servertest.WithLargeValues(t, 3, func(t *testing.T, ctx context.Context, c *servertest.LargeValueFixture) {
		for _, n := range c.Nodes {
			n.RecordActivity()
		}
		w := startWeb(t, false)
		w.SetNode(c.Nodes[0])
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
		c.ClientConfig.ClientName, c.ClientConfig.Transport = "wants-rdma", "verbs"
		sdk := c.Dial()
		_, err := sdk.Put(ctx, c.Key, servertest.RandomValue(5000))
		require.NoError(t, err)
		_, err = sdk.Get(ctx, c.Key)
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
			c.StopNode(i + 1)
			refresh()
			require.Equal(t, want, page.Health.Verdict)
		}
	})
}
