//go:build e2e

package e2e

import (
	"bytes"
	"crypto/tls"
	"encoding/binary"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// http2Preface begins every gRPC connection.
const http2Preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

// hostileBytes returns a random malformed request.
func hostileBytes(rng *rand.Rand) []byte {
	noise := make([]byte, 1+rng.IntN(8<<10))
	for i := range noise {
		noise[i] = byte(rng.Uint32())
	}
	switch rng.IntN(7) {
	case 0:
		return nil // Connect without sending anything.
	case 1:
		return noise[:1+rng.IntN(min(16, len(noise)))]
	case 2:
		return append([]byte(http2Preface), noise...)
	case 3: // huge length prefix
		return append(binary.LittleEndian.AppendUint32(nil, 0xffffffff), noise...)
	case 4:
		return append([]byte("GET /metrics HTTP/1.1\r\nHost: x\r\nContent-Length: 99999999\r\n\r\n"), noise...)
	case 5:
		return bytes.Repeat([]byte{0}, len(noise))
	default:
		return noise
	}
}

// TestHostileBytes sends garbage to every socket of every node. The nodes must keep serving other
// clients without flooding their logs.
func TestHostileBytes(t *testing.T) {
	testutil.Slow(t)
	c := newCluster(t, devcluster.Config{})
	values := fill(t, c.dial(t, nil), "hostile", 40, 1500)
	clients := []*core.Client{
		c.dial(t, overTransport("shm")), c.dial(t, overTransport("tcp")), c.dial(t, overTransport(kvd.TransportGRPC)),
	}
	for _, cl := range clients[:2] {
		warmUp(t, cl, values)
	}
	stop := keepReading(t, values, clients...)
	var logged []int
	for _, n := range c.Nodes() {
		logged = append(logged, len(c.logOf(t, n.ID)))
	}
	seed := testutil.Seed(t)
	const rounds = 40
	var wg sync.WaitGroup
	for i, n := range c.Nodes() {
		for j, target := range c.sockets(t, n) {
			rng := rand.New(rand.NewPCG(seed, uint64(i*10+j)))
			wg.Go(func() {
				var open []net.Conn
				for range rounds {
					conn, err := net.DialTimeout(target.network, target.addr, 5*time.Second)
					if err != nil {
						t.Errorf("%s %s: %v", target.network, target.addr, err)
						return
					}
					_ = conn.SetDeadline(time.Now().Add(500 * time.Millisecond))
					if target.network == "tcp" && rng.IntN(2) == 0 {
						conn = insideTLS(conn)
					}
					_, _ = conn.Write(hostileBytes(rng)) // The node may close the connection.
					if rng.IntN(3) == 0 {
						_, _ = io.CopyN(io.Discard, conn, 64)
					}
					if rng.IntN(2) == 0 {
						open = append(open, conn) // Leave the connection idle.
						continue
					}
					if tc, ok := conn.(*net.TCPConn); ok && rng.IntN(2) == 0 {
						_ = tc.SetLinger(0) // Close with a TCP reset.
					}
					_ = conn.Close()
				}
				for _, conn := range open {
					_ = conn.Close()
				}
			})
		}
	}
	wg.Wait()
	gets := stop()
	for i, n := range c.Nodes() {
		require.True(t, n.Running(), "node %d", n.ID)
		grown := len(c.logOf(t, n.ID)) - logged[i]
		require.Less(t, grown, 256<<10, "node %d logged %d bytes about %d connections", n.ID, grown, 4*rounds)
	}
	for _, cl := range clients {
		checkValues(t, cl, values)
	}
	require.Zero(t, c.kvctl(t, "put", "hostile/after", "x").code)
	t.Logf("%d concurrent gets succeeded", gets)
}

// insideTLS lets garbage reach the protocols behind the handshake, which anyone can complete.
func insideTLS(conn net.Conn) net.Conn {
	cfg := creds.TLS()
	cfg.ServerName = "localhost"
	cfg.NextProtos = []string{"h2", "http/1.1", "kvd-read"}
	return tls.Client(conn, cfg)
}

type socket struct{ network, addr string }

// sockets returns every address that n listens on.
func (c *cluster) sockets(t testing.TB, n *devcluster.Node) []socket {
	t.Helper()
	unix, err := filepath.Glob(filepath.Join(c.dir, "shm", fmt.Sprintf("%x-*.sock", n.ID)))
	require.NoError(t, err)
	require.Len(t, unix, 1)
	metrics := strings.TrimSuffix(strings.TrimPrefix(n.Metrics, "https://"), "/metrics")
	return []socket{{"tcp", n.Address}, {"tcp", n.TCP}, {"tcp", metrics}, {"unixpacket", unix[0]}}
}

// TestCorruptStream corrupts, closes and stalls TCP transport connections. The client must never
// return a wrong value, and must resume one-sided reads when the faults stop.
func TestCorruptStream(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	testStreamFaults(t, flipBits, disconnect, stall)
}

// TestLostBytes drops bytes from responses while keeping the connection open.
func TestLostBytes(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	testStreamFaults(t, dropBytes)
}

func testStreamFaults(t *testing.T, kinds ...fault) {
	var proxies []*proxy
	args := map[uint64][]string{}
	for id := uint64(1); id <= 3; id++ {
		p := newProxy(t)
		proxies = append(proxies, p)
		args[id] = []string{"--tcp-advertise", p.addr()}
	}
	// TLS would detect the faults before the checks of the client that this test is about.
	c := newOpenCluster(t, devcluster.Config{NodeArgs: args})
	for i, p := range proxies {
		p.setTarget(c.Node(uint64(i + 1)).TCP)
	}
	cl := c.dial(t, func(cfg *core.Config) { cfg.Transport, cfg.CallTimeout = "tcp", 5*time.Second })
	values := fill(t, cl, "spoiled", 40, 1200)
	warmUp(t, cl, values)
	require.Positive(t, proxies[0].bytes(), "the client must read through the proxies")
	for _, mode := range kinds {
		injected := 0
		for _, p := range proxies {
			injected -= p.injected()
			p.set(mode)
		}
		right, failed := getDuringFaults(t, cl, values)
		for _, p := range proxies {
			injected += p.injected()
			p.set(noFault)
		}
		require.Positive(t, injected)
		require.Positive(t, right)
		warmUp(t, cl, values) // One-sided reads must resume.
		t.Logf("%s: %d gets succeeded, %d failed, %d faults injected; retries %v, fallbacks %v",
			mode, right, failed, injected, cl.Stats().Retries, cl.Stats().Fallbacks)
	}
}

// getDuringFaults runs gets for two seconds. They may fail but must not return a wrong result.
func getDuringFaults(t testing.TB, cl *core.Client, values map[string]string) (right, failed int) {
	t.Helper()
	end := time.Now().Add(2 * time.Second)
	for {
		for k, want := range values {
			if time.Now().After(end) {
				return right, failed
			}
			ctx, cancel := withTimeout(4 * time.Second)
			v, err := cl.Get(ctx, []byte(k))
			cancel()
			if err != nil {
				require.NotErrorIs(t, err, kvd.ErrNotFound, "existing key %s was not found", k)
				failed++
				continue
			}
			require.True(t, want == string(v.Data), "wrong value for %s", k)
			right++
		}
	}
}

func TestMetricsUnknownPath(t *testing.T) {
	testutil.Slow(t)
	c := sharedNodes(t)
	resp, err := creds.HTTPClient().Get(strings.TrimSuffix(c.Node(1).Metrics, "metrics") + "nonsense")
	require.NoError(t, err)
	defer func() { _ = resp.Body.Close() }()
	require.Equal(t, http.StatusNotFound, resp.StatusCode)
}
